"""Links a node to a simulated member of a due cluster."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, Literal

import msgspec
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionRefusedError as Refused

from relay.compat.due import service
from relay.compat.due.links import DueLinkFactory
from relay.compat.due.protocol import link
from relay.compat.due.protocol.link import Request
from relay.config import Config, Limits
from relay.config.due import DueCluster, DuePeer
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.length_prefixed import FramedCase

HI = bytes.fromhex("00000007 00 0001 0005 6869")
"""A client's frame: route 1, seq 5."""
HERE = IPv4Address("TCP", "127.0.0.1", 40_000)


def member_of(core: Core, config: Config, reactor: Any) -> service.DueService:
    """Return a ``DueService`` that runs on ``core``."""
    parts = SimpleNamespace(
        hub=core.hub, node_api=core.node, flusher=core.flusher, admission=core.gate, node_id="relay"
    )
    node = type("Node", (), {"config": config, "reactor": reactor, "__getitem__": lambda *_: parts})
    return service.DueService(node())


class LinkedCase(FramedCase):
    """Links a node to the due instance ``other``.

    ``incoming_link`` is its link to relay, and ``outgoing_links`` are relay's to it.
    """

    protocol = "due"
    role: Literal["gate", "node"]
    links: DueLinkFactory

    def join(self, limits: Limits | None = None, **section: Any) -> None:
        """Start a new node with these ``due_cluster`` settings."""
        self.use(config=Config(limits=limits or Limits()))
        self.outgoing_links: list[WireTransport] = []
        self.reachable = True
        self.patch(service, "dialer_for", lambda *_: self)
        self.core.clock.listenTCP = lambda port, links, *_: setattr(self, "links", links)  # type: ignore[attr-defined]
        peer = DuePeer(id="other", address="127.0.0.1:4001", routes=(1,), stateful=(2,))
        config = msgspec.structs.replace(
            self.core.config,
            listeners=(self.door.listener_context.listener,),
            due_cluster=DueCluster(role=self.role, address="127.0.0.1:4000", peers=(peer,), **section),
        )
        self.member = member_of(self.core, config, self.core.clock)
        self.member.startService()
        self.incoming_link = self.open_link()

    def setUp(self) -> None:
        super().setUp()
        self.join()

    def connect(self, factory: Any) -> Deferred[Any]:
        """Act as the endpoint through which relay opens its links."""
        if not self.reachable:
            return fail(Refused())
        self.outgoing_links.append(self.attach(factory))
        return succeed(self.outgoing_links[-1].protocol)

    def attach(self, factory: Any) -> WireTransport:
        transport = WireTransport(HERE)
        transport.protocol = factory.buildProtocol(HERE)
        transport.protocol.makeConnection(transport)
        return transport

    def open_link(self) -> WireTransport:
        """Open another link from ``other``, and complete its handshake."""
        transport = self.attach(self.links)
        kind = link.NODE if self.role == "gate" else link.GATE
        transport.feed(link.write(Request(link.HANDSHAKE, 1, kind, text="other")))
        self.assertEqual(transport.take(), bytes.fromhex("0000000c 00 01 0000000000000001 0000"))
        return transport

    def receive_requests(self) -> list[Request]:
        """Return the requests that relay has sent since the last call, answering any handshake."""
        requests: list[Request] = []
        while self.outgoing_links and (data := self.outgoing_links[-1].take()):
            for request in map(link.read, link.LinkFrameDecoder(1000).receive(data)):
                if request.route == link.HANDSHAKE:
                    self.assertEqual((request.kind, request.text), (1 if self.role == "gate" else 2, "relay"))
                    self.outgoing_links[-1].feed(link.encode_reply(request, link.OK))
                else:
                    requests.append(request)
        return requests

    def send_request(self, route: int, *parts: Any, **more: Any) -> str:
        """Send a request, and return the reply's code and result in hexadecimal."""
        self.incoming_link.feed(link.write(Request(route, 9, *parts, **more)))
        answer = self.incoming_link.take()
        self.assertEqual(link.HEAD.unpack_from(answer), (len(answer) - 4, 0, route, 9))
        return answer[link.HEAD.size :].hex()
