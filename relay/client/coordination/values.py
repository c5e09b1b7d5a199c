"""Converts between Python values and the bytes that the key-value store holds."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import body_of, decode_body, refuse_masked_secrets


class Entry[T](msgspec.Struct, frozen=True):
    """A key and its value.

    Attributes:
        revision: The store's revision at the key's last change.
        create_revision: The store's revision when the key was created.
        version: The number of times that the key has been set since then.
        lease: The ID of the key's lease, or 0.
    """

    key: str
    value: T
    revision: int
    create_revision: int
    version: int
    lease: int


class StoredPair(msgspec.Struct):
    """A key in a reply, or a change of one. The node sends printable text in ``value``, and other bytes in ``data``."""

    key: str
    revision: int
    create_revision: int = 0
    version: int = 0
    lease: int = 0
    value: str | None = None
    data: bytes = b""
    type: str = "put"

    def decode(self, value_type: Any) -> Any:
        """Return the value as ``value_type``. Raises ``BadBody``."""
        data = self.data if self.value is None else self.value.encode()
        return decode_value(data, value_type, f"the key {self.key}")

    def to_entry(self, value_type: Any) -> Entry[Any]:
        """Return the entry, with its value as ``value_type``. Raises ``BadBody``."""
        return Entry(self.key, self.decode(value_type), self.revision, self.create_revision, self.version, self.lease)


def encode_value(value: Any) -> bytes:
    """Return bytes unchanged, a string as UTF-8, and anything else as JSON. Raises ``BadBody``."""
    data, codec = body_of(value)
    refuse_masked_secrets(value, data, codec)
    return data


def decode_value(data: bytes, value_type: Any, owner: str) -> Any:
    """Reverse ``encode_value``. ``owner`` says whose value it is, for the message of a ``BadBody`` error."""
    if value_type is bytes:
        return data
    try:
        return decode_body(data, kinds.TEXT if value_type is str else kinds.JSON, value_type)
    except BadBody as error:
        type_name = getattr(value_type, "__name__", value_type)
        raise BadBody(f"{owner} cannot be read as {type_name} ({error}); read it as bytes to inspect it") from None
