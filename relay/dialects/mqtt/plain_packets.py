"""Handles the two packets that make up nearly all of an MQTT client's input: a plain PUBLISH, and PUBACK.

They are read in place, without the objects that ``relay.dialects.mqtt.packets`` builds for any packet.
"""

from __future__ import annotations

from typing import Final

from relay.dialects.mqtt.framing import PacketFramer
from relay.dialects.mqtt.inbound import InboundPublishes
from relay.dialects.mqtt.outbound import OutboundPublishes
from relay.dialects.mqtt.packets import PUBACK, PUBLISH
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.runs import Run

PUBLISH_QOS_1: Final = PUBLISH | 0x02
NOTHING: Final[tuple[Message, ...]] = ()


class PlainPackets:
    """Takes the plain packets of an open connection from its framer, and leaves any other packet there."""

    __slots__ = ("_framer", "_inbound", "_outbound")

    def __init__(self, framer: PacketFramer, inbound: InboundPublishes, outbound: OutboundPublishes) -> None:
        self._framer = framer
        self._inbound = inbound
        self._outbound = outbound

    def take_only(self, bytes_max: int) -> tuple[Message, ...] | None:
        """Like ``take``, but only if no input follows that packet."""
        start, end = self._framer.peek(bytes_max)
        return self._take(start, end) if 0 < end == len(self._framer.data) else None

    def take(self, bytes_max: int) -> tuple[Message, ...] | None:
        """Handle the next packet, and return its messages for the core. Return None if it is not plain."""
        start, end = self._framer.peek(bytes_max)
        return self._take(start, end) if end else None

    def _take(self, start: int, end: int) -> tuple[Message, ...] | None:
        framer = self._framer
        first_byte = framer.first_byte()
        if first_byte in (PUBLISH, PUBLISH_QOS_1):
            message = self._inbound.convert_simple_publish(first_byte, framer.data, start, end)
            if message is None:
                return None
            framer.advance(end)
            return (message,)

        if first_byte != PUBACK or end - start != 2:
            return None
        packet_id = framer.data[start] << 8 | framer.data[start + 1]
        if not packet_id:
            return None
        framer.advance(end)
        self._outbound.acknowledged(first_byte, packet_id)
        return NOTHING

    def extend_run(self, run: Run, bytes_max: int) -> None:
        """Append the next packets to a run of publications, for as long as they have the same header."""
        framer = self._framer
        first = run.first
        if run.kind != kinds.PUBLISH or first.fields is not None or first.flags & ~kinds.UNRELIABLE:
            return
        first_byte = PUBLISH if first.flags else PUBLISH_QOS_1
        while not run.is_full():
            start, end = framer.peek(bytes_max)
            if not end or framer.first_byte() != first_byte:
                return
            message = self._inbound.convert_simple_publish(first_byte, framer.data, start, end, like=first)
            if message is None:
                return
            framer.advance(end)
            run.append(message.body, message.seq)
