"""Majula's paths on a listener without sockets, before a core that lets anonymous clients in as a node does."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.address import IPv4Address
from twisted.internet.defer import execute
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.asking import Asking
from relay.admin.desk import Desk
from relay.admin.keys import Keys
from relay.admin.messages import MessageOperations
from relay.admin.providers import ProcedureOperations
from relay.admin.sessions import SessionOperations
from relay.app import Application
from relay.config import Config
from relay.config.api import Api
from relay.config.majula import Majula
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.revocations import Revocations
from relay.errors import Unsupported
from relay.http.site import Site
from relay.nat.ice.methods import Experience
from relay.nat.procedures import Procedures
from relay.nat.signaling import Calls
from relay.node.majula_web.admission import Admission
from relay.node.majula_web.operations import Operations
from relay.node.majula_web.paths import Paths
from relay.node.majula_web.signaling import SignalingPaths
from relay.protocols.websocket import frames_of
from relay.test.api_fixture import key
from relay.test.core_fixture import Core
from relay.test.entrance_fixture import CLIENT, MASK, Door, request_head
from relay.test.fakes import WireTransport
from relay.test.http_fixture import Answer, answers
from relay.wire import websocket

HERE: Final = IPv4Address("TCP", "127.0.0.1", 40_000)
KEYS: Final = (
    key("publish"), key("read", role="read"), key("operate", role="operate"),
    key("narrow", role="operate", names=("ann", "ann.*")),
)  # fmt: skip
"""Each is its own name."""


class Socket:
    """A client's side of a WebSocket. ``closed``: the code and the text of the server's last frame."""

    def __init__(self, case: WebCase, transport: WireTransport, first: bytes) -> None:
        self._case = case
        self.transport = transport
        self._first = first
        self.closed: tuple[int, str] | None = None

    def send(self, value: object) -> list[Any]:  # Any: JSON
        """What has come after it."""
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.transport.feed(websocket.client_frame(websocket.TEXT, data, MASK))
        return self.take()

    def take(self) -> list[Any]:  # Any: JSON
        """What has come; pings are answered."""
        self._case.core.clock.advance(0)
        self._case.door.turn()
        data, self._first = self._first + self.transport.take(), b""
        found = []
        for opcode, payload in frames_of(data):
            if opcode == websocket.CLOSE:
                self.closed = websocket.close_of(payload)
            elif opcode == websocket.PING:
                self.transport.feed(websocket.client_frame(websocket.PONG, payload, MASK))
            else:
                found.append(json.loads(payload))
        return found


class WebCase(SynchronousTestCase):
    """relay is the node ``node1``."""

    protocols: tuple[str, ...] = ("majula", "http", "websocket")

    def setUp(self) -> None:
        self.use()

    def use(self, listener: dict[str, Any] | None = None, **sections: Any) -> None:  # Any: of Listener, of Config
        """A new core and listener."""
        config = Config(**{"majula": Majula(node="node1"), "api": Api(keys=KEYS)} | sections)
        core = self.core = Core(config)
        anonymous, trusting = AnonymousAuthenticator(config.auth.anonymous, False, ("root",)), core.identify

        def identify(hello: Any, peer: Any) -> Any:  # Any: as the gate has them
            hello = replace(hello, realm="default")
            return trusting(hello, peer) if peer.machine is None else anonymous.authenticate(hello, peer)

        core.identify = identify
        hub, desk = core.hub, Desk(core.clock)
        MessageOperations(desk, hub, core.router, Asking(hub))
        ProcedureOperations(desk, hub)
        SessionOperations(desk, hub, core.sessions, Revocations(Path(self.mktemp()), hub.wall, execute))
        calls = Calls(hub, core.node, config.direct, lambda: ((), False), lambda: core.rng.randbytes(4).hex())
        core.hooks.session_ended = calls.session_ended
        self.application = Application(core.node, config.handlers, core.clock, hub.metrics)
        self.application.add(Procedures(calls, Experience()), own=True)
        hub.local.update(self.application.providers())
        self.addCleanup(self.application.stop)
        admission = Admission(Keys(config.api, hub.wheel), lambda: config)
        operations = Operations(hub, core.router, desk, self.elections, lambda: self.fail("there are no links"))
        routes = Paths(operations, admission).routes(4096)
        routes += SignalingPaths(desk, admission, hub.wall).routes()
        self.door = Door(*self.protocols, site=Site(routes), **listener or {})
        self.door.entrance.gate = core.gate
        self.door.entrance.wall = hub.wall

    def elections(self) -> Any:  # Any: RaftElections
        """None, unless a test has some."""
        raise Unsupported("no elections")

    def pass_time(self, seconds: float) -> None:
        """For core and listener."""
        self.core.pass_time(seconds)
        self.door.pass_time(seconds)

    def begin(self, target: str, body: bytes | None = None, far: bool = False, **headers: str) -> WireTransport:
        """Send a request; ``far``: from another machine."""
        fields = {"Host": "localhost", "Content_Length": str(len(body or b"")), **headers}
        method = fields.pop("method", "GET" if body is None else "POST")
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
        transport = self.door.connect(CLIENT if far else HERE)
        transport.feed(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + (body or b""))
        return transport

    def taken(self, transport: WireTransport) -> bytes:
        """What has come."""
        self.core.clock.advance(0)
        self.door.turn()
        return transport.take()

    def answer(self, transport: WireTransport) -> Answer:
        """The one that has come."""
        (found,) = answers(self.taken(transport))
        return found

    def said(self, transport: WireTransport) -> tuple[int, Any]:  # Any: JSON
        """Its status and value."""
        found = self.answer(transport)
        return found.status, json.loads(found.body)

    def ask(self, target: str, body: object = None, far: bool = False, **headers: str) -> tuple[int, Any]:  # Any: JSON
        """The same of a new request."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return self.said(self.begin(target, data, far, **headers))

    def upgrade(self, target: str, far: bool = False, **headers: str) -> WireTransport:
        """Ask for a WebSocket."""
        transport = self.door.connect(CLIENT if far else HERE)
        transport.feed(request_head(target, "", {"Host": "localhost", **headers}))
        return transport

    def socket(self, target: str, far: bool = False, **headers: str) -> Socket:
        """One that opens."""
        transport = self.upgrade(target, far, **headers)
        head, _, rest = self.taken(transport).partition(b"\r\n\r\n")
        self.assertTrue(head.startswith(b"HTTP/1.1 101 "), (head, rest))
        return Socket(self, transport, rest)
