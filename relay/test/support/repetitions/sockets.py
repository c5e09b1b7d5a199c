"""The work that needs real sockets or threads, and a plugin that reports the cycles in a node's process."""

import asyncio
import gc
import itertools
import socket
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote, urlsplit

from zope.interface import implementer

from relay.backend import Backend, Worker
from relay.client import ClientOptions, DirectSettings, TlsFiles, connect
from relay.client.files.receiving import Receiver
from relay.client.files.sending import send
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward
from relay.client.tunnels.tunnels import Tunnels
from relay.errors import RelayError
from relay.interfaces import IRelayPlugin
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import SUBACK, MqttSocket
from relay.test.support.fixtures.token import SECRET
from relay.test.support.polling import until
from relay.test.support.repetitions.census import describe_cycles
from relay.test.support.repetitions.operations import ignore, operation, read_all

SETTINGS = {
    "handlers": {"plugins": [f"{__name__}:Garbage"]},
    "queues": [{"pattern": "jobs", "deliveries_max": 1}],
}
OPERATIONS = []


class Cycles:
    def watch(self):
        gc.collect()
        gc.set_debug(gc.DEBUG_SAVEALL)  # This applies to the node's own collections too.

    def report(self):
        gc.collect()
        return sorted(set(describe_cycles(gc.garbage)))


@implementer(IRelayPlugin)
class Garbage:
    name = "garbage"

    def routes(self):
        return [Cycles()]


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        self._transport = transport

    def data_received(self, data):
        self._transport.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        self._transport.close()


def run_job(job):
    while job.value == "slow":
        job.check()
        time.sleep(0.01)
    return 1 / job.value


class Site:
    """A ``TunnelNode`` with a client that exposes a service, a peer and two ``Worker`` objects."""

    def __init__(self, node):
        self.node = node
        self.stack = AsyncExitStack()
        self._numbers = itertools.count()

    async def start(self):
        enter = self.stack.enter_async_context
        self.client = await enter(await self.connect())
        self.peer = await enter(await self.connect())
        self.tunnels = await enter(Tunnels(self.client, on_visit=ignore))
        server = await enter(await asyncio.get_running_loop().create_server(Greeter, "127.0.0.1", 0))
        self.service_port = server.sockets[0].getsockname()[1]

        worker = Worker(Backend(secret=SECRET), self.node.tcp)
        worker.job("jobs", time_limit_s=0.1, track=True)(run_job)
        self.stack.push_async_callback(asyncio.gather, asyncio.create_task(asyncio.to_thread(worker.run)))
        self.stack.callback(worker.stop)

        # The two workers take turns.
        serving = Worker(Backend(secret=SECRET), self.node.tcp)
        serving.job("jobs", threads=1, time_limit_s=0.1, track=True)(run_job)
        self.stack.push_async_callback(
            asyncio.gather, asyncio.create_task(asyncio.to_thread(asyncio.run, serving.serve()))
        )
        self.stack.callback(serving.stop)

    def name(self):
        return f"fresh{next(self._numbers)}"

    def connect(self, url=""):
        options = ClientOptions(tls=TlsFiles(ca=self.node.ca), direct=DirectSettings(_loopback_only=True))
        return connect(url or self.node.tcp, user=self.name(), options=options)


