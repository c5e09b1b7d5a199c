"""For the tests of tunnels and files: one node for all, clients on asyncio, services, and a line that breaks."""

from __future__ import annotations

import asyncio
import atexit
import functools
import hashlib
import json
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from typing import Any, Final, TypeVar

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.bench.ports import free_port
from relay.client.aio import Client, ClientOptions, connect
from relay.client.options import TlsFiles
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnel, Tunnels
from relay.errors import RelayError
from relay.test.node_process import NodeProcess, inherited
from relay.test.token_fixture import SECRET

WAIT_S: Final = 60.0
Reader = asyncio.StreamReader
Writer = asyncio.StreamWriter
Handler = Callable[[Reader, Writer], Awaitable[None]]
S = TypeVar("S", bound="Scene")
E = TypeVar("E", bound=RelayError)

QUOTAS: Final = [
    {"users": ["few"], "tunnels_max": 1, "streams_max": 2},
    {"users": ["daily"], "bytes_per_day_max": 100_000},
    {"users": ["owner"], "ports": ["21000-21099"], "hosts": ["*.owner.test", "mine.localhost"]},
    {"tokens": ["special"], "ports": ["21100-21199"]},
]


class TunnelNode(NodeProcess):
    """With tunnels, a store for files, and listeners for TLS, the secure channel and the proxy."""

    def __init__(self, config: dict[str, Any] | None = None) -> None:  # Any: a configuration as JSON
        auth = {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}], "order": ["jwt", "anonymous"]}
        tunnels = {"quota": {"ports": ["20000-21199"]}, "quotas": QUOTAS, "flows_max": 4}
        others = {"timing": {"handshake_timeout_s": 600}, "files": {"free_bytes_min": 0}}
        super().__init__({"auth": auth, "tunnels": tunnels, **others, **(config or {})})
        self.tls, self.secure, self.edge = free_port(), free_port(), free_port()
        self.ca, key = make_certificate(str(self.folder))
        tls, local = {"certificate": self.ca, "key": key}, "interface=127.0.0.1"
        self.config["listeners"] += [
            {"name": "tls", "address": f"tcp:{self.tls}:{local}", "tls": tls},
            {"name": "secure", "address": f"tcp:{self.secure}:{local}", "secure": {}},
            {"name": "edge", "address": f"tcp:{self.edge}:{local}", "protocols": ["proxy"]},
            {"name": "stun", "address": f"udp:127.0.0.1:{free_port()}", "transport": "stun"},
        ]


@functools.cache
def shared_node() -> TunnelNode:
    """Started when it is first needed."""
    node = TunnelNode()
    atexit.register(node.close)
    node.start()
    return node


def token(user: str, **claims: object) -> str:
    """One that the node takes."""
    return jwt.encode({"sub": user, "exp": time.time() + 3600, **claims}, SECRET, "HS256")


def scene(test: Callable[[S], Coroutine[Any, Any, None]]) -> Callable[[S], None]:  # Any: the event loop's
    """A test on an event loop of its own; what it enters into ``stack`` is left at its end."""

    async def guarded(self: S) -> None:
        failures: list[dict[str, Any]] = []  # Any: asyncio's
        asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
        async with asyncio.timeout(4 * WAIT_S), AsyncExitStack() as self.stack:
            await test(self)
            self.assertEqual(failures, [])
            self.assertNotIn("Traceback", self.node.log)

    def run(self: S) -> None:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(guarded(self))

    run.__doc__ = test.__doc__
    return run


async def until(condition: Callable[[], object]) -> None:
    """Wait until it holds."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - any condition
            await asyncio.sleep(0.01)


async def echo(reader: Reader, writer: Writer) -> None:
    """A service that sends back what it gets."""
    while data := await reader.read(65_536):
        writer.write(data)
        await writer.drain()


async def digest(reader: Reader, writer: Writer) -> None:
    """A service that answers, after the end of what it gets, with its hash."""
    writer.write(hashlib.sha256(await reader.read()).digest())


def saying(words: bytes) -> Handler:
    """A service that says this, and then sends back what it gets."""

    async def say(reader: Reader, writer: Writer) -> None:
        writer.write(words)
        await echo(reader, writer)

    return say


class Command:
    """A run of ``relay``; ``events``: what it has printed with ``--json``."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.events: list[dict[str, Any]] = []  # Any: JSON

    async def event(self, kind: str) -> dict[str, Any]:  # Any: JSON
        """The next one of that kind."""
        assert self.process.stdout is not None and self.process.stderr is not None
        while not self.events or self.events[-1].get("event") != kind:
            line = await self.process.stdout.readline()
            assert line, (self.events, await self.process.stderr.read())
            self.events.append(json.loads(line))
        self.events.append({})
        return self.events[-2]

    async def stop(self) -> None:
        """Kill it, unless it has ended."""
        with suppress(ProcessLookupError):
            self.process.kill()
        await self.process.communicate()


