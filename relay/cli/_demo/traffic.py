"""The demo's clients. Each logs in with its own token, and finds another node when its own has gone."""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from typing import Any, Final

from relay.backend import Backend
from relay.cli._config_generator import LOOPBACK
from relay.cli._demo.cluster import Cluster
from relay.client import Delivery, connect
from relay.client.api import Client
from relay.client.options import ClientOptions, DirectSettings
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.dialects.mqtt import codec as mqtt
from relay.errors import RelayError

log = logging.getLogger(__name__)

INTERVAL_S: Final = 0.5
ORDER_INTERVAL_S: Final = 0.1
TIMEOUT_S: Final = 10.0
TOKEN_LIFETIME_S: Final = 30 * 24 * 3600
OPTIONS: Final = ClientOptions(close_timeout_s=1.0, direct=DirectSettings(_loopback_only=True))

MQTT_CONNECT: Final = 0x10
MQTT_PUBLISH: Final = 0x30
MQTT_CONNECT_HEADER: Final = b"\x00\x04MQTT\x04\xc2\x00\x3c"
"""Version 3.1.1; a clean session with a user name and a password; a keep-alive of 60 seconds."""
MQTT_ACCEPTED: Final = b"\x20\x02\x00\x00"
PAGE: Final = b"Hello from the other end of the tunnel.\n"

ACTIVITIES: Final = {
    "readings": "readings from an MQTT sensor reached an Autobahn component",
    "jobs": "jobs were done by a queue worker",
    "visits": "requests went through a tunnel",
    "calls": "calls went over a direct connection",
    "orders": "orders were acknowledged on a durable channel",
}


