"""Tests for a UDP listener without sockets: when it allocates state, what it sends, and address changes."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits, Timing
from relay.config.udp import Udp
from relay.nat.ice import stun
from relay.protocols.udp.transport import BUFFERED_BYTES_MAX, BUFFERED_FRAMES_MAX
from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.udp import AWAY, HOME, Client, UdpHarness
from relay.wire import kinds
from relay.wire import udp_packets as packets
from relay.wire.binary import encode_frame, encode_stream
from relay.wire.message import Message
from relay.wire.secure import ClientHandshake
from relay.wire.secure_records import OVERHEAD_BYTES
from relay.wire.udp_link import CHALLENGE, CONTENT, CONTENT_BYTES, RELIABLE


class StunTests(SynchronousTestCase):
    def responses(self, **networks):
        return UdpHarness(**networks).deliver(stun.HEADER.pack(1, 0, stun.COOKIE, bytes(12)))

    def test_allowed_address_is_answered(self):
        self.assertEqual(len(self.responses(allow=(HOME[0],))), 1)

    def test_denied_address_is_ignored(self):
        self.assertEqual(self.responses(deny=(HOME[0],)), [])

    def test_address_that_is_not_allowed_is_ignored(self):
        self.assertEqual(self.responses(allow=("2001:db8::/32",)), [])


class HandshakeTests(SynchronousTestCase):
    def test_hello_without_cookie_gets_stateless_retry(self):
        harness = UdpHarness()
        hello = packets.encode_hello(packets.Hello(b"nonce 01"), packets.HELLO_BYTES_MIN)
        (retry,) = harness.deliver(hello)
        self.assertLess(3 * len(retry), len(hello))
        self.assertEqual((harness.port.connections, harness.peers), ({}, []))

        _, cookie = packets.decode_retry(retry)
        with_cookie = packets.encode_hello(packets.Hello(b"nonce 01", cookie))
        for address, nonce in ((AWAY, b"nonce 01"), (HOME, b"nonce 02")):
            other = packets.encode_hello(packets.Hello(nonce, cookie))
            self.assertEqual(harness.deliver(other, address)[0][0], packets.RETRY)
        self.assertEqual(harness.deliver(with_cookie)[0][0], packets.ACCEPT)
        self.assertEqual(len(harness.port.connections), 1)

    def test_spoofed_datagrams_create_no_connection(self):
        harness = UdpHarness()
        rng = random.Random(3)
        bytes_in = bytes_out = 0
        for number in range(3000):
            address = (f"203.0.113.{number % 250}", 1000 + number)
            datagram = rng.choice(
                (
                    packets.encode_hello(packets.Hello(rng.randbytes(8), rng.randbytes(24)), 256),
                    bytes((packets.PACKET,)) + rng.randbytes(60),
                    bytes((packets.FINISH,)) + rng.randbytes(60),
                    rng.randbytes(rng.randrange(300)),
                    b"",
                )
            )
            bytes_in += len(datagram)
            bytes_out += sum(map(len, harness.deliver(datagram, address)))

        self.assertEqual((harness.port.connections, harness.peers, len(harness.port._acceptor)), ({}, [], 0))
        self.assertLess(bytes_out, bytes_in)

    def test_repeated_hello_gets_same_reply(self):
        harness = UdpHarness()
        hello = harness.hello()
        self.assertEqual(harness.deliver(hello), harness.deliver(hello))
        self.assertEqual(len(harness.port.connections), 1)

        old = harness.hello(b"nonce 02")
        harness.clock.advance(packets.COOKIE_S + 1)
        self.assertEqual(harness.deliver(old)[0][0], packets.RETRY)

    def test_rejected_client_leaves_no_state(self):
        harness = UdpHarness(limits=Limits(connections_per_address_max=1))
        Client(harness)
        self.assertEqual(harness.deliver(harness.hello(b"nonce 02")), [])
        self.assertEqual((len(harness.port.connections), harness.door.listener_context.refused), (1, 1))

    def test_who_is_not_admitted_costs_no_signature(self):
        """The random generator's state is unchanged, which shows that no handshake began."""
        harness = UdpHarness(secure=True, limits=Limits(connections_per_address_max=1))
        Client(harness)
        hello = harness.hello(b"nonce 02", secure=ClientHandshake(bytes(range(2, 34)), lambda _: True).hello)
        before = harness.port._random_bytes.__self__.getstate()  # type: ignore[attr-defined]
        self.assertEqual(harness.deliver(hello), [])
        self.assertEqual(harness.port._random_bytes.__self__.getstate(), before)  # type: ignore[attr-defined]

    def test_peer_exists_only_after_secure_handshake(self):
        harness = UdpHarness(secure=True)
        client = Client(harness, private=bytes(range(1, 33)))
        client.send(publication())
        self.assertEqual(client.frames, [publication()])
        self.assertEqual((harness.peers[0].key != "", harness.peers[0].transport), (True, "udp"))
        self.assertEqual(len(harness.peers), 1)

        client.receive(harness.deliver(client.finish))  # its answer was lost
        client.send(publication())
        self.assertEqual(len(client.frames), 2)

    def test_plain_connections_need_opt_in(self):
        for plain in (False, True):
            harness = UdpHarness(secure=True, plain=plain)
            self.assertEqual(len(harness.deliver(harness.hello())), int(plain))

    def test_handshakes_are_bounded(self):
        harness = UdpHarness(Udp(opening_max=2), secure=True, timing=Timing(handshake_timeout_s=1.0))
        for number in range(3):
            hello = ClientHandshake(bytes(range(2, 34)), lambda _: True).hello
            answers = harness.deliver(harness.hello(b"nonce 0%d" % number, secure=hello))
            self.assertEqual(len(answers), int(number < 2))
        self.assertEqual((len(harness.port.connections), harness.door.listener_context.open, harness.peers), (2, 2, []))

        harness.door.pass_time(1.1)
        self.assertEqual(
            (harness.port.connections, harness.door.listener_context.open, harness.port._acceptor.in_handshake),
            ({}, 0, 0),
        )


