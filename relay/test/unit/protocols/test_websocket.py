"""Tests for WebSocket listeners: the handshake, rejections, messaging and extensions handled by Autobahn."""

from __future__ import annotations

import gc
import tracemalloc
import weakref
from typing import Any

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.interfaces import IProtocol
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.config import Limits, Slow, Timing, WebSocket
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.http.site import Site
from relay.protocols.listener_context import PendingConnection, SetupProtocol
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol
from relay.protocols.websocket import frames_of
from relay.protocols.websocket_autobahn import AutobahnProtocol
from relay.test.support.fixtures.core import Core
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
from relay.wire.message import Message
from relay.wire.text import encode_json
from relay.wire.websocket import BINARY, CLOSE, PING, PONG, TEXT, client_frame, close_payload, server_frame

NAMES = ["one", "two", "three"]
MESSAGES = [publication(name) for name in NAMES]

UNUSUAL_HEADERS: dict[str, str | None] = {"Connection": "Upgrade, close"}
"""Headers that make Autobahn handle the handshake."""


def door(**options: Any) -> ListenerHarness:
    return ListenerHarness("websocket", **options)


def status_of(response: bytes) -> int:
    head, _, body = response.partition(b"\r\n\r\n")
    lines = head.split(b"\r\n")
    fields = dict(line.lower().split(b": ", 1) for line in lines[1:])
    assert int(fields[b"content-length"]) == len(body), response
    status = int(lines[0].split()[1])
    # RFC 9110 section 7.8: a sender of Upgrade must also list it in Connection.
    assert fields[b"connection"] == (b"upgrade, close" if status == 426 else b"close"), response
    return status


