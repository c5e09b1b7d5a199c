"""Tests for QUIC messages sent outside the session's stream, and for resumption with early data."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.quic import transport as quic_transport
from relay.protocols.quic.transport import BUFFERED_MESSAGES_MAX
from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.quic import AWAY, NODE, Client, QuicHarness
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.message import Message
from relay.wire.quic_connection import WINDOW_BYTES
from relay.wire.quic_link import DATAGRAMS_WAITING_MAX, first_frame_bytes


def unreliable(body: bytes = b"x", **more: Any) -> Message:
    return Message(kinds.PUBLISH, "room", body, flags=kinds.UNRELIABLE, **more)


def independent(body: bytes = b"x") -> Message:
    return Message(kinds.PUBLISH, "room", body, flags=kinds.INDEPENDENT)


class OutOfBandTests(SynchronousTestCase):
    def open_session(self, **settings: Any) -> tuple[QuicHarness, Client]:
        world = QuicHarness(**settings)
        client = Client(world).connect()
        client.send(publication("first"))
        return world, client

    def test_out_of_band_messages_reach_server(self):
        """The third message is too large for a datagram."""
        world, client = self.open_session()
        for message in (unreliable(b"1"), independent(b"2"), unreliable(b"3" * 5000)):
            client.link.send_apart(encode_stream(message), None)
            world.settle()
        self.assertEqual([message.body[:1] for message in world.heard[1:]], [b"1", b"2", b"3"])
        # The fake gate echoes on the session's stream.
        self.assertEqual(len(client.frames), 4)

    def test_out_of_band_messages_reach_client(self):
        """The fourth message is too large for a stream of its own, so it uses the session's stream."""
        world, client = self.open_session()
        peer = world.peers[0]
        for message in (unreliable(b"1"), independent(b"2"), unreliable(b"3" * 5000), independent(b"4" * 100_000)):
            peer.loose(encode_stream(message), None)
            world.settle()
        self.assertEqual([message.body[:1] for message in client.messages], [b"1", b"2", b"3"])
        self.assertEqual([message.body[:1] for message in client.frames[1:]], [b"4"])

    def test_streams_are_bounded(self):
        """Messages beyond the client's stream limit use the session's stream."""
        world, client = self.open_session()
        peer = world.peers[0]
        for number in range(20):
            peer.loose(encode_stream(independent(b"%d" % number)), None)
        world.settle()
        self.assertEqual((len(client.messages), len(client.frames)), (16, 1 + 4))

        for _ in range(50):
            peer.loose(encode_stream(independent()), None)
            world.settle()
        self.assertEqual(len(client.messages), 16 + 50)

    def test_reset_stream_leaves_no_partial_frame(self):
        world, client = self.open_session()
        link = world.gate.last.peer._io.link
        stream = client.connection.get_next_available_stream_id(is_unidirectional=True)
        client.connection.send_stream_data(stream, b"x" * 1000)
        world.settle()
        self.assertEqual(list(link._partial_frames), [stream])
        client.connection.reset_stream(stream, 0)
        world.settle()
        self.assertEqual(link._partial_frames, {})

    def test_only_stream_messages_are_retransmitted(self):
        world, client = self.open_session()
        peer = world.peers[0]
        world.pass_on = lambda datagram, to_port: datagram if to_port else None
        for message in (unreliable(b"1"), independent(b"2")):
            peer.loose(encode_stream(message), None)
            world.exchange()

        world.pass_on = lambda datagram, to_port: datagram
        world.settle(2)
        self.assertEqual([message.body for message in client.messages], [b"2"])

    def test_older_message_with_same_key_is_dropped(self):
        world, client = self.open_session()
        peer = world.peers[0]
        late: list[bytes] = []
        world.pass_on = lambda datagram, to_port: datagram if to_port else late.append(datagram)
        for key, body in (("a", b"1"), ("b", b"2"), (None, b"3")):
            peer.loose(encode_stream(unreliable(body)), key)
            world.exchange()

        world.pass_on = lambda datagram, to_port: datagram
        peer.loose(encode_stream(unreliable(b"4")), "a")
        world.settle()

        for datagram in late:
            client.connection.receive_datagram(datagram, NODE, world.now())
        client.link.take()
        self.assertEqual([message.body for message in client.messages], [b"4", b"2", b"3"])

    def test_waiting_is_bounded(self):
        """The oldest waiting datagrams are dropped first."""
        world, client = self.open_session(queue_bytes_max=100_000)
        peer = world.peers[0]
        for number in range(DATAGRAMS_WAITING_MAX + 50):
            peer.loose(encode_stream(unreliable(b"%d" % number)), None)
        link = world.gate.last.peer._io.link
        self.assertEqual((link.dropped, len(link.connection.waiting_datagrams)), (50, DATAGRAMS_WAITING_MAX))
        world.settle()
        self.assertEqual(client.messages[0].body, b"50")

        world.clients.clear()
        for _ in range(4):
            peer.send(encode_stream(publication("big", b"x" * 50_000)))
            world.clock.advance(0)
        peer.loose(encode_stream(independent()), None)
        self.assertEqual(world.port.dropped, 1)

    def test_client_without_datagrams_uses_session_stream(self):
        world = QuicHarness()
        Client(world, datagrams=None).connect().send(publication())
        self.assertEqual([(peer.loose, peer.apart) for peer in world.peers], [(None, 0)])

    def test_counted_frames_are_refused(self):
        """Frames that count for session resumption must use the session's stream."""
        for payload in (encode_stream(publication())[4:], b"junk"):
            world, client = self.open_session()
            stream = client.connection.get_next_available_stream_id(is_unidirectional=True)
            client.connection.send_stream_data(stream, payload, end_stream=True)
            world.settle()
            self.assertIsNotNone(client.over)
            self.assertEqual((len(world.heard), world.port.transports), (1, set()))

    def test_messages_wait_for_paused_client(self):
        world, client = self.open_session()
        transport = world.gate.last.peer._io
        transport.pauseProducing()
        for _ in range(BUFFERED_MESSAGES_MAX + 10):
            client.link.send_apart(encode_stream(unreliable()), None)
            world.exchange()
        world.settle()
        self.assertEqual((len(world.heard), world.port.dropped), (1, 10))

        transport.resumeProducing()
        world.settle()
        self.assertEqual(len(world.heard), 1 + BUFFERED_MESSAGES_MAX)

    def test_messages_before_hello_do_not_count(self):
        world = QuicHarness()
        client = Client(world).connect()
        client.link.send_apart(encode_stream(unreliable()), None)
        world.settle()
        self.assertEqual(world.heard, [])

    def test_a_gap_is_bounded(self):
        """The flow control window must not grow with the amount of data received."""
        world = QuicHarness(on_receive=lambda connection, message: None)
        client = Client(world).connect()
        client.send(publication("first"))
        for _ in range(8):
            client.send(publication("a", b"x" * 900_000))
        stream = world.gate.last.peer._io.link.connection._streams[0]
        ahead = stream.max_stream_data_local - stream.receiver.starting_offset()
        self.assertEqual(len(world.heard), 9)
        self.assertLessEqual(ahead, WINDOW_BYTES)