class MessagingTests(SynchronousTestCase):
    def test_frames_are_received_in_order_and_answered(self):
        for secure in (False, True):
            harness = UdpHarness(secure=secure)
            client = Client(harness)
            messages = [publication(f"n{number}") for number in range(50)]
            client.send(*messages)
            client.flush()
            self.assertEqual([frame.name for frame in client.frames], [message.name for message in messages])

    def test_lost_reply_is_retransmitted(self):
        harness = UdpHarness()
        client = Client(harness)
        client.link.send(encode_frame(publication()))
        for datagram in client.datagrams():
            harness.deliver(datagram)  # the answer is lost
        harness.clock.advance(0.3)
        client.receive(harness.wire.take())
        self.assertEqual(client.frames, [publication()])

    def test_unacknowledging_client_is_lost(self):
        """The close is not clean, so the session can be resumed."""
        harness = UdpHarness(Udp(give_up_s=2.0))
        client = Client(harness)
        client.send(publication())
        harness.peers[0].send(encode_stream(publication()))
        harness.door.pass_time(4)
        self.assertEqual(harness.door.gate.connections[0].ends[0][1], False)
        self.assertEqual(harness.port.connections, {})
        self.assertEqual(harness.door.listener_context.open, 0)

    def test_unreliable_frames_are_sent_once(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication())
        peer = harness.peers[0]
        for key, body in ((None, b"a"), ("k", b"b"), (None, b"x" * 2000)):
            peer.loose(encode_stream(Message(kinds.EVENT, "c", body, flags=kinds.UNRELIABLE)), key)
        client.receive(harness.deliver(b"?"))
        self.assertEqual([frame.body for frame in client.frames[1:]], [b"a", b"b"])
        self.assertEqual(harness.port.dropped, 1)

    def test_counted_frames_may_not_be_sent_loosely(self):
        """Losing such a frame would make the two sides' frame counts differ."""
        harness = UdpHarness()
        client = Client(harness)
        client.link.send_once(encode_frame(publication("counted")))
        client.link.send_once(encode_frame(Message(kinds.PUBLISH, "loose", flags=kinds.UNRELIABLE)))
        client.flush()
        self.assertEqual(harness.names, ["loose"])

    def test_oversized_frame_is_reported(self):
        """A reply becomes an error, and an event is reported as skipped."""
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication())
        client.frames.clear()

        peer = harness.peers[0]
        peer.send(encode_stream(Message(kinds.REPLY, body=b"x" * 2000, seq=7)))
        peer.send(encode_stream(Message(kinds.EVENT, "c", b"x" * 2000)))
        harness.clock.advance(0)
        client.receive(harness.wire.take())

        error, gap = client.frames
        self.assertEqual((error.kind, error.seq, error.get(kinds.ERROR_CODE)), (kinds.ERROR, 7, 11))
        self.assertEqual((gap.kind, gap.get(kinds.SKIPPED)), (kinds.PONG, 1))

    def test_full_window_pauses_outbox(self):
        harness = UdpHarness(Udp(queue_bytes_max=2000, window_max=8))
        client = Client(harness)
        client.send(publication())
        peer = harness.peers[0]
        for _ in range(40):
            peer.send(encode_stream(publication("c", b"x" * 200)))
        harness.clock.advance(0)
        self.assertTrue(peer.outbox.paused)

        for _ in range(30):
            client.receive(harness.wire.take())
            client.flush()
            harness.clock.advance(0.03)
        self.assertFalse(peer.outbox.paused)
        self.assertEqual(len(client.frames), 41)

    def test_paused_client_loses_no_frames(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication("first"))

        harness.peers[0].pause("test")
        count = 2 * BUFFERED_FRAMES_MAX
        for number in range(count):
            client.link.send(encode_frame(publication(f"n{number}")))
        for _ in range(60):
            client.flush()
            harness.clock.advance(0.1)
            client.link.timer(harness.clock.seconds())
        self.assertEqual(len(harness.names), 1)
        self.assertLessEqual(len(next(iter(harness.port.connections.values()))._paused or ()), BUFFERED_FRAMES_MAX)

        harness.peers[0].resume("test")
        for _ in range(200):
            client.flush()
            harness.clock.advance(0.1)
            client.link.timer(harness.clock.seconds())
        self.assertEqual(harness.names, ["first", *(f"n{number}" for number in range(count))])

    def test_paused_clients_acks_are_processed(self):
        harness = UdpHarness(Udp(give_up_s=2.0))
        client = Client(harness)
        client.send(publication("first"))
        peer = harness.peers[0]
        peer.pause("test")
        transport = next(iter(harness.port.connections.values()))

        for number in range(2 * BUFFERED_FRAMES_MAX):
            client.link.send(encode_frame(publication(f"n{number}")))
        for number in range(80):
            client.flush()
            client.link.timer(harness.clock.seconds())
            if transport.is_receive_buffer_full:
                peer.send(encode_stream(publication(f"out{number}")))
            harness.clock.advance(0.1)
            client.receive(harness.wire.take())

        self.assertTrue(transport.is_receive_buffer_full)
        self.assertEqual(harness.port.connections, {client.connection: transport})
        self.assertGreater(len(client.frames), 30)

    def test_bytes_of_a_paused_client(self):
        """The buffer has a byte limit as well as a frame limit."""
        harness = UdpHarness(Udp(mtu_bytes=60_000))
        client = Client(harness)
        client.send(publication("first"))
        harness.peers[0].pause("test")
        client.link.content_bytes_max = 60_000
        for _ in range(20):
            client.link.send(encode_frame(publication("n", b"x" * 50_000)))
        client.flush()
        transport = next(iter(harness.port.connections.values()))
        self.assertTrue(transport.is_receive_buffer_full)
        self.assertLess(transport._paused_bytes, BUFFERED_BYTES_MAX + 60_000)

    @given(st.lists(st.binary(max_size=80), max_size=20))
    @settings(max_examples=50)
    def test_garbage_does_not_end_secure_connection(self, datagrams: list[bytes]):
        harness = UdpHarness(secure=True)
        client = Client(harness)
        for datagram in datagrams:
            harness.deliver(datagram)
            harness.deliver(client.head + datagram)
            harness.deliver(client.head + datagram, AWAY)
        client.send(publication())
        self.assertEqual(client.frames, [publication()])


