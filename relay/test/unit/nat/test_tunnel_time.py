"""Tests for tunnel timeouts, using an in-memory registry and multiplexer with a fake clock."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any, cast

import attrs
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config.auth import EVERYTHING, Permit
from relay.config.tunnels import Quota, Tunnels
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.nat.tunnels.metered_stream import INBOUND, MeteredStream
from relay.nat.tunnels.quotas import DAY_S
from relay.nat.tunnels.registry import TunnelRegistry
from relay.node.nat.tunnels import udp
from relay.test.support.fixtures.tunnel_ends import End, Taker
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.frames import WELCOME
from relay.wire.tunnels.messages import FlowWindows, TunnelRequest
from relay.wire.tunnels.mux import SILENCE_S

STEP_S = 0.05


class Session:
    """What the registry looks at."""

    def __init__(self, user: str = "ann") -> None:
        self.identity = Identity(user, "default", Permissions(EVERYTHING), "test")
        self.user, self.realm, self.ended = user, SimpleNamespace(name="default"), False
        self.grants = None


class Timed(SynchronousTestCase):
    """One client with one tunnel. The test is also the carrier's ``Line``."""

    def begin(self, quota: Quota | None = None, **wanted: Any) -> None:
        """Open the tunnel."""
        self.clock, self.pushed = Clock(), list[Any]()
        self.clock.advance(DAY_S)
        wheel = TimerWheel(self.clock)
        wheel.start()
        door: Any = SimpleNamespace(port=1, url="", changed=tuple, close=tuple, secret_for=lambda _: b"")
        node: Any = SimpleNamespace(push_session=lambda _, message: self.pushed.append(message.body))
        self.registry = TunnelRegistry(
            Tunnels(quota=quota or Quota(), domain="example.org"),
            node,
            wheel,
            lambda call: self.clock.callLater(0, call),
            lambda name, ports: door,
            os.urandom,
            bool,
        )
        self.session = cast(Any, Session())
        self.ticket = self.registry.lease(self.session, "").ticket
        self.carrier = self.registry.mux_sessions[self.ticket]
        self.client = End(FlowWindows(), self.clock.seconds)
        self.connect()
        self.registry.open(self.session, 1, TunnelRequest(kind="tcp", name="demo", **wanted))
        self.tunnel = self.carrier.tunnels[1]

    def connect(self) -> None:
        """A new connection."""
        self.down, self.up = bytearray(), True
        self.carrier.attach(self, self.client.mux.received)
        received = WELCOME.unpack_from(self.down)[1]
        del self.down[: WELCOME.size]
        self.client.out.clear()
        self.client.mux.attach(self.client.out.extend, received)

    def write(self, data: bytes) -> None:
        """As ``Line``."""
        self.down += data

    def cut(self, gently: bool) -> None:
        """As ``Line``."""
        self.up = False

    def run_for(self, seconds: float) -> None:
        """Time passes, and bytes while the line is ``up``."""
        for _ in range(round(seconds / STEP_S)):
            self.clock.advance(STEP_S)
            self.registry.sweep(self.clock.seconds())
            if self.up:
                data, self.down = bytes(self.down), bytearray()
                self.client.mux.receive(data)
                if answer := self.client.take():
                    self.carrier.receive(answer)

    def visit(self) -> tuple[MeteredStream, Taker, Taker]:
        """A stream: the visitor's passage, what the visitor gets, and the service."""
        visitor = Taker()
        passage = self.tunnel.open(visitor)
        self.run_for(STEP_S)
        return passage, visitor, self.client.takers[-1]

    def test_stream_survives_40_s_outage(self) -> None:
        """Silence is noticed, the session ends, a new one takes the carrier: the stream has lost nothing."""
        self.begin()
        passage, visitor, service = self.visit()
        self.up = False
        passage.write(b"in")
        service.stream.write(b"out")
        self.run_for(SILENCE_S + 1)
        self.assertFalse(self.carrier.attached)
        self.registry.session_ended(self.session, "")
        self.run_for(40)
        self.assertIsNone(self.registry.find_by_ticket(self.ticket.encode()))
        again: Any = Session()
        self.assertEqual(self.registry.lease(again, self.ticket).tunnels, (1,))
        self.connect()
        self.run_for(1)
        self.assertEqual((service.got, visitor.got, visitor.events), (b"in", b"out", []))

    def test_long_outage_disconnects_visitor(self) -> None:
        """The visitor is cut off, and nothing of the client is left."""
        self.begin()
        _, visitor, _ = self.visit()
        self.carrier.cut()
        self.run_for(46)
        self.assertEqual(visitor.events, ["closed the client was disconnected for too long (tunnels.away_s)"])
        self.assertEqual((self.registry.names, self.registry.mux_sessions, self.tunnel.account.streams), ({}, {}, 0))

    def test_host_needs_its_permission_for_as_long_as_it_is_used(self) -> None:
        self.begin()
        self.registry.open(self.session, 2, TunnelRequest(kind="http", name="web", host="shop.example.org"))
        for allowed, still_open in ((("demo", "web", "shop"), [1, 2]), (("demo", "web"), [1])):
            self.session.identity = attrs.evolve(self.session.identity, permissions=Permissions(Permit(expose=allowed)))
            self.run_for(STEP_S)
            self.assertEqual(list(self.carrier.tunnels), still_open)
        self.assertIn(b"no permission `expose` for shop", self.pushed[-1])

    def test_clients_of_one_user(self) -> None:
        """They leave room for other users; who comes back needs no new place, and who goes frees one."""
        self.begin(Quota(clients_max=1))
        again: Any = Session()
        bob: Any = Session("bob")
        error = self.assertRaises(errors.LimitExceeded, self.registry.lease, again, "")
        self.assertIn("clients_max of the quota", str(error))
        self.registry.lease(bob, "")
        self.assertEqual(self.registry.lease(again, self.ticket).ticket, self.ticket)
        self.carrier.close("gone")
        self.assertNotEqual(self.registry.lease(self.session, "").ticket, self.ticket)

    def test_a_quiet_connection_stays(self) -> None:
        """Pings keep it."""
        self.begin()
        self.run_for(3 * SILENCE_S)
        self.assertTrue(self.carrier.attached)

    def test_lower_of_tunnel_and_user_rate_applies(self) -> None:
        """The tunnel's or the user's, whichever is lower, for all streams together and each direction by itself."""
        for quota, own in ((100_000, 0), (900_000, 100_000)):
            self.begin(Quota(bytes_per_s_max=quota), bytes_per_s_max=own)
            streams = [self.visit(), self.visit()]
            for _ in range(round(10 / STEP_S)):
                for passage, visitor, service in streams:
                    if visitor.may_write:
                        passage.write(bytes(10_000))
                    if service.may_write:
                        service.stream.write(bytes(10_000))
                self.run_for(STEP_S)
            for takers in ([each[1] for each in streams], [each[2] for each in streams]):
                self.assertIn(sum(len(each.got) for each in takers), range(900_000, 1_100_000))

    def test_datagrams_beyond_the_rate(self) -> None:
        """They are dropped."""
        self.begin(bytes_per_s_max=4000)
        self.assertEqual([self.tunnel.allow_datagram(INBOUND, 600) for _ in range(3)], [True, True, False])

    def test_answers_keep_no_flow(self) -> None:
        """Only what the visitor sends does."""
        self.begin()
        sent: list[bytes] = []
        socket = SimpleNamespace(start=tuple, send=lambda packets, place: sent.extend(packets))
        self.patch(udp, "bound_socket", str)
        self.patch(udp, "DatagramSocket", lambda *_: socket)
        wheel = TimerWheel(self.clock)
        wheel.start()
        door = udp.UdpIngress(self.tunnel.name, 1, None, wheel, lambda: Tunnels(flow_idle_s=5))
        for visitor_sends, answer in ((True, b"a"), (True, b"b"), (False, b"c"), (False, b"d")):
            if visitor_sends:
                door._receive([(b"?", ("192.0.2.1", 5))])
            door.answer(self.tunnel, 1, answer)
            self.run_for(4)
        self.assertEqual(sent, [b"a", b"b", b"c"])

    def test_daily_quota_resets(self) -> None:
        """The bytes of the day are there again."""
        self.begin(Quota(bytes_per_day_max=10))
        passage, visitor, _ = self.visit()
        passage.write(bytes(11))
        self.assertIn("bytes_per_day_max", visitor.events[0])
        self.assertRaises(errors.Full, self.tunnel.open, Taker())
        self.registry.sweep(2 * DAY_S)
        self.visit()

    def test_token_without_permission_closes_tunnel(self) -> None:
        """The tunnel is closed, and its client told."""
        self.begin()
        self.session.identity = attrs.evolve(self.session.identity, permissions=Permissions(Permit(expose=("other",))))
        self.run_for(STEP_S)
        self.assertEqual(self.registry.names, {})
        self.assertIn(b"no permission `expose` for demo", self.pushed[0])
