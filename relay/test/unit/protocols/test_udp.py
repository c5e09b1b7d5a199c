"""Tests for a UDP listener without sockets: when it allocates state, what it sends, and address changes."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits, Timing
from relay.config.udp import Udp
from relay.protocols.udp.transport import BUFFERED_BYTES_MAX, BUFFERED_FRAMES_MAX
from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.udp import AWAY, HOME, Client, Post
from relay.wire import kinds
from relay.wire import udp_packets as packets
from relay.wire.binary import encode_frame, encode_stream
from relay.wire.message import Message
from relay.wire.secure import ClientHandshake
from relay.wire.secure_records import OVERHEAD_BYTES
from relay.wire.udp_link import CHALLENGE, CONTENT, CONTENT_BYTES, RELIABLE


class Opening(SynchronousTestCase):
    """Before there is a connection."""

    def test_hello_without_cookie_gets_stateless_retry(self):
        """Without its cookie an address gets a retry, shorter than a third of its hello, and leaves nothing behind."""
        post = Post()
        hello = packets.encode_hello(packets.Hello(b"nonce 01"), packets.HELLO_BYTES_MIN)
        (retry,) = post.give(hello)
        self.assertLess(3 * len(retry), len(hello))
        self.assertEqual((post.port.connections, post.peers), ({}, []))
        _, cookie = packets.decode_retry(retry)
        with_cookie = packets.encode_hello(packets.Hello(b"nonce 01", cookie))
        for place, nonce in ((AWAY, b"nonce 01"), (HOME, b"nonce 02")):
            other = packets.encode_hello(packets.Hello(nonce, cookie))
            self.assertEqual(post.give(other, place)[0][0], packets.RETRY)
        self.assertEqual(post.give(with_cookie)[0][0], packets.ACCEPT)
        self.assertEqual(len(post.port.connections), 1)

    def test_spoofed_datagrams_create_no_connection(self):
        """However many addresses say hello, or anything else: no connection, and no more sent than came."""
        post = Post()
        rng = random.Random(3)
        came = went = 0
        for number in range(3000):
            place = (f"203.0.113.{number % 250}", 1000 + number)
            datagram = rng.choice(
                (
                    packets.encode_hello(packets.Hello(rng.randbytes(8), rng.randbytes(24)), 256),
                    bytes((packets.PACKET,)) + rng.randbytes(60),
                    bytes((packets.FINISH,)) + rng.randbytes(60),
                    rng.randbytes(rng.randrange(300)),
                    b"",
                )
            )
            came += len(datagram)
            went += sum(map(len, post.give(datagram, place)))
        self.assertEqual((post.port.connections, post.peers, len(post.port._openings)), ({}, [], 0))
        self.assertLess(went, came)

    def test_repeated_hello_gets_same_reply(self):
        """A hello that is repeated gets the same accept; one with an old cookie another retry."""
        post = Post()
        hello = post.hello()
        self.assertEqual(post.give(hello), post.give(hello))
        self.assertEqual(len(post.port.connections), 1)
        old = post.hello(b"nonce 02")
        post.clock.advance(packets.COOKIE_S + 1)
        self.assertEqual(post.give(old)[0][0], packets.RETRY)

    def test_rejected_client_leaves_no_state(self):
        """The listener's limits hold: who is not admitted gets nothing and leaves nothing."""
        post = Post(limits=Limits(connections_per_address_max=1))
        Client(post)
        self.assertEqual(post.give(post.hello(b"nonce 02")), [])
        self.assertEqual((len(post.port.connections), post.door.listener_context.refused), (1, 1))

    def test_who_is_not_admitted_costs_no_signature(self):
        """In the secure channel, too, the limits come before the handshake."""
        post = Post(secure=True, limits=Limits(connections_per_address_max=1))
        Client(post)
        hello = post.hello(b"nonce 02", secure=ClientHandshake(bytes(range(2, 34)), lambda _: True).hello)
        before = post.port._random_bytes.__self__.getstate()  # type: ignore[attr-defined]  # of a Random's method
        self.assertEqual(post.give(hello), [])
        self.assertEqual(post.port._random_bytes.__self__.getstate(), before)  # type: ignore[attr-defined]

    def test_peer_exists_only_after_secure_handshake(self):
        """In the secure channel a peer is there once the client has finished; its key is known then."""
        post = Post(secure=True)
        client = Client(post, private=bytes(range(1, 33)))
        client.say(publication())
        self.assertEqual(client.frames, [publication()])
        self.assertEqual((post.peers[0].key != "", post.peers[0].transport), (True, "udp"))
        self.assertEqual(len(post.peers), 1)
        client.hear(post.give(client.finish))  # its answer was lost
        client.say(publication())
        self.assertEqual(len(client.frames), 2)

    def test_plain_connections_need_opt_in(self):
        """Without the channel nobody comes in, unless the listener says so."""
        for plain in (False, True):
            post = Post(secure=True, plain=plain)
            self.assertEqual(len(post.give(post.hello())), int(plain))

    def test_handshakes_are_bounded(self):
        """So many may be in the middle of it; they end with the handshake's time-out."""
        post = Post(Udp(opening_max=2), secure=True, timing=Timing(handshake_timeout_s=1.0))
        for number in range(3):
            hello = ClientHandshake(bytes(range(2, 34)), lambda _: True).hello
            answers = post.give(post.hello(b"nonce 0%d" % number, secure=hello))
            self.assertEqual(len(answers), int(number < 2))
        self.assertEqual((len(post.port.connections), post.door.listener_context.open, post.peers), (2, 2, []))
        post.door.pass_time(1.1)
        self.assertEqual(
            (post.port.connections, post.door.listener_context.open, post.port._openings.in_handshake), ({}, 0, 0)
        )


