"""Reads a handler's return annotation, and converts a result to the pydantic models that it names."""

from __future__ import annotations

import typing
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.app.declared_fields import undeclared_keys
from relay.app.replies import Reply, ReplySender, send_reply
from relay.interfaces import IResponder
from relay.wire import kinds
from relay.wire.pydantic_bodies import find_validator

log = Logger(namespace="relay.app")

_WRAPPERS: Final[dict[object, int]] = {
    AsyncGenerator: 0,
    AsyncIterable: 0,
    AsyncIterator: 0,
    Awaitable: 0,
    Deferred: 0,
    Coroutine: 2,
}
"""The types through which a handler delivers its result, and which of their arguments is the result's type."""


def result_type_of(function: Callable[..., Any]) -> Any:
    """Return the type of the handler's result, or of each value of a stream. It is ``Any`` if there is none."""
    annotation = typing.get_type_hints(function, include_extras=True).get("return", Any)
    position = _WRAPPERS.get(typing.get_origin(annotation) or (annotation if isinstance(annotation, type) else None))
    if position is None:
        return annotation
    arguments = typing.get_args(annotation)
    return arguments[position] if position < len(arguments) else Any


def choose_sender(result_type: Any, where: str, validates_all: bool) -> ReplySender:
    """Return the function that sends the results of the handler that ``where`` names.

    A model in the annotation decides which fields of a subclass or a database's row are sent, since others may be
    private. Unless ``validates_all`` is true, a result that msgspec can encode is sent whole, because existing programs
    rely on that.
    """
    validator = find_validator(result_type)
    if validator is None or not validator.has_models:
        return send_reply

    has_warned = False

    def warn_of_undeclared_key(result: Any) -> None:
        nonlocal has_warned
        for key in undeclared_keys(result, result_type):
            has_warned = True
            log.warn(
                "{where} has sent the key {key!r}, which its return annotation does not declare; "
                "to leave such keys out, set handlers.validate_results, or return an instance of the model",
                where=where,
                key=key,
            )
            return

    def limit(result: Any, codec: int) -> Any:
        if not validates_all and _is_plain(result):
            if not has_warned:
                warn_of_undeclared_key(result)
            return result
        return validator.serialize(validator.narrow(result), keeps_bytes=codec == kinds.MSGPACK)

    def send_as_annotated(answer: IResponder, result: Any, codec: int, more: bool = False) -> None:
        send_reply(answer, result if isinstance(result, Reply) else limit(result, codec), codec, more)

    return send_as_annotated


def _is_plain(result: Any) -> bool:
    """Return whether msgspec can encode ``result``."""
    try:
        msgspec.to_builtins(result)
    except TypeError:
        return False
    return True