class HandshakeTests(SynchronousTestCase):
    def response(self, head: bytes, **options: Any) -> bytes:
        transport = door(**options).connect()
        transport.feed(head)
        return transport.take()

    def test_subprotocol_selects_binary_encoding(self):
        listener = door()
        open_websocket(listener).feed(websocket_frames(*MESSAGES))
        peer = listener.gate.last.peer
        self.assertEqual((listener.gate.last.names, peer.dialect, peer.transport), (NAMES, "relay.binary", "ws"))

    def test_subprotocol_selects_json_encoding(self):
        listener = door()
        transport = open_websocket(listener, kinds.SUBPROTOCOL_JSON)
        transport.feed(b"".join(client_frame(TEXT, encode_json(message), MASK) for message in MESSAGES))
        self.assertEqual((listener.gate.last.names, listener.gate.last.peer.dialect), (NAMES, "relay.json"))

    def test_response_has_subprotocol_and_accept_key(self):
        """The key and its hash are the example in RFC 6455 section 1.3."""
        response = self.response(request_head(headers={"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==", **DEFLATE}))
        self.assertIn(b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n", response)
        self.assertIn(b"Sec-WebSocket-Protocol: relay.v1.bin\r\n", response)
        self.assertNotIn(b"Extensions", response)

    def test_first_known_subprotocol_is_chosen(self):
        response = self.response(request_head(subprotocol="mqtt, relay.v1.json, relay.v1.bin"))
        self.assertIn(b"Sec-WebSocket-Protocol: relay.v1.json\r\n", response)

    def test_missing_subprotocol_lists_supported_ones(self):
        for subprotocol in ("", "mqtt"):
            response = self.response(request_head(subprotocol=subprotocol))
            self.assertEqual(status_of(response), 400)
            self.assertIn(b"relay.v1.bin, relay.v1.json", response)

    def test_only_configured_path_upgrades(self):
        self.assertIn(b" 101 ", self.response(request_head("/ws?token=1")))
        self.assertEqual(status_of(self.response(request_head("/other"))), 404)
        self.assertIn(b" 101 ", self.response(request_head("/other"), websocket=WebSocket(path="/other")))

    def test_unlisted_origin_is_refused(self):
        same = {"Origin": "http://relay.example:8080"}
        other = {"Origin": "https://other.example"}
        self.assertIn(b" 101 ", self.response(request_head(headers=same)))
        self.assertEqual(status_of(self.response(request_head(headers=other))), 403)

        listed = WebSocket(origins=("https://*.example",))
        self.assertIn(b" 101 ", self.response(request_head(headers=other), websocket=listed))
        self.assertIn(b" 101 ", self.response(request_head(headers=same), websocket=listed))
        unlisted = request_head(headers={"Origin": "https://other.test"})
        self.assertEqual(status_of(self.response(unlisted, websocket=listed)), 403)

    def test_invalid_handshake_gets_http_error(self):
        for headers, status in (
            ({"Sec-WebSocket-Key": None}, 400),
            ({"Sec-WebSocket-Key": "short"}, 400),
            ({"Sec-WebSocket-Version": None}, 400),
            ({"Sec-WebSocket-Version": "12"}, 400),
            ({"Host": None}, 400),
            ({"Connection": None}, 400),
            ({"Upgrade": None}, 426),
            ({"Origin": "nonsense"}, 400),
            ({"Sec-WebSocket-Protocol": "relay.v1.bin, relay.v1.bin"}, 400),
        ):
            listener = door()
            transport = listener.connect()
            transport.feed(request_head(headers=headers))
            self.assertEqual((status_of(transport.take()), transport.ended), (status, "lost"), headers)
            transport.settle()
            self.assertEqual((listener.listener_context.open, listener.listener_context.refused), (0, 1))

        self.assertEqual(status_of(self.response(request_head().replace(b"GET", b"PUT", 1))), 405)
        self.assertEqual(status_of(self.response(request_head().replace(b"HTTP/1.1", b"HTTP/1.0"))), 505)

    def test_unsupported_version_is_told_supported_one(self):
        response = self.response(request_head(headers={"Sec-WebSocket-Version": "25"}))
        self.assertIn(b"Sec-WebSocket-Version: 13\r\n", response)

    def test_oversized_headers_are_refused(self):
        for end in (b"", b"\r\n\r\n"):
            response = self.response(b"GET /ws HTTP/1.1\r\nX: " + b"x" * 20_000 + end)
            self.assertEqual(status_of(response), 431)

    def test_slow_headers_time_out(self):
        listener = door(timing=Timing(handshake_timeout_s=3.0))
        transport = listener.connect()
        for byte in b"GET /ws HTTP":
            transport.feed(bytes([byte]))
            listener.pass_time(0.4)
        self.assertEqual((transport.ended, listener.listener_context.open), ("aborted", 0))

    def test_rejected_client_that_stays_is_aborted(self):
        listener = door(timing=Timing(handshake_timeout_s=3.0))
        transport = listener.connect()
        transport.feed(request_head("/other"))
        self.assertEqual(transport.ended, "lost")
        for _ in range(80):
            listener.clock.advance(0.05)
        self.assertEqual(transport.ended, "aborted")

    def test_handshake_may_arrive_byte_by_byte(self):
        listener = door()
        transport = listener.connect()
        transport.feed(request_head() + websocket_frames(*MESSAGES), step=1)
        self.assertIn(b" 101 ", transport.take())
        self.assertEqual(listener.gate.last.names, NAMES)

    @settings(max_examples=60)
    @given(st.integers(1, 400))
    def test_frames_with_the_handshake(self, at):
        """Frames that arrive in the same read as the handshake are not lost."""
        listener = door()
        transport = listener.connect()
        data = request_head() + websocket_frames(*MESSAGES)
        transport.feed(data[:at])
        transport.feed(data[at:])
        self.assertEqual(listener.gate.last.names, NAMES)

    @settings(max_examples=150)
    @given(
        st.sampled_from(["GET ", "HEAD ", "OPTIONS "]),
        st.text(max_size=20),
        st.lists(
            st.tuples(
                st.sampled_from(
                    [
                        "Host",
                        "Upgrade",
                        "Connection",
                        "Origin",
                        "Sec-WebSocket-Key",
                        "Sec-WebSocket-Version",
                        "Sec-WebSocket-Protocol",
                        "Sec-WebSocket-Extensions",
                        "X",
                    ]
                ),
                st.one_of(st.text(max_size=20), st.sampled_from(["websocket", "upgrade", "13", "relay.v1.bin"])),
            ),
            max_size=10,
        ),
    )
    def test_garbage_gets_one_http_error(self, method, target, fields):
        listener = door()
        transport = listener.connect()
        lines = [f"{method}/{target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields)]
        transport.feed("\r\n".join(lines).encode() + b"\r\n\r\n")
        response = transport.take()
        self.assertIn(status_of(response), (400, 403, 404, 405, 426, 505))
        self.assertEqual(transport.ended, "lost")


class ConversationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.door = door(on_receive=echo)
        self.transport = open_websocket(self.door)

    def test_autobahn_object_is_released_after_handshake(self):
        self.assertTrue(verifyObject(IProtocol, self.transport.protocol))
        self.assertNotIsInstance(self.transport.protocol, AutobahnProtocol)

    def test_autobahn_is_released(self):
        transport = self.door.connect()
        head = request_head(headers=UNUSUAL_HEADERS)
        transport.feed(head[:-1])
        references: list[Any] = []
        original = AutobahnProtocol.onOpen

        def on_open(opening: AutobahnProtocol) -> None:
            references.append(weakref.ref(opening))
            original(opening)

        self.patch(AutobahnProtocol, "onOpen", on_open)
        transport.feed(head[-1:])
        gc.collect()
        self.assertEqual((len(references), references[0]()), (1, None))

        websockets = self.door.listener_context.websockets
        assert websockets is not None and websockets._autobahn is not None
        self.assertEqual(websockets._autobahn.countConnections, 0)

    def test_closed_connection_has_no_reference_cycles(self):
        listener = compressing_listener()
        heads = (
            request_head(),
            request_head(headers=UNUSUAL_HEADERS),
            request_head(headers=DEFLATE),
            request_head("/other"),
            b"GET /ws",
            b"",
        )

        def run(head: bytes) -> None:
            transport = listener.connect()
            transport.feed(head)
            listener.turn()
            transport.lose()
            transport.protocol = None
            listener.transports.clear()
            listener.gate.connections.clear()

        def count_live_objects() -> int:
            return sum(
                issubclass(type(obj), AutobahnProtocol | StreamProtocol | Peer | SetupProtocol | PendingConnection)
                for obj in gc.get_objects()
            )

        for head in heads:
            run(head)

        gc.collect()
        gc.disable()
        self.addCleanup(gc.enable)
        before = count_live_objects()
        for head in heads:
            run(head)
        self.assertEqual(count_live_objects(), before)

    def test_frames_are_flushed_in_one_write(self):
        self.transport.feed(websocket_frames(*MESSAGES))
        self.door.turn()
        self.assertEqual(
            self.transport.take(), b"".join(server_frame(BINARY, encode_frame(message)) for message in MESSAGES)
        )

    def test_ping_is_answered_in_order(self):
        self.transport.feed(
            websocket_frames(MESSAGES[0]) + client_frame(PING, b"mark", MASK) + client_frame(PONG, b"x", MASK)
        )
        self.door.turn()
        self.assertEqual([opcode for opcode, _ in frames_of(self.transport.value())], [BINARY, PONG])
        self.assertTrue(self.transport.value().endswith(server_frame(PONG, b"mark")))

    def test_pings_of_a_deaf_client(self):
        """Pongs count against the output limit of a client that never reads."""
        listener = door(slow=Slow(queue_bytes_max=10_000))
        transport = open_websocket(listener)
        transport.producer.pauseProducing()
        transport.feed(client_frame(PING, b"x" * 100, MASK) * 200)
        self.assertEqual(listener.gate.last.peer.ended, "closed: slow_consumer")

    def test_fragments_are_reassembled(self):
        frame = encode_frame(MESSAGES[0])
        first = bytearray(client_frame(BINARY, frame[:5], MASK))
        second = client_frame(0, frame[5:], MASK)
        first[0] &= 0x7F
        self.transport.feed(bytes(first) + client_frame(PING, b"", MASK) + second)
        self.assertEqual(self.door.gate.last.names, NAMES[:1])

    def test_client_close_is_echoed(self):
        self.transport.feed(websocket_frames(*MESSAGES) + client_frame(CLOSE, close_payload(1001, "moving"), MASK))
        self.assertEqual((last_close_frame(self.transport), self.transport.ended), ((1001, ""), "half"))
        self.transport.lose()
        self.assertEqual(self.door.gate.last.ends, [("the client closed: 1001 moving", True)])

    def test_client_closes_without_a_code(self):
        self.transport.feed(client_frame(CLOSE, b"", MASK))
        self.assertEqual(self.transport.take(), server_frame(CLOSE, b""))

    def test_input_after_close_is_not_delivered(self):
        self.transport.feed(client_frame(CLOSE, b"", MASK) + websocket_frames(*MESSAGES))
        self.transport.feed(websocket_frames(*MESSAGES))
        self.assertEqual(self.door.gate.last.names, [])

    def test_close_code_encodes_reason(self):
        """The code is 1000, or 4000 plus the reason. The text is truncated to fit the frame."""
        for reason, (name, _) in kinds.CLOSE_REASONS.items():
            transport = open_websocket(self.door)
            self.door.gate.last.peer.close(reason)
            self.assertEqual(last_close_frame(transport), (1000 if reason == kinds.NORMAL else 4000 + reason, name))

        transport = open_websocket(self.door)
        self.door.gate.last.peer.close(kinds.KICKED, "ü" * 100)
        self.assertEqual(last_close_frame(transport), (4005, "ü" * 61))

    def test_wrong_opcode_is_protocol_error(self):
        for subprotocol, opcode in ((kinds.SUBPROTOCOL_BINARY, TEXT), (kinds.SUBPROTOCOL_JSON, BINARY)):
            transport = open_websocket(self.door, subprotocol)
            transport.feed(client_frame(opcode, b"{}", MASK))
            self.assertIsInstance(self.door.gate.last.errors[0], RemoteProtocolError)
            self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.PROTOCOL)

    def test_invalid_frames_close_connection(self):
        for broken in (server_frame(BINARY, b"unmasked"), b"\x83\x80" + MASK, client_frame(BINARY, b"short", MASK)):
            transport = open_websocket(self.door)
            transport.feed(websocket_frames(*MESSAGES) + broken + websocket_frames(*MESSAGES))
            self.assertEqual(self.door.gate.last.names, NAMES)
            self.assertEqual(len(self.door.gate.last.errors), 1)
            self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.PROTOCOL)

    def test_oversized_message_closes_connection(self):
        listener = door(websocket=WebSocket(message_bytes_max=70_000), limits=Limits(frame_bytes_max=2000))
        for header in (b"\x82\xff" + (70_001).to_bytes(8), b"\x82\xff" + (2**62).to_bytes(8)):
            transport = open_websocket(listener)
            transport.feed(header + MASK)
            self.assertIsInstance(listener.gate.last.errors[0], FrameTooLarge)
            self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.TOO_LARGE)

        transport = open_websocket(listener)
        transport.feed(websocket_frames(publication(), publication(body=b"x" * 2000)))
        self.assertEqual(len(listener.gate.last.messages), 1)
        self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.TOO_LARGE)

    def test_internal_error_closes_connection(self):

        def raise_error(connection: Any, message: Message) -> None:
            raise ZeroDivisionError

        listener = door(on_receive=raise_error)
        transport = open_websocket(listener)
        transport.feed(websocket_frames(*MESSAGES))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(last_close_frame(transport)[0], 4000 + kinds.INTERNAL)

    def test_idle_connection_uses_under_3_kb(self):
        """Autobahn's protocol object alone would take 7 KB."""
        count = 200
        listener = door()
        open_websocket(listener)
        gc.collect()
        tracemalloc.start()
        try:
            transports = [open_websocket(listener) for _ in range(count)]
            gc.collect()
            snapshot = tracemalloc.take_snapshot().filter_traces(
                [tracemalloc.Filter(False, "*/twisted/*"), tracemalloc.Filter(False, "*/relay/test/*")]
            )
        finally:
            tracemalloc.stop()
        self.assertEqual(len(transports), count)
        self.assertLess(sum(statistic.size for statistic in snapshot.statistics("filename")) / count, 3000)