class CloseTests(SynchronousTestCase):
    def test_client_close_ends_connection_immediately(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication())
        harness.deliver(client.head + client.link.end())
        self.assertEqual((harness.port.connections, harness.door.gate.connections[0].ends[0][1]), ({}, True))

    def test_server_close_waits_for_acknowledgements(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication())

        harness.peers[0].send(encode_stream(publication("last")))
        harness.peers[0].close(kinds.NORMAL)
        harness.clock.advance(0)
        client.receive(harness.wire.take())
        self.assertEqual(client.frames[-1].name, "last")
        self.assertEqual(len(harness.port.connections), 1)

        harness.clock.advance(0.05)
        client.flush()
        harness.clock.advance(0)
        client.receive(harness.wire.take())
        self.assertEqual((harness.port.connections, client.link.ended), ({}, True))

        (gone,) = harness.deliver(client.head + bytes(CONTENT_BYTES))
        self.assertEqual(gone, bytes((packets.GONE,)) + client.connection)

    def test_stopped_listener_keeps_existing_connections(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication())
        hello = harness.hello(b"nonce 02")
        harness.port.stopListening()
        self.assertEqual(harness.deliver(hello), [])
        client.send(publication())
        self.assertEqual((len(client.frames), harness.wire.open), (2, True))

        harness.deliver(client.head + client.link.end())
        self.assertFalse(harness.wire.open)

    def test_content_kinds_match_documentation(self):
        self.assertEqual((RELIABLE, CHALLENGE, CONTENT.size), (1, 4, 21))
        self.assertEqual(packets.SEAL_BYTES, OVERHEAD_BYTES)
