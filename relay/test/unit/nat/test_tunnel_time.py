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
from relay.nat.tunnels.registry import REPLACED_AWAY_S, TunnelRegistry
from relay.nat.tunnels.remote_carriers import RemoteCarriers
from relay.nat.tunnels.remote_sessions import RemoteSession
from relay.node.nat.tunnels import udp
from relay.test.support.fixtures.tunnel_ends import MuxEnd, RecordingSink
from relay.util.timer_wheel import TimerWheel
from relay.wire.tunnels.frames import WELCOME
from relay.wire.tunnels.messages import FlowWindows, TunnelRequest
from relay.wire.tunnels.mux import SILENCE_S

STEP_S = 0.05


class FakeSession:
    def __init__(self, user: str = "ann") -> None:
        self.identity = Identity(user, "default", Permissions(EVERYTHING), "test")
        self.user = user
        self.realm = SimpleNamespace(name="default")
        self.ended = False
        self.grants = None


class OutageTests(SynchronousTestCase):
    """One client with one tunnel. The test case also acts as the multiplexer's connection."""

    def open_tunnel(self, quota: Quota | None = None, **options: Any) -> None:
        self.clock = Clock()
        self.pushed = list[Any]()
        self.is_revoked = False
        self.clock.advance(DAY_S)
        wheel = TimerWheel(self.clock)
        wheel.start()
        ingress: Any = SimpleNamespace(port=1, url="", changed=tuple, close=tuple, secret_for=lambda _: b"")
        node: Any = SimpleNamespace(push_session=lambda _, message: self.pushed.append(message.body))
        self.registry = TunnelRegistry(
            Tunnels(quota=quota or Quota(), domain="example.org"),
            node,
            wheel,
            lambda call: self.clock.callLater(0, call),
            lambda name, ports: ingress,
            os.urandom,
            bool,
            check_not_revoked=self.check_not_revoked,
        )

        self.session = cast(Any, FakeSession())
        self.ticket = self.registry.lease(self.session, "").ticket
        self.mux_session = self.registry.mux_sessions[self.ticket]
        self.client = MuxEnd(FlowWindows(), self.clock.seconds)
        self.connect()
        self.registry.open_authorized(self.session, 1, TunnelRequest(kind="tcp", name="demo", **options))
        self.tunnel = self.mux_session.tunnels[1]

    def check_not_revoked(self, identity: Identity) -> None:
        self.checked_identity = identity
        if self.is_revoked:
            raise errors.Unauthenticated("the token was revoked")

    def connect(self) -> None:
        self.to_client = bytearray()
        self.is_connected = True
        self.mux_session.attach(self, self.client.mux.received)
        received = WELCOME.unpack_from(self.to_client)[1]
        del self.to_client[: WELCOME.size]
        self.client.out.clear()
        self.client.mux.attach(self.client.out.extend, received)

    def write(self, data: bytes) -> None:
        self.to_client += data

    def cut(self, gently: bool) -> None:
        self.is_connected = False

    def run_for(self, seconds: float) -> None:
        """Advance the clock, and move bytes while the connection is up."""
        for _ in range(round(seconds / STEP_S)):
            self.clock.advance(STEP_S)
            self.registry.sweep(self.clock.seconds())
            if self.is_connected:
                data, self.to_client = bytes(self.to_client), bytearray()
                self.client.mux.receive(data)
                if answer := self.client.take():
                    self.mux_session.receive(answer)

    def open_stream(self) -> tuple[MeteredStream, RecordingSink, RecordingSink]:
        """Open a stream. Return it, with the recorders at the external client and at the service."""
        visitor = RecordingSink()
        stream = self.tunnel.open(visitor)
        self.run_for(STEP_S)
        return stream, visitor, self.client.sinks[-1]

    def start_successor(self, **options: Any) -> None:
        session = cast(Any, FakeSession())
        carrier = self.registry.mux_sessions[self.registry.lease(session, "").ticket]
        carrier.attach(cast(Any, SimpleNamespace(write=len, cut=bool)), 0)
        self.registry.open_authorized(session, 1, TunnelRequest(kind="tcp", name="demo", **options))

    def test_visitor_does_not_wait_for_a_disconnected_client_that_was_replaced(self) -> None:
        self.open_tunnel()
        self.open_stream()
        self.mux_session.cut()
        self.start_successor()
        self.run_for(REPLACED_AWAY_S - 1)
        self.assertEqual(self.tunnel.streams, 1)
        self.run_for(2)
        self.assertEqual(self.tunnel.streams, 0)

    def test_stream_on_a_draining_node_continues_until_its_login_is_revoked(self) -> None:
        self.open_tunnel()
        self.open_stream()
        self.registry.is_stopping = lambda: True
        self.registry.session_ended(self.session, "")
        self.run_for(1)
        self.assertEqual(self.tunnel.streams, 1)
        self.is_revoked = True
        self.run_for(STEP_S)
        self.assertEqual((self.tunnel.streams, self.is_connected), (0, False))

    def test_revocation_on_a_draining_node_applies_to_a_session_in_another_process(self) -> None:
        self.open_tunnel()
        self.open_stream()
        identity = attrs.evolve(self.session.identity, subject="owner", issued_at=5.0, authenticated_at=7.0)
        session: Any = SimpleNamespace(id="s", user="ann", device="", identity=identity)
        requests: Any = SimpleNamespace(node=2, register=lambda *arguments: None)
        remote = RemoteSession(RemoteCarriers(self.registry, requests, 0)._describe(session), requests)
        self.registry.lease(remote, self.ticket)
        self.registry.is_stopping = lambda: True
        self.registry.session_ended(remote, "")
        self.run_for(1)
        self.assertEqual(self.tunnel.streams, 1)

        self.is_revoked = True
        self.run_for(STEP_S)
        self.assertEqual(self.tunnel.streams, 0)
        checked = self.checked_identity
        self.assertEqual((checked.owner, checked.issued_at, checked.authenticated_at), ("owner", 5.0, 7.0))

    def test_stream_of_a_replaced_client_continues_while_it_is_connected(self) -> None:
        self.open_tunnel()
        self.open_stream()
        self.start_successor()
        self.run_for(REPLACED_AWAY_S + 1)
        self.assertEqual(self.tunnel.streams, 1)

    def test_client_that_shares_its_name_loses_only_the_visitors_who_never_reached_it(self) -> None:
        self.open_tunnel(balance="round_robin")
        stream, _, service = self.open_stream()
        self.mux_session.cut()
        self.run_for(1)
        self.tunnel.open(RecordingSink())
        self.start_successor(balance="round_robin")
        self.run_for(REPLACED_AWAY_S)
        self.assertEqual((self.tunnel.streams, list(self.mux_session.mux.streams)), (1, [service.stream.id]))
        stream.close()

    def test_stream_survives_40_s_outage(self) -> None:
        self.open_tunnel()
        stream, visitor, service = self.open_stream()

        self.is_connected = False
        stream.write(b"in")
        service.stream.write(b"out")
        self.run_for(SILENCE_S + 1)
        self.assertFalse(self.mux_session.attached)

        self.registry.session_ended(self.session, "")
        self.run_for(40)
        self.assertIsNone(self.registry.find_by_ticket(self.ticket.encode()))

        new_session: Any = FakeSession()
        self.assertEqual(self.registry.lease(new_session, self.ticket).tunnels, (1,))
        self.connect()
        self.run_for(1)
        self.assertEqual((service.got, visitor.got, visitor.events), (b"in", b"out", []))

    def test_long_outage_disconnects_visitor(self) -> None:
        self.open_tunnel()
        _, visitor, _ = self.open_stream()
        self.mux_session.cut()
        self.run_for(46)
        self.assertEqual(visitor.events, ["closed the client was disconnected for too long (tunnels.away_s)"])
        self.assertEqual(
            (self.registry.endpoints, self.registry.mux_sessions, self.tunnel.account.streams), ({}, {}, 0)
        )

    def test_host_needs_its_permission_for_as_long_as_it_is_used(self) -> None:
        self.open_tunnel()
        self.registry.open_authorized(self.session, 2, TunnelRequest(kind="http", name="web", host="shop.example.org"))
        for allowed, still_open in ((("demo", "web", "shop"), [1, 2]), (("demo", "web"), [1])):
            self.session.identity = attrs.evolve(self.session.identity, permissions=Permissions(Permit(expose=allowed)))
            self.run_for(STEP_S)
            self.assertEqual(list(self.mux_session.tunnels), still_open)
        self.assertIn(b"no permission `expose` for shop", self.pushed[-1])

    def test_clients_of_one_user(self) -> None:
        """``clients_max`` applies to each user. A reconnecting client keeps its slot."""
        self.open_tunnel(Quota(clients_max=1))
        new_session: Any = FakeSession()
        bob: Any = FakeSession("bob")
        error = self.assertRaises(errors.LimitExceeded, self.registry.lease, new_session, "")
        self.assertIn("clients_max of the quota", str(error))
        self.registry.lease(bob, "")
        self.assertEqual(self.registry.lease(new_session, self.ticket).ticket, self.ticket)
        self.mux_session.close("gone")
        self.assertNotEqual(self.registry.lease(self.session, "").ticket, self.ticket)

    def test_a_quiet_connection_stays(self) -> None:
        """Pings keep the connection alive."""
        self.open_tunnel()
        self.run_for(3 * SILENCE_S)
        self.assertTrue(self.mux_session.attached)

    def test_lower_of_tunnel_and_user_rate_applies(self) -> None:
        for quota, tunnel_rate in ((100_000, 0), (900_000, 100_000)):
            self.open_tunnel(Quota(bytes_per_s_max=quota), bytes_per_s_max=tunnel_rate)
            streams = [self.open_stream(), self.open_stream()]
            for _ in range(round(10 / STEP_S)):
                for stream, visitor, service in streams:
                    if visitor.may_write:
                        stream.write(bytes(10_000))
                    if service.may_write:
                        service.stream.write(bytes(10_000))
                self.run_for(STEP_S)

            for sinks in ([ends[1] for ends in streams], [ends[2] for ends in streams]):
                self.assertIn(sum(len(sink.got) for sink in sinks), range(900_000, 1_100_000))

    def test_datagrams_beyond_the_rate(self) -> None:
        """Datagrams over the rate limit are dropped."""
        self.open_tunnel(bytes_per_s_max=4000)
        self.assertEqual([self.tunnel.allow_datagram(INBOUND, 600) for _ in range(3)], [True, True, False])

    def test_answers_keep_no_flow(self) -> None:
        """Only datagrams from the external client keep a UDP flow alive."""
        self.open_tunnel()
        sent: list[bytes] = []
        socket = SimpleNamespace(start=tuple, send=lambda packets, place: sent.extend(packets))
        self.patch(udp, "bound_socket", str)
        self.patch(udp, "DatagramSocket", lambda *_: socket)
        wheel = TimerWheel(self.clock)
        wheel.start()
        ingress = udp.UdpIngress(self.tunnel.endpoint, 1, None, wheel, lambda: Tunnels(flow_idle_s=5))
        ingress.listen()

        for visitor_sends, answer in ((True, b"a"), (True, b"b"), (False, b"c"), (False, b"d")):
            if visitor_sends:
                ingress._receive([(b"?", ("192.0.2.1", 5))])
            ingress.send_datagram(self.tunnel, 1, answer)
            self.run_for(4)
        self.assertEqual(sent, [b"a", b"b", b"c"])

    def test_daily_quota_resets(self) -> None:
        self.open_tunnel(Quota(bytes_per_day_max=10))
        stream, visitor, _ = self.open_stream()
        stream.write(bytes(11))
        self.assertIn("bytes_per_day_max", visitor.events[0])
        self.assertRaises(errors.Full, self.tunnel.open, RecordingSink())
        self.registry.sweep(2 * DAY_S)
        self.open_stream()

    def test_token_without_permission_closes_tunnel(self) -> None:
        self.open_tunnel()
        self.session.identity = attrs.evolve(self.session.identity, permissions=Permissions(Permit(expose=("other",))))
        self.run_for(STEP_S)
        self.assertEqual(self.registry.endpoints, {})
        self.assertIn(b"no permission `expose` for demo", self.pushed[0])
