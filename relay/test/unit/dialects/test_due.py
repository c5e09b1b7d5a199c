"""Tests for the due protocol, using bytes captured from the original client."""

from __future__ import annotations

import attrs
from hypothesis import given
from hypothesis import strategies as st

from relay.compat.due.protocol.frames import FrameLayout
from relay.config import Config, Listener
from relay.config.due import Due, DueRoute
from relay.errors import Unsupported
from relay.node.checks.config import problems
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.samples.due_frames import EMPTY, HEARTBEAT, HELLO, SHORT
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.websocket import BINARY, client_frame, server_frame

ROUTES = (
    DueRoute(route=1, name="shop.buy"),
    DueRoute(route=2, name="shop.log", kind="push"),
    DueRoute(route=3, name="room.1", kind="publish"),
)


class BindTimeoutTests(FramedCase):
    protocol = "due"

    def setUp(self):
        super().setUp()
        self.use(due=Due(bind_timeout_s=3))
        self.client = self.door.connect()

    def pass_time(self, seconds):
        super().pass_time(seconds)
        self.core.clock.advance(0)  # The core closes a connection in its next iteration.

    def bind(self, user):
        session = self.core.hub.sessions[self.session()]
        self.core.sessions.rebind(session, attrs.evolve(session.identity, user=user))

    def test_unbound_client_is_disconnected(self):
        self.pass_time(4)
        self.assertTrue(self.client.ended)

    def test_bound_client_stays(self):
        self.bind("ann")
        self.pass_time(4)
        self.assertFalse(self.client.ended)

    def test_timeout_restarts_when_the_client_is_unbound(self):
        self.bind("ann")
        self.pass_time(2)
        self.bind("")
        self.pass_time(2)
        self.assertFalse(self.client.ended)
        self.pass_time(2)
        self.assertTrue(self.client.ended)


class UnsizedWebSocketTests(FramedCase):
    """The WebSocket frames of due v2.0."""

    protocol = "due"
    CALL = bytes.fromhex("00 0001 0007 6869")

    def open(self, **options):
        self.use("websocket", due=Due(websocket_size_field=False, **options))
        self.client = self.door.connect()
        self.exchange(self.client, request_head("/", ""))

    def send(self, *messages):
        return self.exchange(self.client, *(client_frame(BINARY, message, MASK) for message in messages))

    def test_call_is_answered_without_a_size(self):
        self.open()
        self.provide("due.1")
        self.send(self.CALL)
        self.assertEqual(self.reply(b"ok").body, b"hi")
        self.assertEqual(self.send(), server_frame(BINARY, bytes.fromhex("00 0001 0007 6f6b")))

    def test_push_has_no_size(self):
        self.open(byte_order="little")
        self.native.send(kinds.PUSH, "due.2", b"hi", session=self.session())
        self.assertEqual(self.send(), server_frame(BINARY, bytes.fromhex("00 0200 0000 6869")))

    def test_extension_code_is_ignored(self):
        self.open()
        self.provide("due.1")
        self.send(b"\x7f" + self.CALL[1:])
        self.assertEqual(self.reply().body, b"hi")

    def test_short_message_is_not_joined_to_the_next(self):
        self.open()
        self.provide("due.1")
        self.send(b"", self.CALL[:3], self.CALL)
        self.assertEqual(self.reply().body, b"hi")

    def test_heartbeat_is_one_byte(self):
        self.open()
        self.assertEqual(self.send(b"\x80"), server_frame(BINARY, b"\x80"))

    def test_time_is_in_big_endian_milliseconds(self):
        self.open(heartbeat_time=True, byte_order="little")
        now_ms = int(self.core.hub.unix_time() * 1000)
        self.assertEqual(self.send(b"\x80"), server_frame(BINARY, b"\x80" + now_ms.to_bytes(8, "big")))

    def test_tcp_client_keeps_the_size(self):
        self.open()
        self.assertEqual(self.exchange(self.door.connect(), HEARTBEAT), HEARTBEAT)


