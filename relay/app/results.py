"""Chooses how the results of a plugin's handler are sent. ``relay.wire.typed.results`` applies its annotation."""

from __future__ import annotations

from typing import Any

from twisted.logger import Logger

from relay.app.arguments import encode
from relay.app.replies import Reply, ReplySender, send_reply
from relay.config import Handlers
from relay.interfaces import IResponder
from relay.wire import kinds
from relay.wire.typed.results.converter import ResultConverter, ResultPolicy
from relay.wire.typed.results.traversal import Mode

log = Logger(namespace="relay.app")


def choose_policy(result_type: Any, config: Handlers) -> ResultPolicy:
    """Return how the settings treat the results of a handler with this return annotation."""
    mode = Mode.from_settings(config.validate_results, config.serialize_results)
    return ResultPolicy(mode, lambda text: log.warn("{text}", text=text)).for_annotation(result_type)


def choose_sender(result_type: Any, where: str, policy: ResultPolicy) -> ReplySender:
    """Return the function that sends the results of the handler that ``where`` names."""
    converter = ResultConverter(result_type, where, policy, refuses_misfits=True)
    if not converter.is_needed or result_type is Reply:
        return send_reply
    convert = converter.convert

    def send_as_annotated(answer: IResponder, result: Any, codec: int, more: bool = False) -> None:
        if isinstance(result, Reply):
            send_reply(answer, result, codec, more)
            return
        body, reply_codec = encode(convert(result, codec == kinds.MSGPACK), codec)
        answer.reply(body, reply_codec, more)

    return send_as_annotated