class Scene(SynchronousTestCase):
    """Tests with ``@scene``."""

    stack: AsyncExitStack

    @functools.cached_property
    def node(self) -> TunnelNode:
        """The one that all share, unless a test sets another."""
        return shared_node()

    async def client(self, user: str, url: str = "", **settings: Any) -> Client:  # Any: of ``connect``
        """A session."""
        options = ClientOptions(
            tls=TlsFiles(ca=self.node.ca), connect_timeout_s=WAIT_S, request_timeout_s=WAIT_S, backoff_s_max=0.2
        )
        client = await connect(url or self.node.tcp, user=user, options=options, **settings)
        return await self.stack.enter_async_context(client)

    async def tunnels(self, user: str, url: str = "", **settings: Any) -> Tunnels:  # Any: of ``connect``
        """A session with a carrier."""
        return await self.stack.enter_async_context(Tunnels(await self.client(user, url, **settings)))

    async def service(self, handler: Handler) -> int:
        """A TCP server; its port."""

        async def serve(reader: Reader, writer: Writer) -> None:
            try:
                with suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
                    await handler(reader, writer)
            finally:
                writer.close()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        self.stack.callback(server.close)
        return int(server.sockets[0].getsockname()[1])

    async def expose(self, tunnels: Tunnels, handler: Handler = echo, **fields: Any) -> Tunnel:  # Any: of Exposure
        """A tunnel to a new service; for TCP unless ``kind`` says otherwise."""
        return await tunnels.expose(Exposure(**{"kind": "tcp", "target": await self.service(handler), **fields}))

    async def visit(self, place: Tunnel | int, host: str = "127.0.0.1") -> tuple[Reader, Writer]:
        """A connection from ``host``, an address of loopback."""
        port = place if isinstance(place, int) else place.wanted.port
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0))
        self.stack.callback(lambda: writer.transport.abort())  # a writer that nobody keeps closes
        return reader, writer

    async def first(self, place: Tunnel | int, host: str = "127.0.0.1") -> bytes:
        """The first byte that a visitor gets; b'' if it is turned away."""
        try:
            return await (await self.visit(place, host))[0].read(1)
        except ConnectionError:
            return b""

    async def refused(self, kind: type[E], words: str, doing: Awaitable[object]) -> None:
        """``doing`` raises such an error with these words."""
        try:
            await doing
        except kind as error:
            self.assertIn(words, str(error))
        else:
            self.fail(f"no {kind.__name__}: {words}")

    async def command(self, *words: str) -> Command:
        """Start ``relay`` on the node."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "from relay.cli.main import main; main()", *words,
            "--url", self.node.tcp, "--json", "--timeout", str(WAIT_S),
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
            env=inherited(),
        )  # fmt: skip
        command = Command(process)
        self.stack.push_async_callback(command.stop)
        return command


class Line:
    """Between clients and a node's port: it can be cut, and stays down until it is mended."""

    def __init__(self, port: int) -> None:
        self.up = True
        self.passed = 0
        self._port = port
        self._writers: list[Writer] = []

    def cut(self) -> None:
        """Break all connections, and take no new ones while not ``up``."""
        self.up = False
        for writer in self._writers:
            writer.transport.abort()
        self._writers = []

    async def serve(self, reader: Reader, writer: Writer) -> None:
        """A ``Handler``."""
        if not self.up:
            return
        self._writers.append(writer)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers.append(far_writer)
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: Reader, writer: Writer) -> None:
        try:
            with suppress(ConnectionError):
                while (data := await reader.read(65_536)) and not writer.is_closing():
                    self.passed += len(data)
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()
