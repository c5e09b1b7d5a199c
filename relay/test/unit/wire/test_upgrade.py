"""Compares the fast WebSocket opening handshake (``relay.wire.upgrade``) with Autobahn's."""

from __future__ import annotations

from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import WebSocket
from relay.protocols.websocket_autobahn import AutobahnProtocol
from relay.test.support.fixtures.listener import MASK, ListenerHarness, publication, request_head, websocket_frames
from relay.wire import kinds, upgrade
from relay.wire.websocket import CLOSE, client_frame, close_payload

KEY = "AQIDBAUGBwgJCgsMDQ4PEC=="
TRAILING_FRAMES = websocket_frames(publication("one"), publication("two")) + client_frame(
    CLOSE, close_payload(1000, ""), MASK
)

CHROME = """GET /ws?x=1 HTTP/1.1
Host: localhost:8080
Connection: Upgrade
Pragma: no-cache
Cache-Control: no-cache
User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36
Upgrade: websocket
Origin: http://localhost:8080
Sec-WebSocket-Version: 13
Accept-Encoding: gzip, deflate, br, zstd
Accept-Language: en-US,en;q=0.9
Cookie: a=b; c="d"
Sec-WebSocket-Key: AQIDBAUGBwgJCgsMDQ4PEC==
Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits
Sec-WebSocket-Protocol: relay.v1.json
"""
FIREFOX = """GET /ws HTTP/1.1
Host: localhost:8080
User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:133.0) Gecko/20100101 Firefox/133.0
Accept: */*
Accept-Language: en-US,en;q=0.5
Accept-Encoding: gzip, deflate, br, zstd
Sec-WebSocket-Version: 13
Origin: http://localhost:8080
Sec-WebSocket-Protocol: relay.v1.json, relay.v1.bin
Sec-WebSocket-Extensions: permessage-deflate
Sec-WebSocket-Key: AQIDBAUGBwgJCgsMDQ4PEC==
Connection: keep-alive, Upgrade
Sec-Fetch-Dest: empty
Upgrade: websocket
"""
BARE = f"""GET /ws HTTP/1.1
Host: [::1]:8080
Upgrade: websocket
Connection: Upgrade
Sec-WebSocket-Key: {KEY}
Sec-WebSocket-Version: 13
Sec-WebSocket-Protocol: relay.v1.bin
"""


def head_of(text: str) -> bytes:
    """A request head from lines."""
    return text.replace("\n", "\r\n").encode() + b"\r\n"


noise = st.text(st.characters(max_codepoint=0x17F), max_size=12)
near = st.text("upgradewbsockt,;= /:.-_[]13AZ+\t\x0b\x0c\x1c\x85\xa0\r\n", max_size=14)
odd = st.one_of(noise, near)
VALUES: dict[str, list[str]] = {
    "Host": ["relay.example:8080", "a", "[::1]:80", "[::1]", "a:", "a:99999", "a:x", "a:b:1", ""],
    "Upgrade": ["websocket", "WebSocket", " websocket\t", "h2c, websocket", "h2c"],
    "Connection": ["Upgrade", "keep-alive, Upgrade", "Upgrade, close", "close"],
    "Sec-WebSocket-Version": ["13", " 13 ", "+13", "1_3", "013", "8", "13, 8"],
    "Sec-WebSocket-Key": [KEY, KEY[:-1], "=" * 24, KEY.replace("A", "-"), f" {KEY}", "\u0661" * 22 + "=="],
    "Sec-WebSocket-Protocol": [
        "relay.v1.bin",
        "relay.v1.json",
        "mqtt, relay.v1.bin",
        "relay.v1.bin,relay.v1.bin",
        "relay.v1.bin,",
        "mqtt",
    ],
    "Origin": [
        "http://relay.example:8080",
        "https://a",
        "null",
        "http://",
        "http://a:99999",
        "http://[a]",
        "http://[::1]",
        "file://x",
        "http://a:",
        "http://relay.example:8080/x",
        "HTTP://RELAY.example:8080",
    ],
    "Sec-WebSocket-Extensions": [
        "permessage-deflate",
        "permessage-deflate; client_max_window_bits",
        "x-webkit-deflate-frame",
        "permessage-deflate; client_max_window_bits=99",
        "permessage-deflate; nonsense",
        "permessage-bzip2",
    ],
    "X-Forwarded-For": ["192.0.2.1"],
    "Content-Length": ["5"],
}
REQUESTS = [
    "GET /ws HTTP/1.1",
    "GET /ws?a=b&c HTTP/1.1",
    "GET /other HTTP/1.1",
    "GET /ws#x HTTP/1.1",
    "GET //ws HTTP/1.1",
    "GET http://a/ws HTTP/1.1",
    "GET /ws HTTP/1.0",
    "get /ws HTTP/1.1",
    "PUT /ws HTTP/1.1",
    "GET /ws;p HTTP/1.1",
    "GET  /ws HTTP/1.1",
    "GET /ws HTTP/1.1 ",
    "GET /ws?[ HTTP/1.1",
    "GET /%77s HTTP/1.1",
]
USUAL = {
    "Host": "relay.example:8080",
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": KEY,
    "Sec-WebSocket-Protocol": "relay.v1.bin",
}
ORIGINS = [(), ("http://relay.*", "https://a"), ("*",)]


