"""Tests that permessage-deflate connections, which Autobahn handles, look the same to the core as any other."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Slow
from relay.config.listener import WebSocket
from relay.errors import FrameTooLarge
from relay.protocols.listener_context import PendingConnection
from relay.protocols.websocket import frames_of
from relay.protocols.websocket_autobahn import WINDOW_BITS, AutobahnProtocol
from relay.test.support.fixtures.listener import (
    MASK,
    ListenerHarness,
    echo,
    open_websocket,
    publication,
    request_head,
    websocket_frames,
)
from relay.test.support.fixtures.websocket import DEFLATE, compressing_listener, last_close_frame
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.deflate import CACHE_BYTES_MAX, SharedCompressor
from relay.wire.websocket import BINARY, CLOSE, PING, PONG, TEXT, client_frame, close_payload, server_frame


def deflated(payload: bytes, opcode: int = BINARY) -> bytes:
    """Return a client frame with a compressed message (RFC 7692 section 7.2.1)."""
    compressor = zlib.compressobj(9, zlib.DEFLATED, -WINDOW_BITS)
    body = (compressor.compress(payload) + compressor.flush(zlib.Z_SYNC_FLUSH)).removesuffix(b"\x00\x00\xff\xff")
    frame = bytearray(client_frame(opcode, body, MASK))
    frame[0] |= 0x40
    return bytes(frame)


def inflated(data: bytes, window_bits: int = WINDOW_BITS) -> list[bytes]:
    """The payloads of a server's frames. Each is inflated on its own, and in small steps, to enforce the window."""
    payloads = []
    for _, payload in frames_of(data):
        compressed, data = data[0] & 0x40, data[len(server_frame(BINARY, payload)) :]
        if compressed:
            decompressor = zlib.decompressobj(-window_bits)
            payload = decompressor.decompress(payload + b"\x00\x00\xff\xff", 16)
            while more := decompressor.decompress(decompressor.unconsumed_tail, 16):
                payload += more
        payloads.append(payload)
    return payloads


class SharedCompressorTests(SynchronousTestCase):
    @given(st.lists(st.one_of(st.binary(max_size=200), st.binary(max_size=30).map(lambda part: part * 20)), max_size=6))
    def test_frames_are_independent_and_never_grow(self, payloads):
        compressor = SharedCompressor(WINDOW_BITS)
        for payload in payloads:
            for opcode in (TEXT, BINARY):
                frame = compressor.frame(opcode, payload)
                self.assertEqual((frame[0] & 0x0F, inflated(frame)), (opcode, [payload]))
                self.assertLessEqual(len(frame), len(server_frame(opcode, payload)))

    def test_message_is_compressed_once_until_the_cache_is_full(self):
        compressor = SharedCompressor(WINDOW_BITS)
        first = compressor.frame(TEXT, b"a" * 100)
        compressor.frame(TEXT, b"b" * 100)
        self.assertIs(compressor.frame(TEXT, b"a" * 100), first)
        large = compressor.frame(BINARY, bytes(CACHE_BYTES_MAX))
        self.assertIs(compressor.frame(BINARY, bytes(CACHE_BYTES_MAX)), large)
        self.assertIsNot(compressor.frame(TEXT, b"a" * 100), first)


class ExtensionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.door = compressing_listener(on_receive=echo)

    def test_deflate_needs_both_sides_to_agree(self):
        transport = self.door.connect()
        transport.feed(request_head(headers=DEFLATE))
        self.assertIn(b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits=12\r\n", transport.take())
        self.assertIsInstance(transport.protocol, AutobahnProtocol)
        self.assertNotIsInstance(open_websocket(self.door).protocol, AutobahnProtocol)

    def test_smaller_window_is_negotiated(self):
        for offer, answer in (
            ("permessage-deflate; server_max_window_bits=10", "permessage-deflate; server_max_window_bits=10"),
            ("permessage-deflate", "permessage-deflate"),
            ("permessage-deflate; server_no_context_takeover", "permessage-deflate; server_no_context_takeover"),
        ):
            transport = self.door.connect()
            transport.feed(request_head(headers={"Sec-WebSocket-Extensions": offer}))
            self.assertIn(f"Sec-WebSocket-Extensions: {answer}\r\n".encode(), transport.take())
            transport.feed(deflated(encode_frame(publication("x", b"y" * 9000))))
            self.door.turn()
            self.assertEqual(inflated(transport.take()), [encode_frame(publication("x", b"y" * 9000))])

    def test_messages_are_compressed_both_ways(self):
        transport = open_websocket(self.door, headers=DEFLATE)
        body = b"again and " * 500
        transport.feed(deflated(encode_frame(publication("one", body))) + client_frame(PING, b"mark", MASK))
        transport.feed(deflated(encode_frame(publication("two"))), step=1)
        self.assertEqual(self.door.gate.last.names, ["one", "two"])

        self.door.turn()
        written = transport.take()
        self.assertLess(len(written), 500)
        self.assertEqual([opcode for opcode, _ in frames_of(written)], [BINARY, PONG, BINARY])
        self.assertEqual(
            inflated(written), [encode_frame(publication("one", body)), b"mark", encode_frame(publication("two"))]
        )

    def test_receivers_share_frames_that_fit_their_windows(self):
        """The body repeats at a distance that only the larger window reaches."""
        message = encode_frame(publication("x", Random(1).randbytes(2000) * 2))
        written = []
        for bits in (12, 9, 12):
            offer = f"permessage-deflate; server_max_window_bits={bits}"
            transport = open_websocket(self.door, headers={"Sec-WebSocket-Extensions": offer})
            for _ in range(2):
                transport.feed(client_frame(BINARY, message, MASK))
            self.door.turn()
            written.append(transport.take())
            self.assertEqual(inflated(written[-1], bits), [message] * 2)
        self.assertEqual(written[0], written[2])
        self.assertLess(len(written[0]), 5000)

    def test_context_takeover_shrinks_similar_messages_unless_the_client_forbids_it(self):
        options = WebSocket(compression=True, compression_context_takeover=True)
        door = ListenerHarness("websocket", websocket=options, on_receive=echo)
        message = encode_frame(publication("x", Random(1).randbytes(100)))
        data = client_frame(BINARY, message, MASK) + client_frame(PING, b"mark", MASK)

        transport = open_websocket(door, headers=DEFLATE)
        transport.feed(data * 2)
        door.turn()
        (_, first), pong, (_, second), _ = frames_of(transport.take())
        decompressor = zlib.decompressobj(-WINDOW_BITS)
        self.assertEqual(
            [decompressor.decompress(payload + b"\x00\x00\xff\xff") for payload in (first, second)], [message] * 2
        )
        self.assertEqual(pong, (PONG, b"mark"))
        self.assertLess(len(second), 10)

        transport = open_websocket(
            door, headers={"Sec-WebSocket-Extensions": "permessage-deflate; server_no_context_takeover"}
        )
        transport.feed(data * 2)
        door.turn()
        self.assertEqual(inflated(transport.take()), [message, b"mark"] * 2)

    def test_server_ping_stays_a_ping(self):
        transport = open_websocket(self.door, headers=DEFLATE)
        self.door.gate.last.peer.outbox.send(server_frame(PING, b"p" * 100))
        self.door.turn()
        self.assertEqual(transport.take(), server_frame(PING, b"p" * 100))

    def test_decompression_bomb_closes_connection(self):
        transport = open_websocket(self.door, headers=DEFLATE)
        transport.feed(deflated(b"\x00" * 10_000_000))
        self.assertIsInstance(self.door.gate.last.errors[0], FrameTooLarge)
        self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.TOO_LARGE)

    def test_invalid_frames_close_connection(self):
        for broken in (b"\x83\x80" + MASK, b"\xc2\x84" + MASK + b"\xff\xff\xff\xff", client_frame(TEXT, b"{}", MASK)):
            transport = open_websocket(self.door, headers=DEFLATE)
            transport.feed(broken + deflated(encode_frame(publication())))
            transport.feed(deflated(encode_frame(publication())))
            self.assertEqual((len(self.door.gate.last.errors), self.door.gate.last.names), (1, []))
            self.assertEqual((last_close_frame(transport)[0], transport.ended), (4000 + kinds.PROTOCOL, "half"))

    def test_server_close_sends_close_frame(self):
        transport = open_websocket(self.door, headers=DEFLATE)
        self.door.gate.last.peer.close(kinds.KICKED, "out")
        self.assertEqual((last_close_frame(transport), transport.ended), ((4005, "out"), "half"))
        self.door.pass_time(6)
        self.assertEqual((transport.ended, self.door.listener_context.open), ("aborted", 0))
        self.assertEqual(self.door.gate.last.ends, [("closed: kicked", False)])

    def test_client_close_is_echoed(self):
        transport = open_websocket(self.door, headers=DEFLATE)
        transport.feed(client_frame(CLOSE, close_payload(3001, "done"), MASK))
        self.assertEqual(last_close_frame(transport), (3001, ""))
        transport.lose()
        self.assertEqual(self.door.gate.last.ends, [("the client closed: 3001 done", True)])
        self.assertEqual(self.door.listener_context.open, 0)

    def test_invalid_close_frame_is_protocol_error(self):
        for payload in (b"\x03\xe7", b"\x03\xed", b"\x03\xe8\xff"):
            transport = open_websocket(self.door, headers=DEFLATE)
            transport.feed(client_frame(CLOSE, payload, MASK))
            self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.PROTOCOL)

    def test_output_for_stalled_client_is_bounded(self):
        listener = compressing_listener(slow=Slow(queue_bytes_max=10_000))
        transport = open_websocket(listener, headers=DEFLATE)
        transport.producer.pauseProducing()
        transport.feed(client_frame(PING, b"x" * 100, MASK) * 200)
        self.assertEqual(listener.gate.last.peer.ended, "closed: slow_consumer")

    @settings(max_examples=40)
    @given(
        st.lists(st.tuples(st.booleans(), st.binary(max_size=300)), max_size=8),
        st.lists(st.integers(1, 100), max_size=20),
    )
    def test_core_sees_same_events_with_and_without_deflate(self, parts, sizes):

        def stream() -> Iterable[bytes]:
            for ping, body in parts:
                yield client_frame(PING, body[:125], MASK) if ping else websocket_frames(publication("x", body))

        results = []
        for headers in (None, DEFLATE):
            listener = compressing_listener()
            transport = open_websocket(listener, headers=headers)
            data = b"".join(stream())
            for size in sizes:
                transport.feed(data[:size])
                data = data[size:]
            transport.feed(data)
            listener.turn()
            results.append(([message.body for message in listener.gate.last.messages], transport.take()))
        self.assertEqual(results[0], results[1])