class Talking(SynchronousTestCase):
    """Frames in and out."""

    def test_frames_are_received_in_order_and_answered(self):
        """Frames come in in order, and what is sent in a turn goes out with it."""
        for secure in (False, True):
            post = Post(secure=secure)
            client = Client(post)
            messages = [publication(f"n{number}") for number in range(50)]
            client.say(*messages)
            client.flush()
            self.assertEqual([frame.name for frame in client.frames], [message.name for message in messages])

    def test_lost_reply_is_retransmitted(self):
        """An answer that is lost is sent again by the clock."""
        post = Post()
        client = Client(post)
        client.link.send(encode_frame(publication()))
        for datagram in client.datagrams():
            post.give(datagram)  # the answer is lost
        post.clock.advance(0.3)
        client.hear(post.wire.take())
        self.assertEqual(client.frames, [publication()])

    def test_unacknowledging_client_is_lost(self):
        """A client that acknowledges nothing is lost after a while; not as an orderly end, so that it may resume."""
        post = Post(Udp(give_up_s=2.0))
        client = Client(post)
        client.say(publication())
        post.peers[0].send(encode_stream(publication()))
        post.door.pass_time(4)
        self.assertEqual(post.door.gate.connections[0].ends[0][1], False)
        self.assertEqual(post.port.connections, {})
        self.assertEqual(post.door.listener_context.open, 0)

    def test_unreliable_frames_are_sent_once(self):
        """Unreliable frames go out once, latest ones too; one that does not fit is dropped and counted."""
        post = Post()
        client = Client(post)
        client.say(publication())
        peer = post.peers[0]
        for key, body in ((None, b"a"), ("k", b"b"), (None, b"x" * 2000)):
            peer.loose(encode_stream(Message(kinds.EVENT, "c", body, flags=kinds.UNRELIABLE)), key)
        client.hear(post.give(b"?"))
        self.assertEqual([frame.body for frame in client.frames[1:]], [b"a", b"b"])
        self.assertEqual(post.port.dropped, 1)

    def test_counted_frames_may_not_be_sent_loosely(self):
        """A frame that both sides count is ignored where it may be lost: the books must agree."""
        post = Post()
        client = Client(post)
        client.link.send_once(encode_frame(publication("counted")))
        client.link.send_once(encode_frame(Message(kinds.PUBLISH, "loose", flags=kinds.UNRELIABLE)))
        client.flush()
        self.assertEqual(post.names, ["loose"])

    def test_oversized_frame_is_reported(self):
        """What does not fit is told: an answer as an error, an event as one frame left out."""
        post = Post()
        client = Client(post)
        client.say(publication())
        client.frames.clear()
        peer = post.peers[0]
        peer.send(encode_stream(Message(kinds.REPLY, body=b"x" * 2000, seq=7)))
        peer.send(encode_stream(Message(kinds.EVENT, "c", b"x" * 2000)))
        post.clock.advance(0)
        client.hear(post.wire.take())
        error, gap = client.frames
        self.assertEqual((error.kind, error.seq, error.get(kinds.ERROR_CODE)), (kinds.ERROR, 7, 11))
        self.assertEqual((gap.kind, gap.get(kinds.SKIPPED)), (kinds.PONG, 1))

    def test_full_window_pauses_outbox(self):
        """When too much waits for the window the outbox is paused; acknowledgements let it go on."""
        post = Post(Udp(queue_bytes_max=2000, window_max=8))
        client = Client(post)
        client.say(publication())
        peer = post.peers[0]
        for _ in range(40):
            peer.send(encode_stream(publication("c", b"x" * 200)))
        post.clock.advance(0)
        self.assertTrue(peer.outbox.paused)
        for _ in range(30):
            client.hear(post.wire.take())
            client.flush()
            post.clock.advance(0.03)
        self.assertFalse(peer.outbox.paused)
        self.assertEqual(len(client.frames), 41)

    def test_paused_client_loses_no_frames(self):
        """A paused client's frames are held, then not taken; all of them come once it goes on."""
        post = Post()
        client = Client(post)
        client.say(publication("first"))
        post.peers[0].pause("test")
        count = 2 * BUFFERED_FRAMES_MAX
        for number in range(count):
            client.link.send(encode_frame(publication(f"n{number}")))
        for _ in range(60):
            client.flush()
            post.clock.advance(0.1)
            client.link.timer(post.clock.seconds())
        self.assertEqual(len(post.names), 1)
        self.assertLessEqual(len(next(iter(post.port.connections.values()))._paused or ()), BUFFERED_FRAMES_MAX)
        post.peers[0].resume("test")
        for _ in range(200):
            client.flush()
            post.clock.advance(0.1)
            client.link.timer(post.clock.seconds())
        self.assertEqual(post.names, ["first", *(f"n{number}" for number in range(count))])

    def test_paused_clients_acks_are_processed(self):
        """What a client acknowledges counts though its frames are not taken: it is not given up for what it has."""
        post = Post(Udp(give_up_s=2.0))
        client = Client(post)
        client.say(publication("first"))
        peer = post.peers[0]
        peer.pause("test")
        transport = next(iter(post.port.connections.values()))
        for number in range(2 * BUFFERED_FRAMES_MAX):
            client.link.send(encode_frame(publication(f"n{number}")))
        for number in range(80):
            client.flush()
            client.link.timer(post.clock.seconds())
            if transport.full:
                peer.send(encode_stream(publication(f"out{number}")))
            post.clock.advance(0.1)
            client.hear(post.wire.take())
        self.assertTrue(transport.full)
        self.assertEqual(post.port.connections, {client.connection: transport})
        self.assertGreater(len(client.frames), 30)

    def test_bytes_of_a_paused_client(self):
        """Few large frames are enough."""
        post = Post(Udp(mtu_bytes=60_000))
        client = Client(post)
        client.say(publication("first"))
        post.peers[0].pause("test")
        client.link.content_bytes_max = 60_000
        for _ in range(20):
            client.link.send(encode_frame(publication("n", b"x" * 50_000)))
        client.flush()
        transport = next(iter(post.port.connections.values()))
        self.assertTrue(transport.full)
        self.assertLess(transport._paused_bytes, BUFFERED_BYTES_MAX + 60_000)

    @given(st.lists(st.binary(max_size=80), max_size=20))
    @settings(max_examples=50, deadline=None)
    def test_garbage_does_not_end_secure_connection(self, datagrams: list[bytes]):
        """Garbage, also with the right connection id, ends nothing in the secure channel."""
        post = Post(secure=True)
        client = Client(post)
        for datagram in datagrams:
            post.give(datagram)
            post.give(client.head + datagram)
            post.give(client.head + datagram, AWAY)
        client.say(publication())
        self.assertEqual(client.frames, [publication()])


