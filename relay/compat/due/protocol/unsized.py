"""The WebSocket frames of due v2.0, which have no size field because each is one WebSocket message.

    u8 header (0x80: heartbeat) │ route │ seq │ payload

The other seven bits of the header are an extension code, which due ignores. The server's time in a heartbeat is in
milliseconds, and is big-endian whatever the byte order of route and seq.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

from relay.compat.due.protocol.dialect import DueProtocol
from relay.compat.due.protocol.frames import HEARTBEAT, SIZE_BYTES
from relay.wire.message import Message

_TIMED_HEARTBEAT: Final = Struct(">Bq")


class UnsizedDueProtocol(DueProtocol):
    """Adds the size to the client's frames and removes it from relay's, so gates and nodes see only one format."""

    def receive(self, data: bytes) -> Iterator[Message]:
        return super().receive(self.layout.size_struct.pack(len(data)) + data)

    def _encode_header(self, route: int, seq: int, payload_bytes: int) -> bytes:
        return super()._encode_header(route, seq, payload_bytes)[SIZE_BYTES:]

    def _send_heartbeat(self) -> None:
        if self._options.heartbeat_time:
            self.line.write(_TIMED_HEARTBEAT.pack(HEARTBEAT, int(self.setting.wall() * 1000)))
        else:
            self.line.write(bytes((HEARTBEAT,)))
