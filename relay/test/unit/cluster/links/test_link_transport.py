"""Tests for ``relay.cluster.links.transport``: dialling, accepting and rejecting bad peers."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from typing import Any

import msgspec
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.error import ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.cluster.links.frames import BULK, URGENT
from relay.cluster.links.handshake import (
    HELLO_BYTES_MAX,
    REFUSED_CLUSTER,
    REFUSED_INCARNATION,
    REFUSED_SECRET,
    Hello,
    LinkRefused,
    Refusal,
    refusal_frame,
)
from relay.cluster.links.link import LENGTH, Deframer, IncomingLink
from relay.cluster.links.link_log import LinkLog
from relay.cluster.links.transport import HANDSHAKES_PER_SOURCE_MAX, STABLE_S, AcceptFactory, LinkOptions, TcpTransport
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.test.support.fixtures.links import (
    Receiver,
    accept_any_hello,
    capture_log_lines,
    framed,
    handshake_side,
    hello_factory,
)
from relay.wire.secure import AES_256_GCM, KEY_BYTES, ChannelKeys, ephemeral_public
from relay.wire.secure_records import StreamOpener, StreamSealer


class RecordingLinkLog(LinkLog):
    """Records every reason, including those that the log suppresses."""

    def __init__(self, clock: Any, repeat_s: float) -> None:
        super().__init__(clock, repeat_s)
        self.reasons: list[str] = []

    def inbound_refused(self, host: str, error: RemoteProtocolError | str) -> None:
        self.reasons.append(str(error))
        super().inbound_refused(host, error)

    def ended(self, node: int, host: str, error: RemoteProtocolError, *, dialled: bool) -> None:
        self.reasons.append(str(error))
        super().ended(node, host, error, dialled=dialled)


class TransportTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor: Any = MemoryReactorClock()
        self.reactor.nameResolver = SimpleNamespace(resolveHostName=self.resolve)
        self.dns_records = {}
        self.receiver = Receiver()
        self.met_nodes: list[int] = []
        self.refused: list[tuple[int, int]] = []
        self.random_calls = 0
        self.keys: ChannelKeys | None = None  # the peer's keys for the latest dialled link
        self.transport = TcpTransport(
            self.reactor,
            b"s",
            hello_factory(1),
            self.check,
            lambda hello: self.met_nodes.append(hello.node),
            lambda node, error: self.refused.append((node, error.refusal)),
            lambda: 0.0,
            self.random_bytes,
            LinkOptions(links_max=2),
        )
        self.transport.link_log = RecordingLinkLog(self.reactor, 60.0)
        self.logged_reasons = self.transport.link_log.reasons
        self.transport.set_receiver(self.receiver)
        self.transport.add(2, "tcp:h2:7400")
        self.transport.start()
        self.addCleanup(self.transport.stop)
        verifyObject(INodeTransport, self.transport)
        verifyObject(IRaftReceiver, self.receiver)

    def resolve(self, receiver, name):
        """Look up a name. One without a record resolves to itself, so that a test can see what was dialled."""
        for host in self.dns_records.get(name, [name]):
            receiver.addressResolved(SimpleNamespace(host=host))
        receiver.resolutionComplete()

    def random_bytes(self, size: int) -> bytes:
        self.random_calls += 1
        return bytes([self.random_calls % 256]) * size

    def check(self, hello: Hello) -> tuple[int, str] | None:
        return (REFUSED_CLUSTER, "another cluster") if hello.cluster != "c" else None

    # --- the node that is dialled -----------------------------------------------------------------------------------

    def factory(self) -> Any:
        """Return the factory of the latest dial attempt."""
        return self.reactor.tcpClients[-1][2]

    def connect(self) -> tuple[Any, StringTransport]:
        """Let the latest dial attempt succeed, and complete the handshake."""
        protocol = self.factory().buildProtocol(None)
        wire = StringTransport()
        wire.abortConnection = lambda: None  # type: ignore[method-assign]  # the test tells when it is lost
        protocol.makeConnection(wire)
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        deframer = Deframer(HELLO_BYTES_MAX)
        for _ in range(2):
            data = wire.value()
            wire.clear()
            for frame in deframer.add(data):
                protocol.dataReceived(framed(acceptor.receive(frame) or b"?"))
        wire.clear()
        self.keys = acceptor.take_keys()
        return protocol, wire

    def fail_dial(self) -> None:
        """Let the latest dial attempt fail."""
        self.factory().clientConnectionFailed(None, Failure(ConnectionRefusedError()))

    def refuse_secret(self) -> None:
        """Let the latest dial attempt reach a node that does not accept the secret."""
        link = self.factory().buildProtocol(None)
        link.makeConnection(StringTransport())
        link.dataReceived(framed(refusal_frame(LinkRefused(REFUSED_SECRET, "different secrets"))))
        link.connectionLost(Failure(ConnectionDone()))

    def test_refused_secret_is_followed_by_the_previous_one_once(self):
        self.transport._previous_secret_for = lambda hello: b"previous"
        self.refuse_secret()
        self.assertEqual((len(self.reactor.tcpClients), self.refused), (2, []))
        self.refuse_secret()
        self.assertEqual((len(self.reactor.tcpClients), self.refused), (2, [(2, REFUSED_SECRET)]))

        self.reactor.advance(1)
        self.connect()  # This node knows only the current secret.
        self.assertEqual(self.receiver.told, [("linked", 2)])

    def test_refused_secret_is_not_retried_at_once_without_a_previous_one(self):
        self.refuse_secret()
        self.assertEqual((len(self.reactor.tcpClients), self.refused), (1, [(2, REFUSED_SECRET)]))

    def test_frames_are_sent_on_dialled_link(self):
        self.assertFalse(self.transport.send(2, URGENT, b"x"))
        _, wire = self.connect()
        self.assertEqual(self.receiver.told, [("linked", 2)])
        self.assertEqual(self.met_nodes, [2])
        self.assertTrue(self.transport.send(2, URGENT, b"x"))
        assert self.keys is not None
        opener = StreamOpener(self.keys.suite, self.keys.receiving)
        self.assertEqual(list(opener.receive(wire.value())), [framed(b"x")])
        self.assertFalse(self.transport.send(9, URGENT, b"x"))

    def test_each_link_has_random_key(self):
        keys = []
        for _ in range(3):
            hello = msgspec.msgpack.decode(self.transport.create_handshake(2).begin())
            keys.append(hello[10])
            answer = self.transport.create_handshake().receive(
                handshake_side(b"s", hello_factory(2), accept_any_hello, 1).begin()
            )
            keys.append(msgspec.msgpack.decode(answer or b"")[10])
        self.assertEqual(keys, [ephemeral_public(bytes([number]) * KEY_BYTES) for number in range(1, 7)])

    def test_lost_link_is_redialled_immediately(self):
        link, _ = self.connect()
        self.reactor.advance(STABLE_S)
        attempts = len(self.reactor.tcpClients)
        link.connectionLost(Failure(ConnectionLost()))
        self.assertEqual(len(self.reactor.tcpClients), attempts + 1)

        self.fail_dial()
        self.assertEqual(self.receiver.told[1:], [("unlinked", 2), ("unreachable", 2)])

        for _ in range(5):
            self.reactor.advance(10)
            self.fail_dial()
        self.assertEqual(len(self.receiver.told), 3)

    def test_short_lived_link_is_redialled_immediately(self):
        for _ in range(3):
            told = len(self.receiver.told)
            link, _ = self.connect()
            self.assertEqual(self.lost(link), 0)
            self.fail_dial()
            self.assertEqual(self.receiver.told[told:], [("linked", 2), ("unlinked", 2), ("unreachable", 2)])
            self.next_attempt()

    def test_reconnected_link_is_not_an_outage(self):
        link, _ = self.connect()
        self.reactor.advance(STABLE_S)
        link.connectionLost(Failure(ConnectionLost()))
        self.connect()
        self.assertEqual(self.receiver.told[1:], [("unlinked", 2), ("linked", 2)])

    def lost(self, link: Any) -> float:
        """Drop ``link``, and return the seconds until the next dial attempt."""
        attempts = len(self.reactor.tcpClients)
        link.connectionLost(Failure(ConnectionLost()))
        return 0.0 if len(self.reactor.tcpClients) > attempts else self.next_attempt()

    def next_attempt(self) -> float:
        """Advance the clock to the next dial attempt, and return the seconds that passed."""
        before = self.reactor.seconds()
        attempts = len(self.reactor.tcpClients)
        while len(self.reactor.tcpClients) == attempts:
            self.reactor.advance(0.01)
        return float(self.reactor.seconds() - before)

    def test_flapping_link_backs_off(self):
        delays_s = [round(self.lost(self.connect()[0]), 3) for _ in range(10)]
        self.assertEqual(delays_s, sorted(delays_s))
        self.assertEqual(delays_s[0], 0)
        self.assertLess(delays_s[1], 0.1)
        self.assertAlmostEqual(delays_s[-1], self.transport.options.retry_s_max, places=1)

        for _ in range(2):
            link, _ = self.connect()
            self.reactor.advance(STABLE_S)
            self.assertEqual(self.lost(link), 0)

    def test_falls_in_between(self):
        """Neither an incoming link nor a failed dial attempt resets the backoff of a flapping link."""
        self.lost(self.connect()[0])
        self.connect()[0].connectionLost(Failure(ConnectionLost()))
        attempts = len(self.reactor.tcpClients)
        self.accept_link(2)
        self.assertEqual(len(self.reactor.tcpClients), attempts)

        delays_s = []
        self.next_attempt()
        for _ in range(10):
            self.fail_dial()
            delays_s.append(round(self.next_attempt(), 3))
            self.lost(self.connect()[0])
        self.assertEqual(delays_s, sorted(delays_s))
        self.assertAlmostEqual(delays_s[-1], self.transport.options.retry_s_max, places=1)

    def test_link_ended_by_bad_input_is_redialled_later(self):
        lines = capture_log_lines(self)
        link, _ = self.connect()
        self.reactor.advance(STABLE_S)
        attempts = len(self.reactor.tcpClients)
        link.dataReceived(b"!")
        link.connectionLost(Failure(ConnectionLost()))
        self.assertEqual(len(self.reactor.tcpClients), attempts)
        self.assertLess(self.next_attempt(), 0.1)
        self.assertEqual(lines[-1].split(" at ")[0], "the link to node 2")
        self.assertIn("the acceptor sent data after the handshake", lines[-1])

    def test_dial_attempts_back_off(self):
        delays_s = []
        for _ in range(12):
            self.fail_dial()
            delays_s.append(round(self.next_attempt(), 3))
        self.assertEqual(delays_s, sorted(delays_s))
        self.assertLess(delays_s[0], 0.1)
        self.assertAlmostEqual(delays_s[-1], self.transport.options.retry_s_max, places=1)

    def test_incoming_link_triggers_immediate_dial(self):
        for _ in range(8):
            self.fail_dial()
            self.reactor.advance(3)
        self.fail_dial()
        attempts = len(self.reactor.tcpClients)
        self.accept_link(2)
        self.assertEqual(len(self.reactor.tcpClients), attempts + 1)

    def test_rejection_is_reported_and_retried(self):
        protocol = self.factory().buildProtocol(None)
        protocol.makeConnection(StringTransport())
        protocol.dataReceived(framed(msgspec.msgpack.encode(Refusal(REFUSED_INCARNATION, "emptied"))))
        protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.refused, [(2, REFUSED_INCARNATION)])

        attempts = len(self.reactor.tcpClients)
        self.reactor.advance(3)
        self.assertEqual(len(self.reactor.tcpClients), attempts + 1)

    def test_stuck_link_is_closed(self):
        _, wire = self.connect()
        link = self.transport.dialers[2].link
        assert link is not None
        cut: list[bool] = []
        wire.abortConnection = lambda: cut.append(True)
        link.pauseProducing()
        self.transport.send(2, BULK, b"x")
        for _ in range(self.transport.options.stalled_polls_max + 1):
            self.reactor.advance(1)
        self.assertEqual(cut, [True])

    def test_removed_node_is_not_dialled(self):
        self.fail_dial()
        self.transport.drop(2)
        attempts = len(self.reactor.tcpClients)
        self.reactor.advance(10)
        self.assertEqual(len(self.reactor.tcpClients), attempts)

    # --- nodes that dial this one -----------------------------------------------------------------------------------

    def accept_link(self, node: int, secret: bytes = b"s", **hello: Any) -> tuple[Any, StringTransport, StreamSealer]:
        """Accept a link from ``node``, and return the protocol, its transport and the peer's sealer."""
        protocol: Any = AcceptFactory(self.transport).buildProtocol(None)
        wire = StringTransport()
        protocol.makeConnection(wire)
        dialler = handshake_side(secret, hello_factory(node, **hello), accept_any_hello, 1)
        protocol.dataReceived(framed(dialler.begin()))
        deframer = Deframer(HELLO_BYTES_MAX)
        for _ in range(2):
            data = wire.value()
            wire.clear()
            for frame in deframer.add(data):
                with contextlib.suppress(LinkRefused):
                    answer = dialler.receive(frame)
                    if answer is not None:
                        protocol.dataReceived(framed(answer))
        keys = dialler.take_keys() or ChannelKeys(AES_256_GCM, b"", b"", b"")
        return protocol, wire, StreamSealer(keys.suite, keys.sending)

    def test_frames_reach_receiver_after_handshake(self):
        protocol, _, sealer = self.accept_link(3)
        protocol.dataReceived(sealer.seal(framed(b"one", b"two")))
        self.assertEqual(self.receiver.told, [("received", 3, b"one"), ("received", 3, b"two")])

    def test_unknown_node_is_dialled_at_its_announced_address(self):
        self.accept_link(3)
        self.assertEqual(self.reactor.tcpClients[-1][0], "h3")

    def test_node_that_restarts_elsewhere_is_dialled_there(self):
        """The link to its old host is ended, although it has not failed yet."""
        self.accept_link(2, address="tcp:h2:7400")
        link, _ = self.connect()
        self.accept_link(2, address="tcp:moved:7400", boot=2)
        self.assertFalse(self.transport.send(2, URGENT, b"x"))
        link.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.reactor.tcpClients[-1][0], "moved")

    def test_link_ends_when_the_node_restarts_under_the_same_name(self):
        self.connect()
        self.accept_link(2, address="tcp:h2:7400")
        self.assertTrue(self.transport.send(2, URGENT, b"x"))
        self.accept_link(2, address="tcp:h2:7400", boot=2)
        self.assertFalse(self.transport.send(2, URGENT, b"x"))

    def test_node_is_absent_only_after_a_failed_attempt(self):
        self.assertEqual(self.transport.absent_nodes(), set())
        self.fail_dial()
        self.assertEqual(self.transport.absent_nodes(), {2})

    def test_each_address_of_a_name_is_dialled_with_a_short_timeout(self):
        self.dns_records["relay_3"] = ["2001:db8::3", "192.0.2.3"]
        self.transport.add(3, "tcp:relay_3:7400")
        self.fail_dial()
        attempts = [(host, timeout_s) for host, _, _, timeout_s, _ in self.reactor.tcpClients[-2:]]
        self.assertEqual(attempts, [("192.0.2.3", 3), ("2001:db8::3", 3)])

    def test_name_is_looked_up_again_for_each_attempt(self):
        self.dns_records["h3"] = []
        self.transport.add(3, "tcp:h3:7400")
        self.dns_records["h3"] = ["192.0.2.3"]
        self.reactor.advance(2.0)
        self.assertEqual(self.reactor.tcpClients[-1][0], "192.0.2.3")

    def test_announced_and_configured_addresses_alternate_until_one_works(self):
        """Either may be the wrong one: the file may be out of date, or there may be a NAT in between."""
        self.accept_link(2, address="tcp:announced:7400")
        for host in ("announced", "h2"):
            self.fail_dial()
            self.reactor.advance(2.0)
            self.assertEqual(self.reactor.tcpClients[-1][0], host)

        link, _ = self.connect()
        link.connectionLost(Failure(ConnectionDone()))
        self.fail_dial()
        self.reactor.advance(2.0)
        self.assertEqual(self.reactor.tcpClients[-1][0], "h2")

    def test_bad_peers_are_rejected_and_logged(self):
        bad: list[tuple[dict[str, Any], bytes, str]] = [
            ({"cluster": "x"}, b"s", "another cluster"),
            ({"version": 7, "least": 7}, b"s", "version 7"),
            ({}, b"t", "secrets"),
            ({}, b"", "node 3 has no secret"),
        ]
        for hello, secret, reason in bad:
            protocol, wire, _ = self.accept_link(3, secret, **hello)
            self.assertTrue(wire.disconnecting, reason)
            protocol.connectionLost(Failure(ConnectionDone()))
            self.assertIn(reason, self.logged_reasons[-1])
            self.assertNotIn("\n", self.logged_reasons[-1])

        for data, reason in ((b"GET / HTTP/1.1\r\n\r\n", "bytes"), (framed(b"\xc1"), "not a relay link")):
            protocol = AcceptFactory(self.transport).buildProtocol(None)
            protocol.makeConnection(StringTransport())
            protocol.dataReceived(data)
            protocol.connectionLost(Failure(ConnectionDone()))
            self.assertIn(reason, self.logged_reasons[-1])
        self.assertEqual((self.met_nodes, self.receiver.told), ([], []))

    def test_bad_frame_ends_link(self):
        too_long = LENGTH.pack(self.transport.options.frame_bytes_max + 1)
        for data, reason in ((framed(b"bad", b"good"), "a bad frame"), (too_long, "bytes")):
            protocol, wire, sealer = self.accept_link(3)
            protocol.dataReceived(sealer.seal(data))
            self.assertTrue(wire.disconnecting)
            protocol.connectionLost(Failure(ConnectionDone()))
            self.assertIn(reason, self.logged_reasons[-1])
        self.assertEqual(self.receiver.told, [])

    def test_tampered_record_ends_link(self):
        lines = capture_log_lines(self)
        protocol, wire, sealer = self.accept_link(3)
        record = sealer.seal(framed(b"one"))
        protocol.dataReceived(record[:-1] + bytes([record[-1] ^ 1]) + sealer.seal(framed(b"two")))
        self.assertTrue(wire.disconnecting)
        protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.receiver.told, [])
        line = "the link from node 3 at 192.168.1.1 ended: secure channel: a record was modified in transit"
        self.assertEqual(lines, [line])

    # --- the log ----------------------------------------------------------------------------------------------------

    def test_repeated_rejection_is_logged_once(self):
        lines = capture_log_lines(self)
        for number in range(100):
            protocol, _, _ = self.accept_link(3, cluster=f"c{number}")
            protocol.connectionLost(Failure(ConnectionDone()))
        for number in range(100):
            refusal = msgspec.msgpack.encode(Refusal(number, f"because {number}"))
            protocol = AcceptFactory(self.transport).buildProtocol(None)
            protocol.makeConnection(StringTransport())
            protocol.dataReceived(framed(refusal))
            protocol.connectionLost(Failure(ConnectionDone()))
        self.assertLessEqual(len(lines), 6)
        self.assertEqual(self.transport.refusals, 200)

    # --- connection limits ------------------------------------------------------------------------------------------

    def test_link_limit_evicts_unfinished_handshakes(self):
        factory: Any = AcceptFactory(self.transport)
        strangers = [factory.buildProtocol(None) for _ in range(2)]
        for link in strangers:
            link.makeConnection(StringTransport())
        self.accept_link(3)
        self.accept_link(4)
        self.assertEqual([link.ended for link in strangers], [True, True])
        self.assertIsNone(factory.buildProtocol(None))
        self.assertIn("2 links", self.logged_reasons[-1])

    def accept_silent(self, host: str) -> IncomingLink:
        """Accept a connection from ``host`` that never starts the handshake."""
        kind = IPv6Address if ":" in host else IPv4Address
        protocol: Any = AcceptFactory(self.transport).buildProtocol(kind("TCP", host, 1))
        protocol.makeConnection(StringTransport())
        assert isinstance(protocol, IncomingLink)
        return protocol

    def test_source_with_most_handshakes_is_evicted(self):
        self.transport.options = LinkOptions(links_max=HANDSHAKES_PER_SOURCE_MAX + 2)
        node = self.accept_silent("10.0.0.1")
        other = self.accept_silent("10.0.0.2")
        flood = [self.accept_silent("10.9.9.9") for _ in range(1000)]
        self.assertEqual((node.ended, other.ended), (False, False))
        self.assertEqual(
            [link.ended for link in flood],
            [True] * (1000 - HANDSHAKES_PER_SOURCE_MAX) + [False] * HANDSHAKES_PER_SOURCE_MAX,
        )

        late = self.accept_silent("10.0.0.3")
        self.assertEqual([link.ended for link in (node, other, late)], [False] * 3)
        self.assertTrue(flood[-HANDSHAKES_PER_SOURCE_MAX].ended)
        self.assertEqual(len(self.transport.incoming), HANDSHAKES_PER_SOURCE_MAX + 2)

    def test_handshakes_are_limited_per_source(self):
        """An IPv6 network counts as one source. Established links do not count."""
        self.transport.options = LinkOptions()
        stays = self.accept_silent("10.0.0.1")
        for hosts in (["::ffff:10.0.0.2"], ["10.0.0.2"], [f"2001:db8::{number:x}" for number in range(100)]):
            for _ in range(100 // len(hosts)):
                for host in hosts:
                    self.accept_silent(host)
        self.assertEqual(len(self.transport.incoming), 2 * HANDSHAKES_PER_SOURCE_MAX + 1)
        self.assertFalse(stays.ended)

        for node in range(3, 20):
            self.accept_link(node)
        self.assertEqual(len([link for link in self.transport.incoming if link.node]), 17)

    def test_silent_peer_is_disconnected(self):
        factory: Any = AcceptFactory(self.transport)
        idle = factory.buildProtocol(None)
        self.accept_link(3)
        idle.makeConnection(StringTransport())

        for _ in range(6):
            self.reactor.advance(1)
        self.assertEqual([link.ended for link in (idle,)], [True])
        self.assertTrue(any(isinstance(link, IncomingLink) and not link.ended for link in self.transport.incoming))

        for _ in range(6):
            self.reactor.advance(1)
        self.assertTrue(all(link.ended for link in self.transport.incoming))
