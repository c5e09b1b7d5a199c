"""Tests for the due protocol, using bytes captured from the original client."""

from __future__ import annotations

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


class DueTests(FramedCase):
    """One listener."""

    protocol = "due"

    def test_frame_calls_procedure_of_its_route(self) -> None:
        """A frame calls the procedure of its route, and the answer has its route and seq; in each size and order."""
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
            self.assertEqual((call.name, call.body, self.said(client)), (name, body, frame))

    def test_repeated_seq_gets_two_replies(self) -> None:
        """Two frames with one seq get two answers."""
        self.provide("due.1")
        client = self.door.connect()
        client.feed(HELLO * 2)
        for call in self.native.take(kinds.PULL):
            self.native.send(kinds.REPLY, "", call.body, seq=call.seq)
        self.assertEqual(self.said(client), HELLO * 2)

    def test_route_table_maps_names_and_kinds(self) -> None:
        """Routes may have names, and be pushes or publications; what is sent by the name arrives on the route."""
        self.use(due=Due(routes=ROUTES, codec="text"))
        self.provide("shop.*")
        self.native.send(kinds.SUBSCRIBE, "room.1")
        client = self.door.connect()
        self.core.node.subscribe(self.core.hub.sessions[self.session()], "room.1")
        published = bytes.fromhex("00000007 00 0003 0000 6869")
        self.assertEqual(self.said(client, HELLO, EMPTY, published), published)
        got = [(each.kind, each.name, each.codec) for each in self.native.take(kinds.PULL, kinds.PUSH, kinds.EVENT)]
        wanted = [(kinds.PULL, "shop.buy"), (kinds.PUSH, "shop.log"), (kinds.EVENT, "room.1")]
        self.assertEqual(got, [(*each, kinds.TEXT) for each in wanted])

    def test_stateful_route_is_keyed_by_user(self) -> None:
        """Such a route is for sessions with a user, whose name is the key by which they find their provider."""
        self.use(due=Due(routes=(DueRoute(route=1, name="table.play", stateful=True),)))
        self.provide("table.play")
        client = self.door.connect()
        client.feed(HELLO)
        self.assert_logged("table.play is stateful")
        self.core.node.bind(self.core.hub.sessions[self.session()], "7")
        client.feed(HELLO)
        self.assertEqual(self.reply().get(kinds.ORDERING_KEY), "7")

    def test_push_reaches_client_that_has_sent_nothing(self) -> None:
        """A client that has said nothing yet is reached, by the name of a route or by metadata."""
        client = self.door.connect()
        self.native.send(kinds.PUSH, "due.2", session=self.session())
        metadata = {"due.route": "1", "due.seq": "1"}
        self.native.send(kinds.PUSH, "news", b"hello world", session=self.session(), metadata=metadata)
        for name in ("news", "due.70000", "due.02"):
            self.native.send(kinds.PUSH, name, session=self.session())
        self.assertEqual(self.said(client), EMPTY + HELLO)
        self.assert_logged("'news' has no route")

    def test_unroutable_frames_are_only_logged(self) -> None:
        """Frames that are empty, short or for nobody cost nothing but a line in the log; nor can a client be called."""
        client = self.door.connect()
        self.assertEqual(self.said(client, bytes(4), SHORT, HELLO, HEARTBEAT), HEARTBEAT)
        self.assert_logged("too short")
        self.assert_logged("due.1 is not answered: 'no provider")
        seq = self.native.send(kinds.PULL, "due.1", session=self.session())
        self.door.turn()
        self.assertEqual(self.native.answer(seq).get(kinds.ERROR_CODE), Unsupported.code)

    def test_heartbeats_are_exchanged_and_silence_closes(self) -> None:
        """They are answered, or sent each interval, with the time if that is wanted; who is silent is closed."""
        self.use(due=Due(heartbeat_time=True))
        self.assertEqual(self.said(self.door.connect(), HEARTBEAT), bytes.fromhex("00000009 80") + (10**18).to_bytes(8))
        self.use(due=Due(heartbeat="tick"))
        client = self.door.connect()
        self.assertEqual(self.said(client, HEARTBEAT), b"")
        self.pass_time(21)
        self.assertEqual((self.said(client), client.ended), (HEARTBEAT * 2, ""))
        self.pass_time(10)
        self.assertNotEqual(client.ended, "")

    def test_websocket_and_tcp_share_port(self) -> None:
        """On / and on the listener's path, without a subprotocol; the same port takes TCP, also if it begins as GET."""
        self.use("websocket", due=Due(byte_order="little"))
        beat = bytes.fromhex("01000000 80")
        for path in ("/", "/ws"):
            client = self.door.connect()
            self.assertTrue(self.said(client, request_head(path, "")).startswith(b"HTTP/1.1 101 "))
            self.assertEqual(self.said(client, client_frame(BINARY, beat, MASK)), server_frame(BINARY, beat))
        self.assertEqual(self.said(self.door.connect(), b"G", bytes(3 + ord("G")), beat), beat)

    @given(st.integers(-(2**15), 2**15 - 1), st.text("due.-0123"))
    @runs(200)
    def test_routes_and_names_map_one_to_one(self, route: int, name: str) -> None:
        """Each route has one name, and each name one route at most."""
        form = FrameLayout(Due(routes=ROUTES))
        self.assertEqual(form.route_of(form.meaning(route)[1]), route)
        for each in (name, f"due.{name}"):
            found = form.route_of(each)
            self.assertTrue(found is None or form.meaning(found)[1] == each)

    def test_parser_handles_chunking_and_corruption(self) -> None:
        """See ``assert_parses``."""
        self.assert_parses(lambda: (HELLO, HEARTBEAT, bytes(4), EMPTY, SHORT, HELLO), b"\xff" * 4)

    def test_duplicate_route_and_unused_section_are_errors(self) -> None:
        """A route that is given twice, and a section for a protocol that is not spoken, are mistakes."""
        listener = Listener(address="tcp:0:interface=127.0.0.1", due=Due(routes=(*ROUTES, ROUTES[0])))
        found = "\n".join(problems(Config(listeners=(listener,))))
        self.assertIn("due: has no effect without due", found)
        self.assertIn("due.routes: a route is given twice", found)
