"""Packets out of a stream that comes in any pieces."""

from __future__ import annotations

from relay.dialects.mqtt.codes import MALFORMED, TOO_LARGE, MqttProtocolError


class PacketFramer:
    """``feed`` what comes, then ask ``next`` until it gives nothing more; what it gives is in ``data``.

    What belongs to a packet that is not complete waits as the ``pieces`` that it came in, which are joined once.
    """

    __slots__ = ("_at", "_missing", "data", "pieces")

    def __init__(self) -> None:
        self.data = b""
        self._at = 0
        self.pieces: list[bytes] = []
        self._missing = 0

    def feed(self, data: bytes) -> None:
        """More has come."""
        if self.pieces:
            self.pieces.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self.pieces)
            self.pieces = []
        self.data = data
        self._at = 0

    def next(self, bytes_max: int) -> tuple[int, int, int] | None:
        """The first byte of the next packet, and from where to where what is behind its length; None until there is
        more. Raises ``MqttProtocolError``, for one of more than ``bytes_max`` bytes as soon as its length is known."""
        data, at = self.data, self._at
        left = len(data) - at
        if left < 2:
            self._wait(2 - left)
            return None
        size = data[at + 1]
        start = at + 2
        if size > 127:
            size &= 127
            shift = 7
            while True:
                if start == len(data):
                    self._wait(1)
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
        if end - at > bytes_max:
            text = f"a packet has {end - at} bytes; at most {bytes_max} are allowed (limits.frame_bytes_max)"
            raise MqttProtocolError(TOO_LARGE, text)
        if end > len(data):
            self._wait(end - len(data))
            return None
        self._at = end
        return data[at], start, end

    def _wait(self, missing: int) -> None:
        """Nothing can be done before so many bytes more."""
        if self._at < len(self.data):
            self.pieces = [self.data[self._at :]]
            self._missing = missing
        self.data = b""
        self._at = 0