class Ending(SynchronousTestCase):
    """Connections that are over."""

    def test_client_close_ends_connection_immediately(self):
        """Its last packet ends the connection at once."""
        post = Post()
        client = Client(post)
        client.say(publication())
        post.give(client.head + client.link.end())
        self.assertEqual((post.port.connections, post.door.gate.connections[0].ends[0][1]), ({}, True))

    def test_server_close_waits_for_acknowledgements(self):
        """What waits is acknowledged first, then the end is said; later packets are told that it is gone."""
        post = Post()
        client = Client(post)
        client.say(publication())
        post.peers[0].send(encode_stream(publication("last")))
        post.peers[0].close(kinds.NORMAL)
        post.clock.advance(0)
        client.hear(post.wire.take())
        self.assertEqual(client.frames[-1].name, "last")
        self.assertEqual(len(post.port.connections), 1)
        post.clock.advance(0.05)
        client.flush()
        post.clock.advance(0)
        client.hear(post.wire.take())
        self.assertEqual((post.port.connections, client.link.ended), ({}, True))
        (gone,) = post.give(client.head + bytes(CONTENT_BYTES))
        self.assertEqual(gone, bytes((packets.GONE,)) + client.connection)

    def test_stopped_listener_keeps_existing_connections(self):
        """New ones are not taken, those that are there go on; the socket closes after the last."""
        post = Post()
        client = Client(post)
        client.say(publication())
        hello = post.hello(b"nonce 02")
        post.port.stopListening()
        self.assertEqual(post.give(hello), [])
        client.say(publication())
        self.assertEqual((len(client.frames), post.wire.open), (2, True))
        post.give(client.head + client.link.end())
        self.assertFalse(post.wire.open)

    def test_content_kinds_match_documentation(self):
        """The kinds of a content are numbered as the page says."""
        self.assertEqual((RELIABLE, CHALLENGE, CONTENT.size), (1, 4, 21))
        self.assertEqual(packets.SEAL_BYTES, OVERHEAD_BYTES)