@st.composite
def heads(draw: st.DrawFn) -> bytes:
    """Generate a typical request head with up to three unusual headers."""
    lines = list(USUAL.items())
    for _ in range(draw(st.integers(0, 3))):
        name = draw(st.sampled_from(list(VALUES)))
        value = draw(st.one_of(st.sampled_from(VALUES[name]), odd))
        change = draw(st.sampled_from(["replace", "replace", "replace", "again", "leave out"]))
        if change != "again":
            lines = [line for line in lines if line[0] != name]
        if change != "leave out":
            lines.insert(draw(st.integers(0, len(lines))), (name, value))

    colon = draw(st.sampled_from([": "] * 6 + [":", " : ", ":\t", ""]))
    end = draw(st.sampled_from(["\r\n"] * 12 + ["\n", "\r", "\x0b", "\r\n "]))
    fold = draw(st.sampled_from([str] * 4 + [str.lower, str.upper]))
    usual = st.just(REQUESTS[0])
    others = odd.map(lambda text: f"GET /ws{text} HTTP/1.1")
    request = draw(st.one_of(usual, usual, usual, st.sampled_from(REQUESTS), others))
    text = request + "\r\n" + "".join(fold(name) + colon + value + end for name, value in lines) + "\r\n"
    return text.encode("utf-8", "replace")


def transcript(case: SynchronousTestCase, data: bytes, use_fast_path: object, **options: Any) -> tuple[list[Any], bool]:
    """Return what the client and the core observe of a connection, and whether Autobahn handled it."""
    fallbacks: list[Any] = []
    listener = ListenerHarness("websocket", **options)
    factory = listener.listener_context.websockets
    assert factory is not None
    real_opening = factory.build_handshake_protocol

    def opening(arrival: Any) -> AutobahnProtocol:
        fallbacks.append(arrival)
        return real_opening(arrival)

    case.patch(factory, "build_handshake_protocol", opening)
    case.patch(upgrade, "read", REAL_READ if use_fast_path else lambda head: None)
    transport = listener.connect()
    transport.feed(data)
    listener.turn()

    observed: list[Any] = [
        transport.take(),
        transport.ended,
        listener.listener_context.refused,
        type(transport.protocol).__name__,
    ]
    observed += [
        [
            connection.names,
            connection.peer.transport,
            connection.peer.dialect,
            connection.peer.ended,
            len(connection.errors),
        ]
        for connection in listener.gate.connections
    ]
    transport.lose()
    observed += [listener.listener_context.open, len(listener.wheel)]
    return observed, bool(fallbacks)


REAL_READ = upgrade.read


class UpgradeTests(SynchronousTestCase):
    @settings(max_examples=500)
    @given(heads(), st.booleans(), st.sampled_from(ORIGINS), st.booleans())
    @example(request_head(), False, (), False)
    def test_as_its_plain_twin(
        self, head: bytes, compression: bool, origins: tuple[str, ...], with_frames: bool
    ) -> None:
        """The fast handshake behaves exactly like Autobahn's for any request."""
        options = WebSocket(compression=compression, origins=origins)
        data = head + TRAILING_FRAMES if with_frames else head
        fast, _ = transcript(self, data, True, websocket=options)
        self.assertEqual(fast, transcript(self, data, False, websocket=options)[0])

    def test_each_header_value_matches_autobahn(self) -> None:
        heads = [request_head(headers={name: value}) for name, values in VALUES.items() for value in values]
        heads += [request_head().replace(REQUESTS[0].encode(), line.encode()) for line in REQUESTS]
        for head in heads:
            for origins in ORIGINS:
                fast, _ = transcript(self, head, True, websocket=WebSocket(origins=origins))
                reference, _ = transcript(self, head, False, websocket=WebSocket(origins=origins))
                self.assertEqual(fast, reference, head)

    def test_usual_clients_take_fast_path(self) -> None:
        for text in (CHROME, FIREFOX, BARE):
            for compression in (False, True):
                options = WebSocket(compression=compression, origins=("http://localhost*",))
                observed, used_autobahn = transcript(self, head_of(text), True, websocket=options)
                self.assertIn(b" 101 ", observed[0])
                self.assertEqual(
                    used_autobahn, (compression and "deflate;" in text) or (compression and text is FIREFOX)
                )

    def test_request_fields_are_parsed(self) -> None:
        self.assertEqual(
            upgrade.read(head_of(FIREFOX.replace("/ws", "/a/b?c"))),
            upgrade.Request(
                "/a/b",
                "localhost:8080",
                "http://localhost:8080",
                [kinds.SUBPROTOCOL_JSON, kinds.SUBPROTOCOL_BINARY],
                KEY,
                True,
            ),
        )

    def test_accept_key_matches_rfc_example(self) -> None:
        request = upgrade.Request("/", "a", "", ["p"], "dGhlIHNhbXBsZSBub25jZQ==", False)
        self.assertIn(b"\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n", upgrade.response(request, "p"))

    def test_long_heads_take_no_time(self) -> None:
        """The regular expression must not backtrack on long, nearly valid heads."""
        for filler in (b"a" * 60_000, b"X: y\r\n" * 10_000 + b"Z", b"X:" + b" " * 60_000, b":" * 60_000):
            self.assertIsNone(upgrade.read(b"GET /ws HTTP/1.1\r\n" + filler + b"\x00\r\n\r\n"))