async def fetch(port, path="/", host="127.0.0.1"):
    """Return the response to an HTTP request, or nothing if the connection is reset."""
    loop = asyncio.get_running_loop()
    with socket.socket() as connection, suppress(ConnectionError):
        connection.setblocking(False)
        await loop.sock_connect(connection, ("127.0.0.1", port))
        await loop.sock_sendall(connection, f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        return await loop.sock_recv(connection, 1000)
    return b""


@operation(OPERATIONS)
async def visit(site):
    node = site.node
    for url in (
        node.tcp,
        node.websocket,
        f"tls://127.0.0.1:{node.tls}",
        f"tcp://127.0.0.1:{node.secure}?key=first-use",
    ):
        async with await site.connect(url) as client:
            await client.subscribe(site.name(), ignore)
    for path in ("/healthz", "/relay.js", "/api/v1/sessions", f"/{site.name()}"):
        assert await fetch(node.web, path)


@operation(OPERATIONS)
async def read_streaming_responses(site):
    centrifuge_login = quote('{"id":1,"connect":{}}')
    for path in (f"/events?channel={site.name()}", f"/connection/sse?cf_connect={centrifuge_login}"):
        response = await fetch(site.node.web, path)
        assert response.startswith(b"HTTP/1.1 200"), response


@operation(OPERATIONS)
async def end_a_stored_session(site):
    name = site.name()
    for clean in (False, True):
        with MqttSocket(site.node.stream, name, clean=clean) as device:
            assert device.request(mqtt.subscribe(1, name, options=1))[0] == SUBACK


@operation(OPERATIONS, Client="network")
async def detect_nat(site):
    await site.client.network()


@operation(OPERATIONS, Worker="job run serve stop")
async def run_jobs(site):
    for value in (1, 0, "slow"):
        job = await site.client.enqueue("jobs", value, track=True)
        await read_all(site.client.follow_job(job.handle))


@operation(OPERATIONS, Tunnels="expose withdraw", Tunnel="wait_closed")
async def expose(site):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        exposures = [Exposure(kind=kind, target=site.service_port) for kind in ("tcp", "http", "udp")]
        exposures.append(Exposure(kind="tcp", target=f"127.0.0.1:{not_listening.getsockname()[1]}"))
        tunnels = tcp, http, _, broken = await asyncio.gather(*map(site.tunnels.expose, exposures))
        assert b"204" in await fetch(tcp.wanted.port)
        assert b"204" in await fetch(site.node.edge, host=urlsplit(http.url).netloc)
        assert not await fetch(broken.wanted.port)

    for tunnel in tunnels:
        await site.tunnels.withdraw(tunnel)
        await tunnel.wait_closed()
    with suppress(RelayError):
        await site.tunnels.expose(Exposure(kind="tcp", target=site.service_port, port=1))


@operation(OPERATIONS)
async def expose_on_a_taken_port(site):
    with socket.socket() as occupant:
        for port in range(20000, 21000):  # These are within the node's quota.
            with suppress(OSError):
                occupant.bind(("127.0.0.1", port))
                break
        occupant.listen()
        with suppress(RelayError):
            await site.tunnels.expose(Exposure(kind="tcp", target=site.service_port, port=port))
            raise AssertionError("the node has listened on a port that is taken")


@operation(OPERATIONS, Forwards="offer forward stop_accepting")
async def forward(site):
    paths = []
    async with (
        Forwards(site.client) as offering,
        Forwards(site.peer, on_path=lambda _, path: paths.append(path)) as using,
    ):
        name = offering.offer(Exposure(kind="tcp", target=site.service_port, to=("**",)))
        port = await using.forward(Forward(listen=1, user=site.client.welcome.user, name=name), port=0)
        await until(lambda: paths)
        assert b"204" in await fetch(port)


@operation(OPERATIONS, Forwards="listen")
async def forward_to_a_late_provider(site):
    states = []
    async with Forwards(site.client) as offering, Forwards(site.peer) as using:
        port = await using.listen(Forward(listen=1, user=site.client.welcome.user, name="late"), states.append, port=0)
        await until(lambda: states)
        offering.offer(Exposure(kind="tcp", target=site.service_port, name="late", to=("**",)))
        assert b"204" in await fetch(port)
        await until(lambda: None in states)


@operation(OPERATIONS, Receiver="waiting fetch")
async def send_files(site):
    with TemporaryDirectory() as inbox:
        async with Receiver(site.peer, Path(inbox), lambda incoming: True) as receiver:
            await send(site.client, Path(__file__), site.peer.welcome.user)
            await send(site.client, Path(__file__), site.peer.welcome.user, name=site.name(), store="always")
            (stored,) = await receiver.waiting()
            await receiver.fetch(stored)