class FullBufferTests(SynchronousTestCase):
    """Reading is paused, and the client has filled the buffer, which holds eight messages. It may open four streams."""

    def setUp(self):
        self.patch(quic_transport, "BUFFERED_MESSAGES_MAX", 8)
        self.world = QuicHarness(streams_max=4)
        self.client = Client(self.world).connect()
        self.client.send(publication("first"))
        self.transport = self.world.gate.last.peer._io
        self.fill_buffer()

    def fill_buffer(self):
        self.transport.pauseProducing()
        self.send([unreliable()] * 8)

    def send(self, messages):
        for message in messages:
            self.client.link.send_apart(encode_stream(message), None)
            self.world.settle()

    def resume(self):
        """Resume reading, and return the bodies of the independent messages that this delivers."""
        start = len(self.world.heard)
        self.transport.resumeProducing()
        self.world.settle()
        return [message.body for message in self.world.heard[start:] if message.flags & kinds.INDEPENDENT]

    def test_independent_messages_arrive_once_after_each_pause(self):
        bodies = [b"%d" % number for number in range(20)]
        for _ in range(3):
            self.send(map(independent, bodies))
            self.assertCountEqual(self.resume(), bodies)
            self.fill_buffer()

    def test_client_gets_new_streams_only_after_the_pause(self):
        self.send([independent()] * 4)
        self.assertFalse(self.client.connection.may_open())
        self.resume()
        self.assertTrue(self.client.connection.may_open())

    def test_client_gets_no_streams_if_reading_pauses_again_with_a_full_buffer(self):
        self.send([independent()] * 4)
        self.transport.protocol.connection.on_receive = lambda connection, message: self.transport.pauseProducing()
        self.resume()
        self.assertFalse(self.client.connection.may_open())

    def test_client_that_ignores_the_stream_limit_is_disconnected(self):
        self.send([independent()] * 4)
        self.client.connection._remote_max_streams_uni += 1
        self.send([independent()])
        self.assertIn("quic.streams_max", self.client.over[0])
        self.assertEqual(self.world.port.transports, set())


