"""Tests for the peer object (sending, pausing and graceful close), and for the fakes that replace the core."""

from __future__ import annotations

from typing import Any

from twisted.internet.error import ConnectionAborted, ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IPushProducer
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Slow, Timing
from relay.core.sessions.send_buffer import DROPPABLE
from relay.dialects.relay_v1 import JsonLines, WebSocketJson
from relay.interfaces import IAdmission, IConnection, IPeer
from relay.protocols.listener_context import PendingConnection
from relay.protocols.peer import LINGER_BYTES_MAX, Peer
from relay.protocols.websocket import WebSocketPeer
from relay.test.support.fakes import FakeConnection, FakeGate, WireTransport
from relay.test.support.fixtures.listener import CLIENT, LOCAL, ListenerHarness
from relay.wire import kinds


class PeerCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.door = ListenerHarness(
            timing=Timing(close_timeout_s=2.0), slow=Slow(queue_bytes_max=100, stalled_s_max=5.0)
        )
        self.pending = PendingConnection(self.door.listener_context, CLIENT, CLIENT.host, certificate="device-7")
        self.transport = WireTransport(CLIENT)
        self.door.transports.append(self.transport)

    def peer(self, label: str = "tcp") -> Any:
        peer = Peer(self.pending, self.transport, label, JsonLines())
        self.transport.registerProducer(peer.outbox, True)

        class DiscardingProtocol:
            def dataReceived(self, data: bytes) -> None:
                peer.discard(data)

            def connectionLost(self, reason: Failure) -> None:
                self.outcome = peer.transport_lost(reason)

        self.transport.protocol = DiscardingProtocol()
        return peer


class FakesTests(SynchronousTestCase):
    def test_fakes_provide_their_interfaces(self):
        self.assertTrue(verifyObject(IAdmission, FakeGate()))
        self.assertTrue(verifyObject(IConnection, FakeConnection(None)))


class PeerTests(PeerCase):
    def test_peers_provide_their_interface(self):
        peer = self.peer()
        self.assertTrue(verifyObject(IPeer, peer))
        self.assertTrue(verifyObject(IPushProducer, peer.outbox))
        self.assertTrue(verifyObject(IPeer, WebSocketPeer(self.pending, self.transport, "ws", WebSocketJson())))

    def test_peer_describes_its_connection(self):
        peer = self.peer("tls")
        self.assertEqual(
            (peer.transport, peer.dialect, peer.listener, peer.address, peer.certificate, peer.local),
            ("tls", "relay.json", "test", CLIENT.host, "device-7", False),
        )

    def test_loopback_and_unix_sockets_are_local(self):
        for host in ("", "127.0.0.1", "::1"):
            peer = Peer(PendingConnection(self.door.listener_context, LOCAL, host), self.transport, "unix", JsonLines())
            self.assertTrue(peer.local)

    def test_one_write_per_turn(self):
        peer = self.peer()
        for frame in (b"a", b"b", b"c"):
            peer.send(frame)
        self.assertEqual((self.transport.take(), peer.queued_bytes()), (b"", 3))
        self.door.turn()
        self.assertEqual(self.transport.take(), b"abc")

    def test_reading_resumes_after_last_pause_ends(self):
        peer = self.peer()
        peer.pause("rate")
        peer.pause("hook")
        peer.pause("rate")
        self.assertEqual(self.transport.producerState, "paused")

        peer.resume("rate")
        self.assertEqual(self.transport.producerState, "paused")
        peer.resume("hook")
        self.assertEqual(self.transport.producerState, "producing")

    def test_resume_without_pause_has_no_effect(self):
        peer = self.peer()
        peer.pause("rate")
        peer.resume("hook")
        self.assertEqual(self.transport.producerState, "paused")

    def test_slow_peer_is_closed(self):
        """The peer closes itself if the core is not watching it yet."""
        peer = self.peer()
        self.transport.producer.pauseProducing()
        peer.send(b"x" * 101)
        self.assertEqual(peer.ended, "closed: slow_consumer")

    def test_core_is_notified_of_slow_peer(self):
        door = ListenerHarness(slow=Slow(policy="drop_oldest", queue_bytes_max=100))
        peer = Peer(PendingConnection(door.listener_context, CLIENT, CLIENT.host), self.transport, "tcp", JsonLines())
        notifications: list[str] = []
        peer.watch(lambda: notifications.append("overflowed"), lambda count: b"<%d left out>" % count)

        peer.outbox.pauseProducing()
        for _ in range(3):
            peer.send(b"x" * 60, None, DROPPABLE)
        peer.outbox.resumeProducing()
        self.assertEqual((self.transport.take(), notifications), (b"<2 left out>" + b"x" * 60, []))

        peer.outbox.pauseProducing()
        peer.send(b"y" * 101)
        peer.send(b"y" * 101)
        self.assertEqual((notifications, peer.ended), (["overflowed"], ""))

    def test_stalled_peer_is_closed(self):
        peer = self.peer()
        self.transport.producer.pauseProducing()
        peer.send(b"x")
        for now in (100.0, 104.9):
            self.door.flusher.sweep(now)
        self.assertEqual(peer.ended, "")
        self.door.flusher.sweep(105.1)
        self.assertEqual(peer.ended, "closed: slow_consumer")