class Traffic:
    """Runs the clients, and counts what they achieve.

    Attributes:
        counts: The number of successes for each of the ``ACTIVITIES``.
        orders_received: How many orders the subscriber has received without a gap.
        last_error: The most recent error after which a client started again.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.counts: Counter[str] = Counter()
        self.orders_received = 0
        self.last_error = "none"

    def clients(self) -> list[Coroutine[Any, Any, None]]:
        """Return a coroutine for each client, which runs until it is cancelled."""
        clients = (
            self._sensor,
            self._component,
            self._job_producer,
            self._worker,
            self._tunnel,
            self._tunnel_visitor,
            self._direct_connection,
            self._order_publisher,
            self._order_subscriber,
        )
        return [self._keep_running(client) for client in clients]

    async def _keep_running(self, client: Callable[[], Awaitable[None]]) -> None:
        """Start ``client`` again whenever it fails, as it may when its node is killed during a request."""
        while True:
            try:
                await client()
            except (RelayError, OSError, EOFError) as error:
                self.last_error = f"{client.__name__}: {error!r}"
                log.warning("starting again after an error in %s", self.last_error)
            await asyncio.sleep(INTERVAL_S)

    def _token(self, user: str, **permissions: list[str]) -> str:
        backend = Backend(secret=self._cluster.secret)
        return backend.token(user, permissions=permissions, lifetime_s=TOKEN_LIFETIME_S)

    async def _connect(self, user: str, **permissions: list[str]) -> Client:
        urls = [f"tcp://{LOOPBACK}:{node.stream_port}" for node in self._cluster.nodes]
        return await connect(*urls, token=self._token(user, **permissions), options=OPTIONS)

    async def _sensor(self) -> None:
        """Publish temperatures over MQTT. The packets are built here because relay depends on no MQTT client."""
        node = random.choice(self._cluster.nodes)
        token = self._token("sensor", publish=["greenhouse.temperature"])
        reader, writer = await asyncio.wait_for(asyncio.open_connection(LOOPBACK, node.stream_port), TIMEOUT_S)
        with closing(writer):
            client_id = user = mqtt.text("sensor")
            writer.write(mqtt.packet(MQTT_CONNECT, MQTT_CONNECT_HEADER, client_id, user, mqtt.text(token)))
            reply = await asyncio.wait_for(reader.readexactly(len(MQTT_ACCEPTED)), TIMEOUT_S)
            if reply != MQTT_ACCEPTED:
                raise ConnectionRefusedError(f"node {node.number} answered the MQTT login with {reply.hex()}")

            while not reader.at_eof():
                reading = json.dumps({"celsius": round(random.gauss(21, 0.5), 1)})
                writer.write(mqtt.packet(MQTT_PUBLISH, mqtt.text("greenhouse/temperature"), reading.encode()))
                await asyncio.wait_for(writer.drain(), TIMEOUT_S)
                await asyncio.sleep(INTERVAL_S)

    async def _component(self) -> None:
        """Subscribe to the sensor with Autobahn, and provide its latest reading as a procedure."""
        # Imported lazily: this ties Autobahn to asyncio for the whole process, and a node needs it on Twisted.
        from autobahn.asyncio.component import Component
        from autobahn.wamp import ApplicationError, RegisterOptions

        latest: dict[str, float] = {}

        def on_reading(reading: dict[str, float]) -> None:
            latest.update(reading)
            self.counts["readings"] += 1

        def get_latest(*arguments: object) -> dict[str, float]:
            return latest

        async def on_join(session: Any, details: object) -> None:
            try:
                # After a crash, the other nodes may still have the previous session's registration.
                await session.register(get_latest, "greenhouse.latest", RegisterOptions(force_reregister=True))
                await session.subscribe(on_reading, "greenhouse.temperature")
            except ApplicationError as error:
                self.last_error = f"_component: {error!r}"
                log.warning("reconnecting after an error in %s", self.last_error)
                session.disconnect()

        token = self._token("thermostat", subscribe=["greenhouse.temperature"], register=["greenhouse.latest"])
        retries = {"max_retries": -1, "initial_retry_delay": INTERVAL_S, "max_retry_delay": 2}
        component = Component(
            transports=[{"url": f"ws://{LOOPBACK}:{node.web_port}/ws", **retries} for node in self._cluster.nodes],
            realm="realm1",
            authentication={"ticket": {"authid": "thermostat", "ticket": token}},
        )
        component.on("join", on_join)
        finished = component.start(asyncio.get_running_loop())
        try:
            await asyncio.shield(finished)
        finally:
            if not finished.done():
                component.stop()
                await asyncio.wait([finished], timeout=OPTIONS.close_timeout_s)

    async def _job_producer(self) -> None:
        """Add jobs to a queue."""
        async with await self._connect("website", enqueue=["mails"]) as client:
            while True:
                await client.enqueue("mails", {"to": "ann"}, track=True)
                await asyncio.sleep(INTERVAL_S)

    async def _worker(self) -> None:
        """Take the jobs from the queue, and report their progress."""

        async def send_mail(job: Delivery) -> None:
            for percent in range(0, 100, 25):
                job.progress({"percent": percent})
                await asyncio.sleep(INTERVAL_S)
            self.counts["jobs"] += 1

        async with await self._connect("worker", consume=["mails"]) as client:
            await client.consume("mails", send_mail, track=True)
            await client.wait_closed()

    async def _tunnel(self) -> None:
        """Serve a page, and make it reachable through a port of the cluster."""

        async def serve_page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):
                await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), TIMEOUT_S)
                writer.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n" + PAGE)

        with closing(await asyncio.start_server(serve_page, LOOPBACK, 0)) as server:
            target = f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
            exposure = Exposure(kind="tcp", name="hello", target=target, port=self._cluster.tunnel_port)
            async with await self._connect("laptop", expose=["hello"]) as client, Tunnels(client) as tunnels:
                tunnel = await tunnels.expose(exposure)
                error = await tunnel.wait_closed()
                if error is not None:
                    raise error

    async def _tunnel_visitor(self) -> None:
        """Fetch the page once."""
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(LOOPBACK, self._cluster.tunnel_port)
            with closing(writer):
                writer.write(b"GET / HTTP/1.0\r\n\r\n")
                await reader.readuntil(PAGE)
        self.counts["visits"] += 1

    async def _direct_connection(self) -> None:
        """Let one client call another. The conversation starts through the nodes, and then moves to a UDP path."""
        async with await self._connect("ann", direct=["bob"]) as ann, await self._connect("bob", direct=["ann"]) as bob:
            bob.on_direct(lambda conversation: conversation.register("ping", lambda call: "pong"))
            async with await ann.direct("bob") as conversation:
                while True:
                    await conversation.call("ping")
                    if conversation.path == "direct":
                        self.counts["calls"] += 1
                    await asyncio.sleep(INTERVAL_S)

    async def _order_publisher(self) -> None:
        """Publish numbered orders. One that may not have been stored is sent again, with the same idempotency key."""
        async with await self._connect("shop", publish=["orders"]) as client:
            while True:
                number = self.counts["orders"] + 1
                await client.publish("orders", {"number": number}, idempotency_key=str(number))
                self.counts["orders"] = number
                await asyncio.sleep(ORDER_INTERVAL_S)

    async def _order_subscriber(self) -> None:
        """Count the orders. After a reconnect, the client recovers the missed ones from the channel's history."""
        async with await self._connect("warehouse", subscribe=["orders"]) as client:
            async for event in await client.subscribe("orders", since=0):
                if event.value == {"number": self.orders_received + 1}:
                    self.orders_received += 1
