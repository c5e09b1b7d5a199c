"""Splits a byte stream into MQTT packets."""

from __future__ import annotations

from relay.dialects.mqtt.codes import MALFORMED, TOO_LARGE, MqttProtocolError
from relay.wire.size_limits import NODE_LIMIT


class PacketFramer:
    """An incremental packet splitter.

    Call ``feed`` with incoming bytes, then ``next`` until it returns None. The offsets that it returns refer to
    ``data``. The chunks of an incomplete packet are collected in ``pieces`` and joined only once. ``missing`` is the
    minimum number of bytes that the incomplete packet still needs.
    """

    __slots__ = ("_offset", "data", "missing", "pieces")

    def __init__(self) -> None:
        self.data = b""
        self._offset = 0
        self.pieces: list[bytes] = []
        self.missing = 0

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        if self.pieces:
            self.pieces.append(data)
            self.missing -= len(data)
            if self.missing > 0:
                return
            data = b"".join(self.pieces)
            self.pieces = []
        self.data = data
        self._offset = 0

    def next(self, bytes_max: int, limit_name: str = NODE_LIMIT) -> tuple[int, int, int] | None:
        """Return the next packet, or None if it is incomplete.

        Returns:
            The packet's first byte, and the start and end offsets of its body in ``data``.

        Raises:
            MqttProtocolError: If the length is malformed or exceeds ``bytes_max``. This is raised as soon as the length
                has been read.
        """
        data = self.data
        offset = self._offset
        available = len(data) - offset
        if available < 2:
            self._buffer_partial_packet(2 - available)
            return None

        # The length has seven bits per byte, lowest first. The top bit means that another byte follows.
        size = data[offset + 1]
        start = offset + 2
        if size > 127:
            size &= 127
            shift = 7
            while True:
                if start == len(data):
                    self._buffer_partial_packet(1)
                    return None
                byte = data[start]
                start += 1
                size |= (byte & 127) << shift
                if byte < 128:
                    if not byte:
                        raise MqttProtocolError(MALFORMED, "the length of a packet is not in its shortest form")
                    break
                shift += 7
                if shift > 21:
                    raise MqttProtocolError(MALFORMED, "the length of a packet has more than four bytes")

        end = start + size
        if end - offset > bytes_max:
            text = f"a packet has {end - offset} bytes; at most {bytes_max} are allowed ({limit_name})"
            raise MqttProtocolError(TOO_LARGE, text)
        if end > len(data):
            self._buffer_partial_packet(end - len(data))
            return None
        self._offset = end
        return data[offset], start, end

    def _buffer_partial_packet(self, missing: int) -> None:
        """Buffer the incomplete packet until ``missing`` more bytes have arrived."""
        if self._offset < len(self.data):
            self.pieces = [self.data[self._offset :]]
            self.missing = missing
        self.data = b""
        self._offset = 0