class ClosingTests(PeerCase):
    def test_output_is_flushed_before_close(self):
        peer = self.peer()
        peer.send(b"goodbye")
        peer.close(kinds.KICKED)
        peer.send(b"late")
        self.door.turn()
        self.assertEqual((self.transport.take(), self.transport.ended), (b"goodbye", "half"))
        self.assertIsNone(self.transport.producer)

    def test_buffered_frames_are_flushed_before_close(self):
        peer = self.peer()
        self.transport.producer.pauseProducing()
        peer.send(b"goodbye")
        peer.close(kinds.KICKED)
        self.assertEqual(self.transport.take(), b"goodbye")

    def test_peer_that_closes_in_time_is_not_aborted(self):
        peer = self.peer()
        peer.close(kinds.KICKED)
        self.transport.lose()
        self.door.pass_time(5)
        self.assertEqual(self.transport.ended, "half")
        self.assertEqual(self.transport.protocol.outcome, ("closed: kicked", False))

    def test_peer_that_stays_is_aborted_after_timeout(self):
        peer = self.peer()
        peer.close(kinds.KICKED)
        self.door.pass_time(1.5)
        self.assertFalse(self.transport.gone)
        self.door.pass_time(1.0)
        self.assertEqual((self.transport.ended, self.transport.gone), ("aborted", True))

    def test_input_after_close_is_discarded(self):
        """Unread input would cause a TCP reset, which could overtake the goodbye frame."""
        peer = self.peer()
        peer.close(kinds.KICKED)
        self.transport.feed(b"x" * LINGER_BYTES_MAX)
        self.assertEqual(self.transport.ended, "half")
        self.transport.feed(b"x")
        self.assertEqual(self.transport.ended, "aborted")

    def test_paused_peer_is_read_again(self):
        """Otherwise the end of the connection would go unnoticed."""
        peer = self.peer()
        peer.pause("rate")
        peer.close(kinds.RATE)
        self.assertEqual(self.transport.producerState, "producing")
        peer.pause("hook")
        self.assertEqual(self.transport.producerState, "producing")

    def test_tls_closes_without_half_close(self):
        peer = self.peer("wss")
        peer.close(kinds.KICKED)
        self.assertEqual((self.transport.ended, self.transport.producer), ("lost", None))

    def test_transport_without_half_close_is_fully_closed(self):
        self.transport.loseWriteConnection = None  # type: ignore[assignment,method-assign]
        peer = self.peer()
        peer.close(kinds.KICKED)
        self.assertEqual(self.transport.ended, "lost")

    def test_first_close_reason_wins(self):
        peer = self.peer()
        peer.close(kinds.KICKED)
        peer.close(kinds.IDLE)
        self.assertEqual(peer.ended, "closed: kicked")

    def test_calls_after_connection_loss_do_nothing(self):
        peer = self.peer()
        peer.pause("rate")
        self.transport.lose()
        for call in (
            lambda: peer.send(b"x"),
            lambda: peer.close(kinds.KICKED),
            lambda: peer.resume("rate"),
            lambda: peer.pause("rate"),
            lambda: peer.watch(self.fail, self.fail),
        ):
            call()
        self.door.pass_time(5)
        self.assertEqual((self.transport.take(), self.transport.ended), (b"", ""))

    def test_unsent_is_known_afterwards(self):
        peer = self.peer()
        self.transport.producer.pauseProducing()
        peer.send(b"one")
        peer.send(b"two")
        self.assertEqual(peer.unsent(), 0)
        self.transport.lose(ConnectionLost())
        self.assertEqual(peer.unsent(), 2)

    def test_core_learns_whether_close_was_clean(self):
        for error, clean in ((ConnectionDone(), True), (ConnectionLost(), False), (ConnectionAborted(), False)):
            text, was_clean = Peer(self.pending, self.transport, "tcp", JsonLines()).transport_lost(Failure(error))
            self.assertEqual(was_clean, clean)
            self.assertIn("onnection", text)