class SharedPortTests(SynchronousTestCase):
    def test_one_port_serves_all_protocols(self):
        listener = ListenerHarness("relay", "http", "websocket", site=Site())
        open_websocket(listener).feed(websocket_frames(*MESSAGES))
        listener.connect().feed(kinds.PREFACE)
        listener.connect().feed(b"{")
        self.assertEqual([connection.peer.transport for connection in listener.gate.connections], ["ws", "tcp", "tcp"])

    def test_http_only_listener_ignores_upgrade(self):
        listener = ListenerHarness("http", site=Site())
        transport = listener.connect()
        transport.feed(request_head())
        self.assertIn(b" 404 ", transport.take())

    def test_new_options_apply_to_new_connections(self):
        listener = door()
        open_websocket(listener)
        old = listener.listener_context.listener
        options = WebSocket(path="/new", compression=True)
        listener.listener_context.listener = msgspec.structs.replace(old, websocket=options)
        assert listener.listener_context.websockets is not None
        listener.listener_context.websockets.configure()

        transport = listener.connect()
        transport.feed(request_head("/new", headers=DEFLATE))
        self.assertIn(b"permessage-deflate", transport.take())


class GoingAwayTests(SynchronousTestCase):
    def test_closed_page_ends_session_immediately(self):
        """Browsers send 1001 when a page is closed. After any other code, the session can be resumed."""
        for code, has_left in ((1001, True), (1000, False), (4000, False)):
            core = Core()
            watcher = core.connect("eve")
            watcher.send(kinds.SUBSCRIBE, "room", {"presence": True})

            door = ListenerHarness("relay", "websocket")
            door.listener_context.gate = core.gate
            transport = door.connect()
            transport.feed(request_head("/ws", "relay.v1.json"))
            hello = b'{"kind":"hello","body":{"user":"ann","features":["resume"]}}'
            joins = b'{"kind":"subscribe","seq":1,"name":"room"}'
            transport.feed(b"".join(client_frame(TEXT, message, MASK) for message in (hello, joins)))
            watcher.receive()

            transport.feed(client_frame(CLOSE, close_payload(code, ""), MASK))
            transport.lose()
            self.assertEqual([message.kind for message in watcher.receive()], [kinds.LEFT] if has_left else [], code)
            self.assertEqual(len(core.hub.sessions), 1 if has_left else 2, code)
