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
from relay.test.support.fixtures.http import ParsedResponse, parse_responses
from relay.test.support.fixtures.listener import MASK, ListenerHarness, request_head
from relay.test.support.samples.centrifuge_codes import (
    CLOSE_BAD_REQUEST,
    CLOSE_EXPIRED,
    CLOSE_FORCED,
    CLOSE_INVALID_TOKEN,
    CLOSE_NO_PONG,
    TOKEN_EXPIRED,
)
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.protobuf_fields import prefix_with_length, read_fields, varint
from relay.wire.websocket import TEXT, client_frame

CONFIG = Config(timing=Timing(resume_window_s=30), channels=(ChannelRule(pattern="kept.**", history=ChannelHistory()),))


class Node:
    def __init__(self, core: Core | None = None, **options: Any) -> None:
        self.core = core or Core(CONFIG)
        site = Site(http_transports.routes(self.core.hub))
        self.door = ListenerHarness("centrifuge", "websocket", "http", site=site, **options)
        self.door.listener_context.gate = self.core.gate

    def turn(self) -> None:
        self.core.pass_time(0.1)
        self.door.turn()
        self.door.turn()

    def ask(self, path: str, body: bytes = b"", method: str = "POST", **headers: str) -> Any:
        transport = self.door.connect()
        fields = {"Host": "x", "Content-Length": str(len(body)), **headers}
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
        transport.feed(f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body)
        self.turn()
        return transport

    def answer(self, path: str, body: bytes = b"", method: str = "POST", **headers: str) -> ParsedResponse:
        (answer,) = parse_responses(self.ask(path, body, method, **headers).take())
        return answer


class Stream:
    """A streaming HTTP response that carries JSON messages."""

    def __init__(self, node: Node, path: str, *commands: Json, method: str = "POST", query: str = "") -> None:
        self.node = node
        body = b"\n".join(json.dumps(message).encode() for message in commands)
        self.transport = node.ask(path + query, body, method)
        self.head, _, rest = self.transport.take().partition(b"\r\n\r\n")
        self.first_messages = self.read(rest)

    def read(self, data: bytes) -> list[Json]:
        return [json.loads(line.removeprefix(b"data: ")) for line in data.splitlines() if line]

    def receive(self) -> list[Json]:
        self.node.turn()
        return self.read(self.transport.take())

    def send(self, *commands: Json, node: Node | None = None) -> int:
        """Send commands to the emulation endpoint, and return the HTTP status."""
        connect = next(message["connect"] for message in self.first_messages if "connect" in message)
        data = "\n".join(json.dumps(message) for message in commands)
        body = {"session": connect["session"], "node": connect["node"], "data": data}
        return (node or self.node).answer("/emulation", json.dumps(body).encode()).status


CONNECT: Json = {"id": 1, "connect": {"name": "test"}}


class BidirectionalTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = Node()

    def test_clients_interoperate_over_streaming_and_sse(self) -> None:
        lines = Stream(self.node, "/connection/http_stream", CONNECT, {"id": 2, "subscribe": {"channel": "news:a"}})
        self.assertIn(b"200 OK", lines.head)
        self.assertEqual([message["id"] for message in lines.first_messages], [1, 2])

        query = "?cf_connect=" + json.dumps(CONNECT).replace(" ", "")
        events = Stream(self.node, "/connection/sse", method="GET", query=query)
        self.assertIn(b"Content-Type: text/event-stream", events.head)
        self.assertEqual(events.send({"id": 2, "subscribe": {"channel": "news:a"}}), 204)
        self.assertEqual(events.receive(), [{"id": 2, "subscribe": {}}])

        self.assertEqual(lines.send({"id": 3, "publish": {"channel": "news:a", "data": {"a": 1}}}), 204)
        pub, reply = lines.receive()
        self.assertEqual((pub["push"]["pub"]["data"], reply), ({"a": 1}, {"id": 3, "publish": {}}))
        self.assertEqual(events.receive(), [pub])

    def test_protobuf_streams_are_length_prefixed(self) -> None:
        connect = prefix_with_length(b"\x08\x01\x22\x00")
        kind = "application/octet-stream"
        transport = self.node.ask("/connection/http_stream", connect, Content_Type=kind)
        head, _, reply = transport.take().partition(b"\r\n\r\n")
        self.assertIn(b"Content-Type: application/octet-stream", head)
        connect_result: Any = dict(read_fields(dict(read_fields(reply[1:]))[5]))  # type: ignore[arg-type]

        body = varint(2 << 3 | 2) + prefix_with_length(connect_result[9])
        subscribe = prefix_with_length(b"\x08\x02\x2a\x03\x0a\x01a")
        body += varint(3 << 3 | 2) + prefix_with_length(subscribe)
        self.assertEqual(self.node.answer("/emulation", body, Content_Type=kind).status, 204)
        self.node.turn()
        self.assertEqual(transport.take(), prefix_with_length(b"\x08\x02\x32\x00"))

    def test_sending_needs_session_secret(self) -> None:
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        secret, session, realm = stream.first_messages[0]["connect"]["session"].split("/")
        guest = self.node.core.connect("ann")
        native_session = guest.connection.session.id
        command = json.dumps({"id": 2, "publish": {"channel": "a", "data": 1}})
        for address in (
            f"x/{session}/{realm}",
            f"/{session}/{realm}",
            f"{secret}/{session}/other",
            f"{secret}/{native_session}/{realm}",
            f"{secret}/s-77/{realm}",
            session,
            "",
            "é",
        ):
            body = json.dumps({"session": address, "data": command}).encode()
            self.assertEqual(self.node.answer("/emulation", body).status, 404, address)
        self.assertEqual((stream.receive(), guest.inbox), ([], []))

        for body in (b"", b"{}", b"[1]", b'{"session":1}', b'{"session":"a","data":{}}', b"\xff\xff"):
            self.assertEqual(self.node.answer("/emulation", body).status, 400, body)
        self.assertEqual(self.node.answer("/emulation", b"{" + b" " * 70_000).status, 413)

        stream.transport.lose()
        self.assertEqual(stream.send({"id": 2, "publish": {"channel": "a", "data": 1}}), 404)

    @given(st.binary(max_size=80) | st.integers(0, 2**32))
    @runs(200)
    def test_garbage_causes_no_internal_error(self, body: bytes | int) -> None:
        node = Node()
        stream = Stream(node, "/connection/http_stream", CONNECT)
        if isinstance(body, int):
            valid_body = {
                "session": stream.first_messages[0]["connect"]["session"],
                "data": '{"id":2,"subscribe":{"channel":"a"}}',
            }
            body = mutated(json.dumps(valid_body).encode(), random.Random(body))
        self.assertIn(node.answer("/emulation", body).status, (204, 400, 404))
        node.ask("/connection/http_stream", body)
        node.ask("/connection/uni_sse", body)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_commands_may_reach_any_node(self) -> None:
        cluster = MessageCluster(2, CONFIG)
        one, two = (Node(core) for core in cluster.cores.values())
        stream = Stream(one, "/connection/http_stream", CONNECT)
        connect = stream.first_messages[0]["connect"]
        body = json.dumps({"session": connect["session"], "data": '{"id":2,"subscribe":{"channel":"a"}}'}).encode()

        transport = two.ask("/emulation", body)
        cluster.settle()
        self.assertTrue(transport.take().startswith(b"HTTP/1.1 204 "))
        one.door.turn()
        cluster.settle()
        self.assertEqual(stream.receive(), [{"id": 2, "subscribe": {}}])

    def test_close_code_arrives_as_push(self) -> None:
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        (session,) = self.node.core.hub.sessions.values()
        session.close(kinds.KICKED, "enough")
        self.assertEqual(stream.receive(), [{"push": {"disconnect": {"code": CLOSE_FORCED, "reason": "enough"}}}])

        stream = Stream(self.node, "/connection/http_stream", {"id": 1, "publish": {"channel": "a", "data": 1}})
        self.assertEqual(stream.first_messages[-1]["push"]["disconnect"]["code"], CLOSE_BAD_REQUEST)

        for error, codes in (
            (Expired("it has"), [TOKEN_EXPIRED, CLOSE_EXPIRED]),
            (Unauthenticated("no"), [CLOSE_INVALID_TOKEN]),
        ):
            self.node.core.identify = _raising(error)
            stream = Stream(self.node, "/connection/sse", method="GET", query="?cf_connect=" + _text(CONNECT))
            failures = [message.get("error") or message["push"]["disconnect"] for message in stream.first_messages]
            self.assertEqual([message["code"] for message in failures], codes)

    def test_unanswered_ping_closes_session(self) -> None:
        stream = Stream(self.node, "/connection/http_stream", CONNECT)
        for _ in range(5):
            self.node.core.pass_time(40)
            self.assertIn({}, stream.receive())
            self.assertEqual(stream.send({}), 204)
        self.node.core.pass_time(100)
        self.assertEqual(stream.receive()[-1]["push"]["disconnect"]["code"], CLOSE_NO_PONG)

    def test_allowed_origins_may_connect(self) -> None:
        page = "https://shop.example"
        self.assertEqual(self.node.answer("/connection/http_stream", b"{}", Origin=page).status, 403)
        self.assertEqual(self.node.answer("/emulation", b"{}", Origin=page).status, 403)

        self.node = Node(websocket=WebSocket(origins=(page,)))
        answer = self.node.answer("/emulation", b"", "OPTIONS", Origin=page)
        self.assertEqual((answer.status, answer.headers[b"access-control-allow-origin"]), (204, page.encode()))


class UnidirectionalTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = Node()
        claims = "e30.eyJjaGFubmVscyI6WyJrZXB0OmEiXX0.x"  # {"channels": ["kept:a"]}
        self.request: Json = {"token": claims, "subs": {"news:a": {}}}

    def assert_connect_reply(self, first: list[Json]) -> Json:
        (reply,) = first
        self.assertEqual(set(reply), {"connect"})
        self.assertEqual(set(reply["connect"]["subs"]), {"kept:a", "news:a"})
        self.assertNotIn("pong", reply["connect"])
        connect_result: Json = reply["connect"]
        return connect_result

    def test_one_way_http_delivers_unwrapped_pushes(self) -> None:
        for path in ("uni_http_stream", "uni_sse"):
            stream = Stream(self.node, f"/connection/{path}", self.request)
            self.assert_connect_reply(stream.first_messages)
            self.node.core.connect("ann").send(kinds.PUBLISH, "news.a", 1)
            (push,) = stream.receive()
            self.assertEqual((push["channel"], push["pub"]["data"]), ("news:a", 1))

            self.node.core.pass_time(200)
            self.assertEqual({json.dumps(message) for message in stream.receive()}, {"{}"})

            next(iter(self.node.core.hub.sessions.values())).close(kinds.KICKED, "enough")
            self.assertEqual(stream.receive(), [{"disconnect": {"code": CLOSE_FORCED, "reason": "enough"}}])
        query = "?cf_connect=" + _text(self.request)
        self.assert_connect_reply(Stream(self.node, "/connection/uni_sse", method="GET", query=query).first_messages)

    def test_filters_are_given_at_connect(self) -> None:
        options = {"tf": {"key": "t", "cmp": "eq", "val": "a"}}
        stream = Stream(self.node, "/connection/uni_sse", {"subs": {"news:a": options}})
        for number, tag in enumerate("ab"):
            self.node.core.connect("ann").send(kinds.PUBLISH, "news.a", number, tags={"t": tag})
        self.assertEqual([message["pub"]["data"] for message in stream.receive()], [0])

        stream = Stream(self.node, "/connection/uni_sse", {"subs": {"news:a": {"tf": {"op": "xor"}}}})
        (last,) = stream.first_messages
        self.assertEqual(last["disconnect"]["code"], CLOSE_BAD_REQUEST)
        self.assertIn("news:a: a filter's op", last["disconnect"]["reason"])

    def test_one_way_websocket_delivers_messages(self) -> None:
        transport = self.node.door.connect()
        transport.feed(request_head("/connection/uni_websocket", ""))
        self.assertTrue(transport.take().startswith(b"HTTP/1.1 101 "))
        transport.feed(client_frame(TEXT, json.dumps(self.request).encode(), MASK))
        self.node.turn()
        self.assertIn(b'{"connect":{', transport.take())

        self.node.core.connect("ann").send(kinds.PUBLISH, "news.a", 1)
        self.node.turn()
        self.assertIn(b'{"channel":"news:a","pub":{"data":1', transport.take())

        transport.feed(client_frame(TEXT, b"{}", MASK))
        self.node.turn()
        self.assertIn((CLOSE_BAD_REQUEST).to_bytes(2), transport.take())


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
