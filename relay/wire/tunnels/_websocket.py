"""The rules for a carrier inside a WebSocket: its bytes travel in binary messages, whose boundaries mean nothing."""

from __future__ import annotations

from typing import Final

SUBPROTOCOL: Final = "relay.tunnel"
MESSAGE_BYTES_MAX: Final = 65_536


def split_into_messages(data: bytes) -> list[bytes]:
    """Split ``data`` into payloads that the other side accepts."""
    return [data[start : start + MESSAGE_BYTES_MAX] for start in range(0, len(data), MESSAGE_BYTES_MAX)]
