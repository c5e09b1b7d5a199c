"""Reads, writes and watches the application's configuration documents. See ``docs/guides/key-value.md``."""

from __future__ import annotations

import math
from typing import Any, Literal, overload

import msgspec

from relay.client.coordination.calls import StoreCalls, decode_reply
from relay.client.coordination.watch import Watch
from relay.client.events import Event
from relay.client.subscriptions import Replies
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import decode_json, encode_body, refuse_masked_secrets

Format = Literal["json", "yaml", "toml", "xml", "text"]


class ConfigEntry[T](msgspec.Struct, frozen=True):
    """A configuration document.

    Attributes:
        value: The parsed document.
        text: The document as it was written, in ``format``.
    """

    name: str
    value: T
    revision: int
    format: str
    text: str


class _WriteReply(msgspec.Struct):
    revision: int = 0
    deleted: bool = False


class ConfigStore:
    """The configuration documents of the client's realm, as ``client.config``.

    To read a document as a msgspec struct, a pydantic model or the like, pass that ``type``. A document that does not
    match raises ``BadBody``.
    """

    def __init__(self, calls: StoreCalls) -> None:
        self._calls = calls

    @overload
    async def get(self, name: str) -> ConfigEntry[Any]: ...

    @overload
    async def get[T](self, name: str, type: type[T]) -> ConfigEntry[T]: ...

    async def get(self, name: str, type: Any = Any) -> ConfigEntry[Any]:
        """Read a document.

        Raises:
            NotFound: If it does not exist.
        """
        entry = await self._calls.call("$config.get", {"name": name}, ConfigEntry[Any])
        return _convert(entry, type)

    async def put(self, name: str, value: Any, *, format: Format | None = None, revision: int | None = None) -> int:
        """Store a document, and return its new revision.

        Args:
            value: A value to store as JSON or, with ``format``, the text of the document.
            revision: Only if the document is at this revision, or does not exist if it is 0.

        Raises:
            BadBody: If the text is not valid in ``format``.
            Conflict: If the document is not at ``revision``.
        """
        text = value if format is not None else encode_body(value, kinds.JSON).decode()
        if format is None:
            refuse_masked_secrets(value, text.encode())
        arguments = {"name": name, "text": text, "format": format, "revision": revision}
        reply = await self._calls.call("$config.put", arguments, _WriteReply)
        return reply.revision

    async def delete(self, name: str) -> bool:
        """Delete a document, and return whether it existed."""
        reply = await self._calls.call("$config.delete", {"name": name}, _WriteReply)
        return reply.deleted

    @overload
    def watch(self, name: str, *, retry_for_s: float = math.inf) -> Watch[ConfigEntry[Any] | None]: ...

    @overload
    def watch[T](self, name: str, type: type[T], *, retry_for_s: float = math.inf) -> Watch[ConfigEntry[T] | None]: ...

    def watch(self, name: str, type: Any = Any, *, retry_for_s: float = math.inf) -> Watch[ConfigEntry[Any] | None]:
        """Iterate over the current document and each later version, or None while it does not exist.

        The watch may skip versions, but it always arrives at the newest.

        Args:
            retry_for_s: As for ``Keys.watch``.
        """
        return _ConfigWatch(self._calls, name, type, retry_for_s)


class _ConfigWatch(Watch[ConfigEntry[Any] | None]):
    """Follows ``$config.watch``. Each call starts with the current version, which is dropped if it is not new."""

    def __init__(self, calls: StoreCalls, name: str, value_type: Any, retry_for_s: float) -> None:
        super().__init__(calls, retry_for_s)
        self._name = name
        self._value_type = value_type
        self._newest: ConfigEntry[Any] | None = None
        self._delivered: ConfigEntry[Any] | None = None

    async def _call(self) -> Replies:
        return self._open_stream("$config.watch", {"name": self._name})

    def _accept(self, reply: Event) -> None:
        self._newest = decode_reply(reply, ConfigEntry[Any])

    def _has_item(self) -> bool:
        return self._newest != self._delivered

    def _take_item(self) -> ConfigEntry[Any] | None:
        entry = self._delivered = self._newest
        assert entry is not None
        return _convert(entry, self._value_type) if entry.revision else None


def _convert(entry: ConfigEntry[Any], value_type: Any) -> ConfigEntry[Any]:
    """Return a copy of ``entry`` whose value is a ``value_type``. Raises ``BadBody``."""
    try:
        # Decoding gives the application a value of its own. XML has only strings, so they may stand for numbers.
        value = decode_json(msgspec.json.encode(entry.value), value_type, strict=entry.format != "xml")
    except msgspec.ValidationError as error:
        raise BadBody(f"the configuration {entry.name} does not match its type: {error}") from None
    return msgspec.structs.replace(entry, value=value)
