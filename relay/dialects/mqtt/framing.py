"""Splits a byte stream into MQTT packets.

With ``mqtt.payload_bytes_max``, an oversized payload is skipped without being kept in memory, and
``websocket.message_bytes_max`` does not apply. A packet that exceeds ``limits.frame_bytes_max`` even without its
payload always closes the connection. MQTT 5 clients are told that limit when they connect.
"""

from __future__ import annotations

from typing import Final

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codes import MALFORMED, TOO_LARGE, MqttLimitError, MqttProtocolError
from relay.dialects.mqtt.packets import PUBLISH, QOS_BITS
from relay.errors import LimitExceeded
from relay.wire.size_limits import NODE_LIMIT, describe_excess

PAYLOAD_LIMIT: Final = "mqtt.payload_bytes_max"

_LENGTH_BYTES_MAX: Final = 4


class PacketFramer:
    """An incremental packet splitter.

    Call ``feed`` with incoming bytes, then ``next`` until it returns None. The offsets that it returns refer to
    ``data``. The chunks of an incomplete packet are collected in ``pieces`` and joined only once. ``missing`` is the
    minimum number of bytes that the incomplete packet still needs.

    After ``skip_payloads``, the payload of an oversized PUBLISH is discarded as it arrives. Once all of it has gone by,
    ``next`` returns the packet without it.

    Attributes:
        refusal: Why the current packet has lost its payload, or None. Collect it with ``take_refusal``.
    """

    __slots__ = (
        "_has_properties",
        "_offset",
        "_skips_payloads",
        "data",
        "missing",
        "payload_bytes_max",
        "pieces",
        "refusal",
    )

    def __init__(self) -> None:
        self.data = b""
        self._offset = 0
        self.pieces: list[bytes] = []
        self.missing = 0
        self.payload_bytes_max = codec.LENGTH_MAX
        self.refusal: LimitExceeded | None = None
        self._skips_payloads = False
        self._has_properties = False

    def skip_payloads(self, bytes_max: int, has_properties: bool) -> None:
        """From now on, skip each payload that exceeds ``bytes_max``, or that makes its packet too large."""
        self.payload_bytes_max = bytes_max
        self._skips_payloads = True
        self._has_properties = has_properties

    def take_refusal(self) -> LimitExceeded | None:
        """Return and clear ``refusal``. This must be done before the next packet is read."""
        refusal = self.refusal
        self.refusal = None
        return refusal

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        if self.pieces:
            if self.refusal is None:
                self.pieces.append(data)
            elif len(data) > self.missing:
                self.pieces.append(data[self.missing :])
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
            MqttProtocolError: If the length is malformed.
            MqttLimitError: As soon as a length has been read that exceeds ``bytes_max``, without a payload to skip.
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
        if end - offset > bytes_max or size > self.payload_bytes_max:
            return self._next_large(start, end, bytes_max, limit_name)
        if end > len(data):
            self._buffer_partial_packet(end - len(data))
            return None
        self._offset = end
        return data[offset], start, end

    def peek(self, bytes_max: int) -> tuple[int, int]:
        """Return the offsets of the next packet's body if it is complete, small and allowed, and otherwise (0, 0).

        This consumes nothing and raises nothing. To consume the packet, pass its end to ``advance``.
        """
        data = self.data
        offset = self._offset
        if offset + 3 > len(data) or self.refusal is not None:
            return 0, 0
        size = data[offset + 1]
        start = offset + 2
        if size > 127:
            if not 0 < data[start] < 128:  # The length is malformed, or has more than two bytes.
                return 0, 0
            size = size & 127 | data[start] << 7
            start += 1
        end = start + size
        if end > len(data) or end - offset > bytes_max or size > self.payload_bytes_max:
            return 0, 0
        return start, end

    def first_byte(self) -> int:
        """Return the first byte of the packet that ``peek`` has found."""
        return self.data[self._offset]

    def advance(self, end: int) -> None:
        """Consume the packet that ``peek`` has found."""
        self._offset = end
        if end == len(self.data):
            self.data = b""  # An idle connection must not keep its last read.
            self._offset = 0

    def _next_large(self, start: int, end: int, bytes_max: int, limit_name: str) -> tuple[int, int, int] | None:
        """Continue ``next`` for a packet that may exceed a limit. Its body lies between ``start`` and ``end``."""
        data = self.data
        offset = self._offset
        first_byte = data[offset]
        can_skip = self._skips_payloads and first_byte & 0xF0 == PUBLISH
        # A header that overruns its packet is left for the decoder to report.
        header_end = min(self._find_payload(first_byte, start), end) if can_skip else end
        if header_end - offset > bytes_max:
            text = f"a packet has {end - offset} bytes; at most {bytes_max} are allowed ({limit_name})"
            raise MqttLimitError(TOO_LARGE, text)
        if header_end > len(data):
            self._buffer_partial_packet(header_end - len(data))
            return None

        payload_size = end - header_end
        if payload_size > self.payload_bytes_max:
            text = describe_excess("payload", payload_size, self.payload_bytes_max, PAYLOAD_LIMIT)
            self.refusal = LimitExceeded(text)
        elif end - offset > bytes_max:
            self.refusal = LimitExceeded(describe_excess("packet", end - offset, bytes_max, limit_name))

        if end <= len(data):
            self._offset = end
            return first_byte, start, end if self.refusal is None else header_end

        self._buffer_partial_packet(end - len(data))
        if self.refusal is not None:
            # The header waits in ``pieces``, so that ``feed`` does not take the payload for packets.
            self.pieces = [codec.packet(first_byte, data[start:header_end])]
        return None

    def _find_payload(self, first_byte: int, start: int) -> int:
        """Return the offset of a PUBLISH's payload, or a lower bound beyond ``data`` if the header is incomplete."""
        data = self.data
        offset = start + 2
        if offset > len(data):
            return offset
        offset += int.from_bytes(data[start:offset])  # the topic
        if first_byte & QOS_BITS:
            offset += 2  # the packet ID
        if not self._has_properties:
            return offset

        length = data[offset : offset + _LENGTH_BYTES_MAX]
        if len(length) < _LENGTH_BYTES_MAX and all(byte > 127 for byte in length):
            return offset + len(length) + 1
        reader = codec.Reader(data, offset)
        properties_size = reader.length()
        return reader.at + properties_size

    def _buffer_partial_packet(self, missing: int) -> None:
        """Buffer the incomplete packet until ``missing`` more bytes have arrived."""
        if self._offset < len(self.data):
            self.pieces = [self.data[self._offset :]]
            self.missing = missing
        self.data = b""
        self._offset = 0
