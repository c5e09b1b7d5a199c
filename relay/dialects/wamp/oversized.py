"""Reads which invocation a message answers from its first bytes, because the whole message is too large to decode.

The caller then gets ``wamp.error.canceled``, or ``provider_lost`` in relay's protocol, and the callee stays connected.
It is disconnected all the same if the message is a batch, or exceeds ``websocket.message_bytes_max`` on a WebSocket
with compression.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import cbor2
import msgspec

# Each pattern matches an array that starts with 70 (YIELD), or with 8 and 68 (ERROR for an INVOCATION). It captures the
# unsigned integer that follows.
_JSON: Final = re.compile(rb"\s*\[\s*(?:70|8\s*,\s*68)\s*,\s*([0-9]{1,16})\s*,")
_MSGPACK: Final = re.compile(rb"[\x93-\x97](?:\x46|\x08\x44)([\0-\x7f]|\xcc.|\xcd..|\xce.{4}|\xcf.{8})", re.DOTALL)
_CBOR: Final = re.compile(rb"[\x83-\x87](?:\x18\x46|\x08\x18\x44)([\0-\x17]|\x18.|\x19..|\x1a.{4}|\x1b.{8})", re.DOTALL)
_READERS: Final[dict[str, tuple[re.Pattern[bytes], Callable[[bytes], int]]]] = {
    "json": (_JSON, int),
    "msgpack": (_MSGPACK, msgspec.msgpack.decode),
    "cbor": (_CBOR, cbor2.loads),
}


def answered_invocation(serializer_name: str, start: bytes) -> int:
    """Return the request ID of the invocation that a YIELD or an ERROR answers, or 0 for any other message."""
    pattern, decode = _READERS[serializer_name]
    match = pattern.match(start)
    return 0 if match is None else decode(match[1])