class ResumptionTests(SynchronousTestCase):
    def client_with_ticket(self, world: QuicHarness) -> Client:
        client = Client(world).connect()
        client.send(publication("first"))
        self.assertEqual(len(client.tickets), 1)
        return client

    def prepare_early_data(self, world: QuicHarness, ticket: Any, address: Any = AWAY) -> tuple[Client, list[bytes]]:
        """Return a resuming client and its undelivered first flight: two frames and an unreliable message."""
        client = Client(world, address, ticket)
        client.start()
        client.link.write(kinds.PREFACE + encode_stream(publication("hello")) + encode_stream(publication("more")))
        client.link.send_apart(encode_stream(unreliable(b"apart")), None)
        return client, [datagram for datagram, _ in client.connection.datagrams_to_send(world.now())]

    def test_only_hello_is_handled_as_early_data(self):
        world = QuicHarness()
        ticket = self.client_with_ticket(world).tickets[0]
        client, flight = self.prepare_early_data(world, ticket)
        world.deliver(*((datagram, AWAY) for datagram in flight))
        self.assertEqual([message.name for message in world.heard], ["first", "hello"])
        self.assertEqual(world.port.handshake_count, 1)

        world.settle()
        self.assertEqual([message.name for message in world.heard], ["first", "hello", "more"])
        self.assertEqual([message.name for message in client.frames], ["hello", "more"])
        self.assertEqual((client.resumed, client.early), (True, True))
        self.assertEqual((world.port.resumed, world.port.early), (1, 1))

    def test_replayed_early_data_is_ignored(self):
        world = QuicHarness()
        ticket = self.client_with_ticket(world).tickets[0]
        client, flight = self.prepare_early_data(world, ticket)
        world.deliver(*((datagram, AWAY) for datagram in flight))
        world.settle()
        client.link.close()
        world.settle()

        received_before = len(world.heard)
        for address in (AWAY, ("203.0.113.5", 999)):
            world.deliver(*((datagram, address) for datagram in flight))
            world.settle(12)
            self.assertEqual(len(world.heard), received_before)
            self.assertEqual((world.port.handshake_count, len(world.port.transports)), (0, 1))
        self.assertEqual(world.port.tickets.refused, 2)

    def test_reused_ticket_gets_full_handshake(self):
        world = QuicHarness()
        ticket = self.client_with_ticket(world).tickets[0]
        for early in (True, False):
            client, flight = self.prepare_early_data(world, ticket)
            world.deliver(*((datagram, AWAY) for datagram in flight))
            world.settle(2)
            self.assertEqual((client.complete, client.early), (True, early))
            self.assertEqual([message.name for message in client.frames][:2], ["hello", "more"])
            world.clients.remove(client)

    def test_zero_tickets_max_disables_resumption(self):
        world = QuicHarness(tickets_max=0)
        client = Client(world).connect()
        client.send(publication())
        self.assertEqual(client.tickets, [])

    def test_oldest_ticket_is_evicted(self):
        world = QuicHarness(tickets_max=2)
        clients = [self.client_with_ticket(world) for _ in range(3)]
        self.assertEqual(len(world.port.tickets), 2)
        self.assertIsNone(world.port.tickets.pop(clients[0].tickets[0].ticket))
        self.assertIsNotNone(world.port.tickets.pop(clients[2].tickets[0].ticket))

    def test_end_of_hello_is_found_in_both_encodings(self):
        frame = kinds.PREFACE + encode_stream(publication())
        self.assertEqual(first_frame_bytes(frame + b"more"), len(frame))
        self.assertEqual([first_frame_bytes(frame[:size]) for size in (0, 1, 7)], [0, 0, 0])
        self.assertEqual((first_frame_bytes(b'{"a":1}\nmore'), first_frame_bytes(b'{"a"')), (8, 0))