class DueTests(FramedCase):
    protocol = "due"

    def test_frame_calls_procedure_of_its_route(self) -> None:
        for options, frame, name, body in (
            (Due(), HELLO, "due.1", b"hello world"),
            (Due(), EMPTY, "due.2", b""),
            (Due(route_bytes=4, seq_bytes=4), bytes.fromhex("0000000b 00 00000001 00000001 6869"), "due.1", b"hi"),
            (Due(route_bytes=1, seq_bytes=0), bytes.fromhex("00000004 00 ff 6869"), "due.-1", b"hi"),
            (Due(byte_order="little", seq_bytes=1), bytes.fromhex("06000000 00 0201 80 6869"), "due.258", b"hi"),
        ):
            self.use(due=options)
            self.provide(name)
            client = self.door.connect()
            client.feed(frame)
            call = self.reply(body)
            self.assertEqual((call.name, call.body, self.exchange(client)), (name, body, frame))

    def test_payload_has_the_configured_codec(self) -> None:
        for name, codec in (("json", kinds.JSON), ("msgpack", kinds.MSGPACK), ("protobuf", kinds.PROTOBUF)):
            self.use(due=Due(codec=name))
            self.provide("due.1")
            self.door.connect().feed(HELLO)
            self.assertEqual(self.reply().codec, codec)

    def test_repeated_seq_gets_two_replies(self) -> None:
        self.provide("due.1")
        client = self.door.connect()
        client.feed(HELLO * 2)
        for call in self.native.receive(kinds.PULL):
            self.native.send(kinds.REPLY, "", call.body, seq=call.seq)
        self.assertEqual(self.exchange(client), HELLO * 2)

    def test_route_table_maps_names_and_kinds(self) -> None:
        self.use(due=Due(routes=ROUTES, codec="text"))
        self.provide("shop.*")
        self.native.send(kinds.SUBSCRIBE, "room.1")
        client = self.door.connect()
        self.core.node.subscribe(self.core.hub.sessions[self.session()], "room.1")

        published = bytes.fromhex("00000007 00 0003 0000 6869")
        self.assertEqual(self.exchange(client, HELLO, EMPTY, published), published)
        received = [
            (message.kind, message.name, message.codec)
            for message in self.native.receive(kinds.PULL, kinds.PUSH, kinds.EVENT)
        ]
        expected = [(kinds.PULL, "shop.buy"), (kinds.PUSH, "shop.log"), (kinds.EVENT, "room.1")]
        self.assertEqual(received, [(*message, kinds.TEXT) for message in expected])

    def test_stateful_route_is_keyed_by_user(self) -> None:
        self.use(due=Due(routes=(DueRoute(route=1, name="table.play", stateful=True),)))
        self.provide("table.play")
        client = self.door.connect()
        client.feed(HELLO)
        self.assert_logged("table.play is stateful")

        self.core.node.bind(self.core.hub.sessions[self.session()], "7")
        client.feed(HELLO)
        self.assertEqual(self.reply().get(kinds.ORDERING_KEY), "7")

    def test_push_reaches_client_that_has_sent_nothing(self) -> None:
        client = self.door.connect()
        self.native.send(kinds.PUSH, "due.2", session=self.session())
        metadata = {"due.route": "1", "due.seq": "1"}
        self.native.send(kinds.PUSH, "news", b"hello world", session=self.session(), metadata=metadata)
        for name in ("news", "due.70000", "due.02"):
            self.native.send(kinds.PUSH, name, session=self.session())
        self.assertEqual(self.exchange(client), EMPTY + HELLO)
        self.assert_logged("'news' has no route")

    def test_unroutable_frames_are_only_logged(self) -> None:
        client = self.door.connect()
        self.assertEqual(self.exchange(client, bytes(4), SHORT, HELLO, HEARTBEAT), HEARTBEAT)
        self.assert_logged("too short")
        self.assert_logged("due.1 is not answered: 'no provider")

        seq = self.native.send(kinds.PULL, "due.1", session=self.session())
        self.door.turn()
        self.assertEqual(self.native.reply_to(seq).get(kinds.ERROR_CODE), Unsupported.code)

    def test_heartbeats_are_exchanged_and_silence_closes(self) -> None:
        self.use(due=Due(heartbeat_time=True))
        self.assertEqual(
            self.exchange(self.door.connect(), HEARTBEAT), bytes.fromhex("00000009 80") + (10**18).to_bytes(8)
        )

        self.use(due=Due(heartbeat="tick"))
        client = self.door.connect()
        self.assertEqual(self.exchange(client, HEARTBEAT), b"")
        self.pass_time(21)
        self.assertEqual((self.exchange(client), client.ended), (HEARTBEAT * 2, ""))
        self.pass_time(10)
        self.assertNotEqual(client.ended, "")

    def test_websocket_and_tcp_share_port(self) -> None:
        """A TCP frame whose first byte is "G" must not be mistaken for HTTP."""
        self.use("websocket", due=Due(byte_order="little"))
        beat = bytes.fromhex("01000000 80")
        for path in ("/", "/ws"):
            client = self.door.connect()
            self.assertTrue(self.exchange(client, request_head(path, "")).startswith(b"HTTP/1.1 101 "))
            self.assertEqual(self.exchange(client, client_frame(BINARY, beat, MASK)), server_frame(BINARY, beat))
        self.assertEqual(self.exchange(self.door.connect(), b"G", bytes(3 + ord("G")), beat), beat)

    @given(st.integers(-(2**15), 2**15 - 1), st.text("due.-0123"))
    @runs(200)
    def test_routes_and_names_map_one_to_one(self, route: int, name: str) -> None:
        layout = FrameLayout(Due(routes=ROUTES))
        self.assertEqual(layout.route_of(layout.kind_and_name_of(route)[1]), route)
        for candidate in (name, f"due.{name}"):
            mapped_route = layout.route_of(candidate)
            self.assertTrue(mapped_route is None or layout.kind_and_name_of(mapped_route)[1] == candidate)

    def test_parser_handles_chunking_and_corruption(self) -> None:
        self.assert_parses(lambda: (HELLO, HEARTBEAT, bytes(4), EMPTY, SHORT, HELLO), b"\xff" * 4)

    def test_duplicate_route_and_unused_section_are_errors(self) -> None:
        listener = Listener(address="tcp:0:interface=127.0.0.1", due=Due(routes=(*ROUTES, ROUTES[0])))
        reported = "\n".join(problems(Config(listeners=(listener,))))
        self.assertIn("due: has no effect without due", reported)
        self.assertIn("due.routes: a route is given twice", reported)
