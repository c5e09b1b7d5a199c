"""The rows of ``bulk.py`` for the backlog of a shared subscription, and for calls to MQTT devices."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import deployments
from bulk_rows import Row, Side, start
from deployments import LOCAL, Deployment
from features_sessions import LIMITS, wait_until
from last_values import BODY, IN_FLIGHT

from relay.bench.server import Server
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.framing import PacketFramer
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt import V5, Published

GROUP: Final = "$share/workers/jobs"
MEMBERS: Final = 4
SESSION_S: Final = 3600
MESSAGES: Final = 2000
CALLS: Final = 500
FIRST_ERROR_CODE: Final = 0x80


class MqttClient(asyncio.Protocol):
    """An MQTT 5 client that acknowledges each message, answers each call, and counts its packets by their type."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()
        self.is_closed = False
        self._framer = PacketFramer()

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True

    def data_received(self, data: bytes) -> None:
        self._framer.feed(data)
        answers = []
        while (frame := self._framer.next(codec.LENGTH_MAX)) is not None:
            first, start, end = frame
            packet = mqtt.decode_server_packet(first, Reader(self._framer.data, start, end), V5)
            self.counts[first & 0xF0] += 1
            if not isinstance(packet, Published):
                assert first != mqtt.DISCONNECT and packet[2] < FIRST_ERROR_CODE, packet
            elif packet.qos:
                answers.append(mqtt.ack(mqtt.PUBACK, packet.id))
            else:
                properties = {codec.CORRELATION: packet.properties[codec.CORRELATION]}
                topic = packet.properties[codec.RESPONSE_TOPIC]
                answers.append(mqtt.publish(topic, packet.payload, level=V5, properties=properties))
        self.transport.writelines(answers)


async def connect(
    stack: AsyncExitStack, server: Server, name: str, topic: str = "", is_stored: bool = False
) -> MqttClient:
    """Start to connect, and to subscribe if there is a ``topic``."""
    port = urlsplit(server.addresses["tcp"]).port
    transport, client = await asyncio.get_running_loop().create_connection(MqttClient, LOCAL, port)
    stack.callback(transport.close)
    properties = {codec.SESSION_EXPIRY: SESSION_S} if is_stored else {}
    transport.write(mqtt.connect(name, V5, clean=not is_stored, properties=properties))
    if topic:
        transport.write(mqtt.subscribe(1, topic, options=int(is_stored), level=V5))
    return client


class Group:
    """A shared subscription with QoS 1, whose members have stored sessions."""

    def __init__(self, stack: AsyncExitStack, deployment: Deployment, size: int) -> None:
        self._stack = stack
        self._servers = deployment.servers
        self._size = size
        self._members: list[MqttClient] = []

    async def subscribe(self) -> None:
        await self._connect(GROUP)
        await wait_until(lambda: all(member.counts[mqtt.SUBACK] for member in self._members))

    async def _disconnect(self) -> None:
        for member in self._members:
            member.transport.write(bytes((mqtt.DISCONNECT, 0)))
        await wait_until(lambda: all(member.is_closed for member in self._members))

    async def _publish(self, count: int) -> None:
        publisher = await connect(self._stack, self._servers[0], "")
        window = b"".join(mqtt.publish("jobs", BODY, 1, number + 1, level=V5) for number in range(IN_FLIGHT))
        for sent in range(IN_FLIGHT, count + 1, IN_FLIGHT):
            publisher.transport.write(window)
            await wait_until(lambda sent=sent: publisher.counts[mqtt.PUBACK] == sent)

    async def pass_backlog(self, count: int) -> None:
        """Publish while all members are away, and let them return."""
        await self._disconnect()
        await self._publish(count)
        await self._connect("")
        await wait_until(lambda: self._count_received() >= count)

    async def pass_live(self, count: int) -> None:
        expected = self._count_received() + count
        await self._publish(count)
        await wait_until(lambda: self._count_received() >= expected)

    async def _connect(self, topic: str) -> None:
        self._members = [
            await connect(self._stack, server, f"member-{number}", topic, is_stored=True)
            for number, server in zip(range(self._size), itertools.cycle(self._servers))
        ]

    def _count_received(self) -> int:
        return sum(member.counts[mqtt.PUBLISH] for member in self._members)


async def use_group(has_backlog: bool, stack: AsyncExitStack, deployment: Deployment, size: int) -> Side:
    """``size`` counts the messages of a backlog, or else the members."""
    group = Group(stack, deployment, MEMBERS if has_backlog else size)
    await group.subscribe()
    if has_backlog:
        return deployment, partial(group.pass_backlog, size)
    return deployment, partial(group.pass_live, MESSAGES)


async def group_on_relay(has_backlog: bool, on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, _ = start(stack, source, on, limits=LIMITS)
    return await use_group(has_backlog, stack, deployment, size)


async def group_on_mosquitto(has_backlog: bool, stack: AsyncExitStack, size: int) -> Side:
    return await use_group(has_backlog, stack, stack.enter_context(deployments.plain_mosquitto()), size)


async def call_devices(on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start(stack, source, on, limits=LIMITS, mqtt={"device_procedures": ["fleet.*.status"]})
    devices = [
        await connect(stack, deployment.servers[-1], f"pump-{number}", f"fleet/{number}/status")
        for number in range(size)
    ]
    await wait_until(lambda: all(device.counts[mqtt.SUBACK] for device in devices))

    def call_in_turn() -> None:
        for number in range(CALLS):
            assert backend.call(f"fleet.{number % size}.status", {"number": number}) == {"number": number}

    return deployment, partial(asyncio.to_thread, call_in_turn)


def backlog_row(on: str) -> Row:
    peers = {"Mosquitto": partial(group_on_mosquitto, True)}
    return Row(partial(group_on_relay, True, on), "messages", (500, 5000), peers=peers, is_new=on != "single")


def members_row(on: str) -> Row:
    peers = {"Mosquitto": partial(group_on_mosquitto, False)}
    return Row(partial(group_on_relay, False, on), "members", (4, 500), MESSAGES, peers, is_new=on != "single")


def devices_row(on: str) -> Row:
    return Row(partial(call_devices, on), "devices", (10, 2000), CALLS, is_new=True)


ROWS: Final = {
    "share-backlog": backlog_row("single"),
    "share-backlog-cluster": backlog_row("cluster"),
    "share-backlog-redis": backlog_row("redis"),
    "share-members": members_row("single"),
    "share-members-cluster": members_row("cluster"),
    "device-calls": devices_row("single"),
    "device-calls-cluster": devices_row("cluster"),
}
