"""Chooses how the results of a plugin's handler are sent. ``relay.wire.typed.results`` applies its annotation."""

from __future__ import annotations

from typing import Any

from relay.app.arguments import encode
from relay.app.replies import Reply, ReplySender, send_reply
from relay.interfaces import IResponder
from relay.wire import kinds
from relay.wire.typed.results.converter import ResultConverter


def choose_sender(result_type: Any) -> ReplySender:
    """Return the function that sends the results of a handler."""
    converter = ResultConverter(result_type, validates_instances=True)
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
