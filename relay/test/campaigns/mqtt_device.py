"""An MQTT 3.1.1 client with a persistent session, which reconnects and retransmits as the specification requires."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from typing import Any, Final

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.framing import PacketFramer
from relay.test.support.fixtures.mqtt import V3, ack, connect, decode_server_packet, publish, subscribe

PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK = 0x30, 0x40, 0x50, 0x62, 0x70, 0x90
SERVER_UNAVAILABLE: Final = 3
SUBSCRIBE_ID: Final = 0xFFFF
IN_FLIGHT_MAX: Final = 20
CONNACK_S: Final = 15.0
RECONNECT_S: Final = 0.02

Dial = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


class Device:
    """Publishes numbers, or subscribes to ``filter_`` with ``qos``. It is connected while ``run`` is running.

    Args:
        more_filters: The QoS for each further filter of a subscriber.

    Attributes:
        got: The number and QoS of each delivery. As in any client, a QoS 2 packet ID counts once until it is released.
        acknowledged: The numbers for which PUBACK or PUBREC has arrived.
        out: The packets to retransmit after a reconnect, by packet ID.
        sessions_lost: How often the server no longer had the session.
        on_subscribed: Is called for each SUBACK.
    """

    def __init__(
        self,
        name: str,
        dial: Dial,
        filter_: str = "",
        *,
        clean: bool = False,
        qos: int = 2,
        more_filters: Mapping[str, int] | None = None,
        **login: Any,
    ) -> None:
        self.name = name
        self.got: list[tuple[int, int]] = []
        self.acknowledged: list[int] = []
        self.out: dict[int, bytes] = {}
        self.sessions_lost = 0
        self.connection_count = 0
        self.on_subscribed: Callable[[], None] = lambda: None
        self._dial = dial
        self._connect = connect(name, V3, clean=clean, **login)
        filters = {filter_: qos, **(more_filters or {})} if filter_ else {}
        self._subscriptions = {SUBSCRIBE_ID - index: entry for index, entry in enumerate(filters.items())}
        self._unconfirmed = dict(self._subscriptions)
        self._numbers: dict[int, int] = {}
        self._unreleased: set[int] = set()
        self._room = asyncio.Event()
        self._writer: asyncio.StreamWriter | None = None
        self._id = 0

    @property
    def ready(self) -> bool:
        """Whether it is connected, and its subscriptions have been confirmed."""
        return self._writer is not None and not self._unconfirmed

    def add_filter(self, filter_: str) -> None:
        """Subscribe to a further filter with QoS 2 on the next connection."""
        id_ = SUBSCRIBE_ID - len(self._subscriptions)
        self._subscriptions[id_] = self._unconfirmed[id_] = filter_, 2

    async def run(self) -> None:
        """Stay connected until cancelled."""
        while True:
            with suppress(OSError, EOFError):
                reader, writer = await self._dial()
                with closing(writer):
                    await self._serve(reader, writer)
            await asyncio.sleep(RECONNECT_S)

    async def publish(self, topic: str, number: int, qos: int) -> None:
        """Send ``number``, after waiting until fewer than ``IN_FLIGHT_MAX`` messages are in flight."""
        if not qos:
            self._write(publish(topic, b"%d" % number))
            return
        while len(self.out) >= IN_FLIGHT_MAX:
            self._room.clear()
            await self._room.wait()
        self._id = self._id % 60_000 + 1
        body = b"%d" % number
        self._numbers[self._id] = number
        self.out[self._id] = publish(topic, body, qos, self._id, again=True)
        self._write(publish(topic, body, qos, self._id))

    def _write(self, packet: bytes) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(packet)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(self._connect)
        async with asyncio.timeout(CONNACK_S):
            _, _, present, code = await reader.readexactly(4)
        if code == SERVER_UNAVAILABLE:
            return
        assert code == 0, f"{self.name} was rejected with code {code}"
        if self.connection_count and not present:
            self.sessions_lost += 1
            self._unconfirmed = dict(self._subscriptions)
            self._unreleased.clear()
        self.connection_count += 1
        for id_, (topic_filter, qos) in self._unconfirmed.items():
            writer.write(subscribe(id_, topic_filter, options=qos))
        writer.write(b"".join(self.out.values()))
        self._writer = writer
        frames = PacketFramer()
        try:
            while data := await reader.read(65_536):
                frames.feed(data)
                while (packet := frames.next(codec.LENGTH_MAX)) is not None:
                    first, start, end = packet
                    self._handle(first, decode_server_packet(first, Reader(frames.data, start, end), V3))
        finally:
            self._writer = None

    def _handle(self, first: int, packet: Any) -> None:
        if first & 0xF0 == PUBLISH:
            if packet.qos < 2 or packet.id not in self._unreleased:
                self.got.append((int(packet.payload), packet.qos))
            if packet.qos == 2:
                self._unreleased.add(packet.id)
            if packet.qos:
                self._write(ack(PUBREC if packet.qos == 2 else PUBACK, packet.id))
            return
        id_ = packet[1]
        if first in (PUBACK, PUBREC) and id_ in self._numbers:
            self.acknowledged.append(self._numbers.pop(id_))
        if first in (PUBACK, PUBCOMP):
            self.out.pop(id_, None)
            self._room.set()
        elif first == PUBREC:
            self.out[id_] = ack(PUBREL, id_)
            self._write(self.out[id_])
        elif first == PUBREL:
            self._unreleased.discard(id_)
            self._write(ack(PUBCOMP, id_))
        elif first == SUBACK:
            topic_filter, qos = self._unconfirmed.pop(id_)
            self.on_subscribed()
            is_lowered = topic_filter.startswith("$share/") and packet[2] == 1  # A shared store grants no more.
            assert packet[2] == qos or is_lowered, f"the subscription of {self.name} was answered with {packet[2]}"
