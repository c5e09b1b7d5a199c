"""Tests for Centrifuge's HTTP transports. ``test_centrifuge_clients`` tests them with a real SDK."""

from __future__ import annotations

import json
import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge import http_transports
from relay.config import ChannelHistory, ChannelRule, Config, Timing, WebSocket
from relay.core.identity import Identity
from relay.errors import Expired, Unauthenticated
from relay.http.site import Site
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.centrifuge import Json
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.http import Answer, answers
from relay.test.support.fixtures.listener import MASK, Door, request_head
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.protobuf_fields import read_fields, sized, varint
from relay.wire.websocket import TEXT, client_frame

CONFIG = Config(timing=Timing(resume_window_s=30), channels=(ChannelRule(pattern="kept.**", history=ChannelHistory()),))


class Node:
    """Core and listener."""

    def __init__(self, core: Core | None = None, **options: Any) -> None:
        self.core = core or Core(CONFIG)
        site = Site(http_transports.routes(self.core.hub))
        self.door = Door("centrifuge", "websocket", "http", site=site, **options)
        self.door.listener_context.gate = self.core.gate

    def turn(self) -> None:
        """The end of a turn of both."""
        self.core.pass_time(0.1)
        self.door.turn()
        self.door.turn()

    def ask(self, path: str, body: bytes = b"", method: str = "POST", **headers: str) -> Any:
        """Send a request."""
        transport = self.door.connect()
        fields = {"Host": "x", "Content-Length": str(len(body)), **headers}
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
        transport.feed(f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        self.turn()
        return transport

    def answer(self, path: str, body: bytes = b"", method: str = "POST", **headers: str) -> Answer:
        """The response, which is whole."""
        (answer,) = answers(self.ask(path, body, method, **headers).take())
        return answer


class Stream:
    """A response that goes on, as JSON."""

    def __init__(self, node: Node, path: str, *said: Json, method: str = "POST", query: str = "") -> None:
        self.node = node
        body = b"\n".join(json.dumps(each).encode() for each in said)
        self.transport = node.ask(path + query, body, method)
        self.head, _, rest = self.transport.take().partition(b"\r\n\r\n")
        self.first = self.read(rest)

    def read(self, data: bytes) -> list[Json]:
        """Its parts."""
        return [json.loads(line.removeprefix(b"data: ")) for line in data.splitlines() if line]

    def heard(self) -> list[Json]:
        """What came since."""
        self.node.turn()
        return self.read(self.transport.take())

    def say(self, *said: Json, node: Node | None = None) -> int:
        """Send commands by another request; its status."""
        connect = next(each["connect"] for each in self.first if "connect" in each)
        data = "\n".join(json.dumps(each) for each in said)
        body = {"session": connect["session"], "node": connect["node"], "data": data}
        return (node or self.node).answer("/emulation", json.dumps(body).encode()).status


CONNECT: Json = {"id": 1, "connect": {"name": "test"}}


class TwoWays(SynchronousTestCase):
    """A stream, and commands beside it."""

    def setUp(self) -> None:
        self.node = Node()

    def test_clients_interoperate_over_streaming_and_sse(self) -> None:
        """Connect, subscribe, publish and call, over lines and server-sent events; clients of both hear each other."""
        lines = Stream(self.node, "/connection/http_stream", CONNECT, {"id": 2, "subscribe": {"channel": "news:a"}})
        self.assertIn(b"200 OK", lines.head)
        self.assertEqual([each["id"] for each in lines.first], [1, 2])
        query = "?cf_connect=" + json.dumps(CONNECT).replace(" ", "")
        events = Stream(self.node, "/connection/sse", method="GET", query=query)
        self.assertIn(b"Content-Type: text/event-stream", events.head)
        self.assertEqual(events.say({"id": 2, "subscribe": {"channel": "news:a"}}), 204)
        self.assertEqual(events.heard(), [{"id": 2, "subscribe": {}}])
        self.assertEqual(lines.say({"id": 3, "publish": {"channel": "news:a", "data": {"a": 1}}}), 204)
        pub, reply = lines.heard()
        self.assertEqual((pub["push"]["pub"]["data"], reply), ({"a": 1}, {"id": 3, "publish": {}}))
        self.assertEqual(events.heard(), [pub])

    def test_protobuf_streams_are_length_prefixed(self) -> None:
        """The same with lengths."""
        connect = sized(b"\x08\x01\x22\x00")
        kind = "application/octet-stream"
        transport = self.node.ask("/connection/http_stream", connect, Content_Type=kind)
        head, _, reply = transport.take().partition(b"\r\n\r\n")
        self.assertIn(b"Content-Type: application/octet-stream", head)
        found: Any = dict(read_fields(dict(read_fields(reply[1:]))[5]))  # type: ignore[arg-type]
        body = varint(2 << 3 | 2) + sized(found[9])
        subscribe = sized(b"\x08\x02\x2a\x03\x0a\x01a")
        body += varint(3 << 3 | 2) + sized(subscribe)
        self.assertEqual(self.node.answer("/emulation", body, Content_Type=kind).status, 204)
        self.node.turn()
        self.assertEqual(transport.take(), sized(b"\x08\x02\x32\x00"))

    def test_sending_needs_session_secret(self) -> None:
        """Only who knows the secret of a session can send for it; other clients' sessions take nothing."""
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        secret, session, realm = stream.first[0]["connect"]["session"].split("/")
        guest = self.node.core.guest("ann")
        mine = guest.connection.session.id
        command = json.dumps({"id": 2, "publish": {"channel": "a", "data": 1}})
        for address in (
            f"x/{session}/{realm}",
            f"/{session}/{realm}",
            f"{secret}/{session}/other",
            f"{secret}/{mine}/{realm}",
            f"{secret}/s-77/{realm}",
            session,
            "",
            "é",
        ):
            body = json.dumps({"session": address, "data": command}).encode()
            self.assertEqual(self.node.answer("/emulation", body).status, 404, address)
        self.assertEqual((stream.heard(), guest.got), ([], []))
        for body in (b"", b"{}", b"[1]", b'{"session":1}', b'{"session":"a","data":{}}', b"\xff\xff"):
            self.assertEqual(self.node.answer("/emulation", body).status, 400, body)
        self.assertEqual(self.node.answer("/emulation", b"{" + b" " * 70_000).status, 413)
        stream.transport.lose()
        self.assertEqual(stream.say({"id": 2, "publish": {"channel": "a", "data": 1}}), 404)

    @given(st.binary(max_size=80) | st.integers(0, 2**32))
    @runs(200)
    def test_garbage_causes_no_internal_error(self, body: bytes | int) -> None:
        """Whatever is sent for a session, or to begin one, is answered without an error of our own."""
        node = Node()
        stream = Stream(node, "/connection/http_stream", CONNECT)
        if isinstance(body, int):
            known = {"session": stream.first[0]["connect"]["session"], "data": '{"id":2,"subscribe":{"channel":"a"}}'}
            body = mutated(json.dumps(known).encode(), random.Random(body))
        self.assertIn(node.answer("/emulation", body).status, (204, 400, 404))
        node.ask("/connection/http_stream", body)
        node.ask("/connection/uni_sse", body)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_commands_may_reach_any_node(self) -> None:
        """Commands may reach any node of a cluster."""
        cluster = MessageCluster(2, CONFIG)
        one, two = (Node(core) for core in cluster.cores.values())
        stream = Stream(one, "/connection/http_stream", CONNECT)
        connect = stream.first[0]["connect"]
        body = json.dumps({"session": connect["session"], "data": '{"id":2,"subscribe":{"channel":"a"}}'}).encode()
        transport = two.ask("/emulation", body)
        cluster.settle()
        self.assertTrue(transport.take().startswith(b"HTTP/1.1 204 "))
        one.door.turn()
        cluster.settle()
        self.assertEqual(stream.heard(), [{"id": 2, "subscribe": {}}])

    def test_close_code_arrives_as_push(self) -> None:
        """What is a close code on a WebSocket comes as a push; a token that has expired is an error before."""
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        (session,) = self.node.core.hub.sessions.values()
        session.close(kinds.KICKED, "enough")
        self.assertEqual(stream.heard(), [{"push": {"disconnect": {"code": 3503, "reason": "enough"}}}])
        stream = Stream(self.node, "/connection/http_stream", {"id": 1, "publish": {"channel": "a", "data": 1}})
        self.assertEqual(stream.first[-1]["push"]["disconnect"]["code"], 3501)
        for error, codes in ((Expired("it has"), [109, 3005]), (Unauthenticated("no"), [3500])):
            self.node.core.identify = _raising(error)
            stream = Stream(self.node, "/connection/sse", method="GET", query="?cf_connect=" + _text(CONNECT))
            found = [each.get("error") or each["push"]["disconnect"] for each in stream.first]
            self.assertEqual([each["code"] for each in found], codes)

    def test_unanswered_ping_closes_session(self) -> None:
        """Who does not answer pings by another request is gone."""
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        for _ in range(5):
            self.node.core.pass_time(40)
            self.assertIn({}, stream.heard())
            self.assertEqual(stream.say({}), 204)
        self.node.core.pass_time(100)
        self.assertEqual(stream.heard()[-1]["push"]["disconnect"]["code"], 3012)

    def test_allowed_origins_may_connect(self) -> None:
        """Pages that may open a WebSocket may do this."""
        page = "https://shop.example"
        self.assertEqual(self.node.answer("/connection/http_stream", b"{}", Origin=page).status, 403)
        self.assertEqual(self.node.answer("/emulation", b"{}", Origin=page).status, 403)
        self.node = Node(websocket=WebSocket(origins=(page,)))
        answer = self.node.answer("/emulation", b"", "OPTIONS", Origin=page)
        self.assertEqual((answer.status, answer.headers[b"access-control-allow-origin"]), (204, page.encode()))


class OneWay(SynchronousTestCase):
    """Clients that connect and listen."""

    def setUp(self) -> None:
        self.node = Node()
        claims = "e30.eyJjaGFubmVscyI6WyJrZXB0OmEiXX0.x"  # {"channels": ["kept:a"]}
        self.request: Json = {"token": claims, "subs": {"news:a": {}}}

    def expected(self, first: list[Json]) -> Json:
        """The reply to connect."""
        (reply,) = first
        self.assertEqual(set(reply), {"connect"})
        self.assertEqual(set(reply["connect"]["subs"]), {"kept:a", "news:a"})
        self.assertNotIn("pong", reply["connect"])
        found: Json = reply["connect"]
        return found

    def test_one_way_http_delivers_unwrapped_pushes(self) -> None:
        """Pushes without a wrapper, in the server's subscriptions; pings need no answer."""
        for path in ("uni_http_stream", "uni_sse"):
            stream = Stream(self.node, f"/connection/{path}", self.request)
            self.expected(stream.first)
            self.node.core.guest("ann").send(kinds.PUBLISH, "news.a", 1)
            (push,) = stream.heard()
            self.assertEqual((push["channel"], push["pub"]["data"]), ("news:a", 1))
            self.node.core.pass_time(200)
            self.assertEqual({json.dumps(each) for each in stream.heard()}, {"{}"})
            next(iter(self.node.core.hub.sessions.values())).close(kinds.KICKED, "enough")
            self.assertEqual(stream.heard(), [{"disconnect": {"code": 3503, "reason": "enough"}}])
        query = "?cf_connect=" + _text(self.request)
        self.expected(Stream(self.node, "/connection/uni_sse", method="GET", query=query).first)

    def test_filters_are_given_at_connect(self) -> None:
        """What a client wants of a channel it says when it connects; a filter that cannot be is a broken command."""
        wish = {"tf": {"key": "t", "cmp": "eq", "val": "a"}}
        stream = Stream(self.node, "/connection/uni_sse", {"subs": {"news:a": wish}})
        for number, tag in enumerate("ab"):
            self.node.core.guest("ann").send(kinds.PUBLISH, "news.a", number, tags={"t": tag})
        self.assertEqual([each["pub"]["data"] for each in stream.heard()], [0])
        stream = Stream(self.node, "/connection/uni_sse", {"subs": {"news:a": {"tf": {"op": "xor"}}}})
        (last,) = stream.first
        self.assertEqual(last["disconnect"]["code"], 3501)
        self.assertIn("news:a: a filter's op", last["disconnect"]["reason"])

    def test_one_way_websocket_delivers_messages(self) -> None:
        """The same as messages."""
        transport = self.node.door.connect()
        transport.feed(request_head("/connection/uni_websocket", ""))
        self.assertTrue(transport.take().startswith(b"HTTP/1.1 101 "))
        transport.feed(client_frame(TEXT, json.dumps(self.request).encode(), MASK))
        self.node.turn()
        self.assertIn(b'{"connect":{', transport.take())
        self.node.core.guest("ann").send(kinds.PUBLISH, "news.a", 1)
        self.node.turn()
        self.assertIn(b'{"channel":"news:a","pub":{"data":1', transport.take())
        transport.feed(client_frame(TEXT, b"{}", MASK))
        self.node.turn()
        self.assertIn((3501).to_bytes(2), transport.take())


def _text(value: Json) -> str:
    return json.dumps(value).replace(" ", "")


def _raising(error: Exception) -> Any:
    def identify(*_: object) -> Identity:
        raise error

    return identify


class CrossSiteTests(SynchronousTestCase):
    def test_image_request_opens_no_session(self):
        node = Node()
        for path in ("sse", "http_stream", "uni_sse", "uni_http_stream"):
            target = f"/connection/{path}?cf_connect=%7B%22id%22:1,%22connect%22:%7B%7D%7D"
            self.assertEqual(node.answer(target, method="GET", Sec_Fetch_Site="cross-site").status, 403)
        self.assertEqual(len(node.core.hub.sessions), 0)