class HandshakeFormTests(SynchronousTestCase):
    def handshake(self, *lines):
        """Send a handshake with more header lines, and return the response."""
        self.door = compressing_listener()
        self.transport = self.door.connect()
        self.transport.feed(request_head()[:-2] + b"".join(line + b"\r\n" for line in lines) + b"\r\n")
        return self.transport.take()

    def test_client_window_never_exceeds_offer(self):
        for offered, requested in ((9, 9), (11, 11), (12, 12), (15, 12)):
            response = self.handshake(
                b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits=%d" % offered
            )
            self.assertIn(b"client_max_window_bits=%d\r\n" % requested, response)

    def test_client_window_comes_from_accepted_offer(self):
        response = self.handshake(
            b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits=9; unknown, "
            b"permessage-deflate; client_max_window_bits=10, permessage-deflate; client_max_window_bits=11"
        )
        self.assertIn(b"client_max_window_bits=10\r\n", response)

    def test_extension_header_may_repeat(self):
        response = self.handshake(b"Sec-WebSocket-Extensions: x-other", b"sec-websocket-extensions: permessage-deflate")
        self.assertIn(b"Sec-WebSocket-Extensions: permessage-deflate", response)

    def test_repeated_cookie_headers_keep_every_cookie(self):
        seen = []
        self.patch(PendingConnection, "store_headers", lambda _, headers: seen.extend(headers))
        self.handshake(b"Cookie: theme=dark", b"X-Cookie: no=1", b"cookie: session=s3")
        self.assertEqual(dict(seen)[b"cookie"], b"theme=dark; session=s3")

    def test_repeated_cookie_header_cannot_hide_invalid_line(self):
        for line in (b"Cookie: b=2\r\n folded", b"Cookie: b=2\nX-Forwarded-For: 10.0.0.1", b"Cookie: b=\x00"):
            self.assertTrue(self.handshake(b"Cookie: a=1", line).startswith(b"HTTP/1.1 400 "), line)
