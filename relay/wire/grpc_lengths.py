"""gRPC message framing: each message is prefixed with a compression flag and its length.

Source: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md, "Length-Prefixed-Message".
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire.size_limits import describe_excess

PREFIX: Final = Struct(">BI")


def add_length_prefix(message: bytes) -> bytes:
    """Add the length prefix to an uncompressed ``message``."""
    return PREFIX.pack(0, len(message)) + message


def pop_messages(held: bytearray, bytes_max: int, limit_name: str = "a fixed limit") -> Iterator[bytes]:
    """Remove complete messages from the buffer ``held`` and yield them.

    Raises ``FrameTooLarge`` as soon as a length above ``bytes_max`` is read, and ``RemoteProtocolError`` for a
    compressed message.
    """
    start = PREFIX.size
    while len(held) >= start:
        compressed, size = PREFIX.unpack_from(held)
        if compressed:
            raise RemoteProtocolError("compressed messages are not supported")
        if size > bytes_max:
            raise FrameTooLarge(describe_excess("message", size, bytes_max, limit_name))
        end = start + size
        if len(held) < end:
            return
        message = bytes(held[start:end])
        del held[:end]
        yield message
