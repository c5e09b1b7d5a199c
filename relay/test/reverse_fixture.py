"""The reverse proxy in memory: a test plays the clients and the backends, byte by byte, and moves the clock."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.interfaces import IProtocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Proxies
from relay.config.proxy import Proxy as Options
from relay.config.proxy import Table
from relay.core.locality import Locality
from relay.core.wheel import Wheel
from relay.http.message import Client
from relay.nat.proxy import table as tables
from relay.nat.proxy.front import Front
from relay.nat.proxy.proxy import Proxy
from relay.nat.proxy.ways import Opener
from relay.protocols.entrance import pass_on

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
A, B, C = "a:1", "b:1", "c:1"


class Wire(StringTransport):
    """One connection of the proxy, from the other side."""

    protocol: Any
    producer: Any

    def __init__(self) -> None:
        super().__init__(lenient=True)

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Nothing waits here."""

    def abortConnection(self) -> None:
        """As a transport."""
        self.disconnected = self.disconnecting = True

    def say(self, data: bytes) -> None:
        """Send the proxy ``data``."""
        self.protocol.dataReceived(data)

    def take(self) -> bytes:
        """What the proxy has sent since the last time."""
        data: bytes = self.value()
        self.clear()
        return data

    def end(self, clean: bool = True) -> None:
        """The connection is gone."""
        self.protocol.connectionLost(Failure(ConnectionDone() if clean else ConnectionLost()))


class Place:
    """A backend. ``mode``: it ``accepts``, ``refuses``, or is ``silent``."""

    def __init__(self) -> None:
        self.mode = "accepts"
        self.wires: list[Wire] = []
        self.clients: list[Client] = []

    def open(self, protocol: IProtocol, client: Client) -> Deferred[None]:
        """As ``Opener``."""
        if self.mode != "accepts":
            return fail(ConnectionRefusedError()) if self.mode == "refuses" else Deferred()
        self.wires.append(Wire())
        self.clients.append(client)
        pass_on(self.wires[-1], protocol)
        return succeed(None)


class ProxyCase(SynchronousTestCase):
    """Begins with one route to one backend, ``A``. 10.9.9.9 is a trusted proxy."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.wheel = Wheel(self.clock)
        self.wheel.start()
        self.places: dict[str, Any] = {}
        self.proxy = Proxy(Options(), self.clock, self.wheel, self.place, pass_on)
        locality = Locality(Proxies(trusted=("10.9.9.9",)))
        self.front = Front(self.proxy, lambda: locality, lambda address: address != "192.0.2.66", lambda: None)
        self.pool(A)

    def place(self, address: str) -> Opener:
        """The backend at ``address``."""
        found: Opener = self.places.setdefault(address, Place())
        return found

    def options(self, **changes: Any) -> None:
        """Other limits."""
        self.proxy.options = msgspec.structs.replace(self.proxy.options, **changes)

    def use(self, routes: list[dict[str, Any]], pools: list[dict[str, Any]]) -> None:
        """Another table."""
        table = msgspec.convert({"routes": routes, "pools": pools}, Table)
        self.assertEqual(list(tables.problems(table, self.proxy.options)), [])
        self.proxy.use(table)

    def pool(self, *backends: str | dict[str, Any], **options: Any) -> None:
        """A table with one pool for everything."""
        listed = [{"address": each} if isinstance(each, str) else each for each in backends]
        self.use([{"pool": "p"}], [{"name": "p", "backends": listed, **options}])

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        for _ in range(round(seconds / 0.25)):
            self.clock.advance(0.25)
            self.proxy.tick(self.clock.seconds())

    def client(self, data: bytes = b"", address: str = "192.0.2.1", secure: bool = False) -> Wire:
        """A new client, who sends ``data``."""
        wire = Wire()
        pass_on(wire, self.front.connection(Client(None, address, secure), lambda: None), data)
        return wire

    def get(self, target: str = "/", *lines: str, host: str = "h", method: str = "GET", **client: Any) -> Wire:
        """A new client, who sends a head."""
        return self.client(
            "\r\n".join([f"{method} {target} HTTP/1.1", f"Host: {host}", *lines, "", ""]).encode(), **client
        )

    def asked(self) -> tuple[str, Wire, bytes]:
        """The one backend that has got something since the last time, its connection, and what."""
        found = [(name, wire) for name, place in self.places.items() for wire in place.wires if wire.value()]
        self.assertEqual(len(found), 1, found)
        return *found[0], found[0][1].take()

    def served(self, *given: Any, **more: Any) -> str:
        """The backend that answers a new client's request."""
        client = self.get(*given, **more)
        name, wire, _ = self.asked()
        wire.say(OK)
        self.assertEqual(status(client), 200)
        return name

    def states(self) -> dict[str, str]:
        """Of all backends."""
        return {backend.way.name: backend.state for _, backend in self.proxy.backends()}


def status(client: Wire) -> int:
    """Of the answer that ``client`` has got; 0 for none."""
    return int(client.take()[9:12] or 0)
