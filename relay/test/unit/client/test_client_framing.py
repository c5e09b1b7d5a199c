"""Tests for the client's address parsing and its stream and WebSocket framing."""

from __future__ import annotations

import ast
import hashlib
import re
from base64 import b64encode
from itertools import pairwise

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial import unittest

from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address, parse
from relay.client.transports.stream import StreamFraming
from relay.client.transports.websocket import HEAD_BYTES_MAX, WebSocketFraming, framing_for
from relay.errors import BadBody, ConfigError, FrameTooLarge, RelayError, RemoteProtocolError, Unavailable
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire import binary, kinds, text, websocket
from relay.wire.message import Message

MESSAGES = [Message(kinds.EVENT, "room.1", b"hello", kinds.TEXT), Message(kinds.PONG, seq=3)]


def fixed_bytes(size: int) -> bytes:
    """Return predictable bytes in place of random ones."""
    return bytes(range(size))


def handshake_response(
    subprotocol: str, *, status: str = "101 Switching Protocols", accept: str = "", more: str = ""
) -> bytes:
    """Build the server's response to a handshake whose key came from ``fixed_bytes``."""
    key = b64encode(fixed_bytes(16))
    good = b64encode(hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest()).decode()
    return (
        f"HTTP/1.1 {status}\r\nUpgrade: WebSocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {accept or good}\r\n"
        f"Sec-WebSocket-Protocol: {subprotocol}\r\n{more}\r\n"
    ).encode()


class AddressTests(unittest.TestCase):
    def test_every_scheme_is_parsed(self) -> None:
        for url, expected in {
            "tcp://h": Address("tcp", "h", 8000, ""),
            "tcp://[::1]:9/?form=json": Address("tcp", "::1", 9, "", "json"),
            "tls://h:9": Address("tls", "h", 9, ""),
            "unix:/run/relay.sock": Address("unix", "", 0, "/run/relay.sock"),
            "unix:///run/relay.sock?form=json": Address("unix", "", 0, "/run/relay.sock", "json"),
            "ws://h:8080": Address("ws", "h", 8080, "/ws"),
            "wss://h/a/b?x=1&form=json&y=2": Address("wss", "h", 443, "/a/b?x=1&y=2", "json"),
        }.items():
            self.assertEqual(parse(url), expected)
            self.assertEqual(parse(str(expected)), Address(*expected.__reduce__()[1][:4]))

    def test_invalid_address_gives_clear_error(self) -> None:
        for url, word in {
            "http://h": "tcp://",
            "h:8000": "tcp://",
            "tcp://:8000": "host",
            "tcp://h:x": "port",
            "unix:": "path",
            "tcp://h?form=xml": "form",
            "tcp://a:b@h": "user",
            "tcp://h/path": "path",
        }.items():
            self.assertIn(word, str(self.assertRaises(ConfigError, parse, url)))

    def test_list_of_urls_is_refused_with_the_remedy(self) -> None:
        self.assertIn("connect(*urls)", str(self.assertRaises(ConfigError, parse, ["tcp://a", "tcp://b"])))

    def test_limits_are_checked(self) -> None:
        for options in ({"request_timeout_s": 0.0}, {"pending_max": 0}, {"backoff_s_min": -1.0}):
            self.assertRaises(ConfigError, ClientOptions, **options)


class StreamTests(unittest.TestCase):
    def test_each_encoding_has_its_opening_bytes(self) -> None:
        for form, opening, encode in (
            ("binary", kinds.PREFACE, binary.encode_stream),
            ("json", b"", text.encode_line),
        ):
            framing = framing_for(Address("tcp", "h", 1, "", form), ClientOptions(frame_bytes_max=65_536), fixed_bytes)
            self.assertEqual((framing.opening, framing.ready), (opening, True))
            data = b"".join(map(encode, MESSAGES))
            self.assertEqual(framing.receive(data[:9]) + framing.receive(data[9:]), MESSAGES)
            self.assertEqual(
                [framing.encode(message) for message in MESSAGES], [encode(message) for message in MESSAGES]
            )
            self.assertEqual(framing.closing(), b"")

    def test_a_frame_over_the_limit_fails(self) -> None:
        framing = StreamFraming("binary", 1000)
        framing.receive(binary.encode_stream(Message(kinds.EVENT, "c", bytes(2000))))
        self.assertIsInstance(framing.failed, FrameTooLarge)


class WebSocketTests(unittest.TestCase):
    def framing(self, form: str = "binary") -> WebSocketFraming:
        """Return a framing that is waiting for the handshake response."""
        return WebSocketFraming(parse(f"ws://host:81/path?form={form}"), 65_536, fixed_bytes)

    def open(self, form: str = "binary") -> WebSocketFraming:
        """Return a framing that has completed its handshake."""
        framing = self.framing(form)
        subprotocol = kinds.SUBPROTOCOL_JSON if form == "json" else kinds.SUBPROTOCOL_BINARY
        self.assertEqual(framing.receive(handshake_response(subprotocol)), [])
        self.assertTrue(framing.ready)
        return framing

    def test_handshake_request_has_required_headers(self) -> None:
        lines = self.framing().opening.decode().split("\r\n")
        self.assertEqual(lines[0], "GET /path HTTP/1.1")
        for line in (
            "Host: host:81",
            "Upgrade: websocket",
            "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Protocol: relay.v1.bin",
            "Sec-WebSocket-Key: AAECAwQFBgcICQoLDA0ODw==",
        ):
            self.assertIn(line, lines)
        self.assertEqual(lines[-2:], ["", ""])

    @settings(max_examples=100)
    @given(st.sampled_from(["binary", "json"]), st.lists(st.integers(0, 400), max_size=8))
    def test_any_chunking_gives_the_same(self, form: str, cuts: list[int]) -> None:
        encode = text.encode_json if form == "json" else binary.encode_frame
        opcode = websocket.TEXT if form == "json" else websocket.BINARY
        frames = [websocket.server_frame(opcode, encode(message)) for message in MESSAGES]
        close = websocket.close_payload(4002, "drain")
        data = b"".join(
            [
                handshake_response(kinds.SUBPROTOCOL_JSON if form == "json" else kinds.SUBPROTOCOL_BINARY),
                frames[0],
                websocket.server_frame(websocket.PING, b"hi"),
                frames[1],
                websocket.server_frame(websocket.CLOSE, close),
            ]
        )

        framing = self.framing(form)
        ends = sorted({min(cut, len(data)) for cut in cuts} | {0, len(data)})
        messages = []
        for start, end in pairwise(ends):
            messages += framing.receive(data[start:end])
        self.assertEqual(messages, MESSAGES)
        self.assertIsNone(framing.failed)

        server = websocket.WebSocketMachine(True, 1000)
        self.assertEqual(server.receive(framing.output), [(websocket.PONG, b"hi"), (websocket.CLOSE, close)])
        self.assertEqual(framing.closing(), b"")

    def test_messages_out_are_masked(self) -> None:
        framing = self.open()
        server = websocket.WebSocketMachine(True, 1000)
        events = server.receive(framing.encode(MESSAGES[0]) + framing.closing())
        self.assertEqual(events[0], (websocket.BINARY, binary.encode_frame(MESSAGES[0])))
        self.assertEqual(websocket.close_of(events[1][1])[0], 1000)
        self.assertEqual(framing.closing(), b"")

    def test_answers_that_are_not_accepted(self) -> None:
        good = kinds.SUBPROTOCOL_BINARY
        for data, error, word in (
            (handshake_response(good, status="403 Forbidden"), Unavailable, "403 Forbidden"),
            (handshake_response(good, accept="AAAA"), RemoteProtocolError, "WebSocket"),
            (handshake_response("chat"), Unavailable, "relay.v1.bin"),
            (handshake_response(good, more="Sec-WebSocket-Extensions: x\r\n"), RemoteProtocolError, "extension"),
            (b"SSH-2.0-x\r\n\r\n", RemoteProtocolError, "HTTP"),
            (b"HTTP/1.1 101 " + bytes(HEAD_BYTES_MAX), RemoteProtocolError, "too long"),
        ):
            framing = self.framing()
            framing.receive(data)
            self.assertIsInstance(framing.failed, error)
            self.assertIn(word, str(framing.failed))
            self.assertFalse(framing.ready)

    def test_the_wrong_type_of_message_fails(self) -> None:
        framing = self.open()
        framing.receive(websocket.server_frame(websocket.TEXT, b"{}"))
        self.assertIsInstance(framing.failed, RemoteProtocolError)

    @settings(max_examples=100)
    @given(st.lists(st.binary(max_size=200), max_size=5), st.booleans())
    def test_garbage_fails_and_nothing_else(self, chunks: list[bytes], opened: bool) -> None:
        framing = self.open() if opened else self.framing()
        for chunk in chunks:
            if framing.failed is None:
                framing.receive(chunk)
        self.assertTrue(framing.failed is None or isinstance(framing.failed, RelayError))


class ComposeTests(unittest.TestCase):
    def test_values_and_fields_are_encoded(self) -> None:
        from relay.client.events import Event, compose

        for value, codec in ((b"\xff", "raw"), ("héllo", "text"), ({"a": [1, None]}, "json"), (None, "json")):
            event = Event(compose(kinds.PUBLISH, "c", value, {"ttl_ms": 5, "metadata": {"k": "v"}, "all": False}))
            self.assertEqual((event.value, event.codec), (value, codec))
            self.assertEqual(event.fields, {"ttl_ms": 5, "metadata": {"k": "v"}})

        packed = Event(compose(kinds.PUBLISH, "c", {"a": 1}, {}, "msgpack", ("no_echo",), ("crc32c", "gzip")))
        self.assertEqual((packed.value, packed.message.flags), ({"a": 1}, kinds.NO_ECHO))
        self.assertEqual(packed.message.get(kinds.FILTERS), (kinds.CRC32C, kinds.GZIP))
        self.assertEqual(Event(compose(kinds.PUBLISH, "c", b"\x08\x01", {}, "protobuf")).value, b"\x08\x01")

    def test_unsendable_message_gives_clear_error(self) -> None:
        from relay.client.events import compose

        for value, extras, codec, flags, filters in (
            (1, {"nope": 1}, None, (), ()),
            (1, {"ttl_ms": -1}, None, (), ()),
            (1, {"ttl_ms": True}, None, (), ()),
            (1, {}, "nope", (), ()),
            (1, {}, None, ("nope",), ()),
            (1, {}, None, (), ("nope",)),
            (object(), {}, None, (), ()),
            (1, {}, "text", (), ()),
            (1, {}, 300, (), ()),
        ):
            self.assertRaises(BadBody, compose, kinds.PUBLISH, "c", value, extras, codec, flags, filters)


class PageTests(unittest.TestCase):
    """Checks of the client's guide and reference."""

    def test_every_option_is_there_with_its_default(self) -> None:
        require("checkout")
        page = (DOCS / "reference/python-client.md").read_text("utf-8")
        section = page.split("### `relay.client.ClientOptions`")[1].split("\n### ")[0]
        documented = dict(re.findall(r"`(\w+): [^`]+ = ([^`]+)`", section))

        for name in ClientOptions.__struct_fields__:
            default = getattr(ClientOptions(), name)
            expected = repr(default)
            if name in ("tls", "secure", "kcp", "direct"):
                expected = f"{type(default).__name__}()"
            self.assertEqual(documented.get(name), expected, name)

    def test_documented_examples_compile(self) -> None:
        require("checkout")
        text = "".join((DOCS / page).read_text() for page in ("guides/clients.md", "reference/client-behavior.md"))
        programs = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
        self.assertEqual(len(programs), 4)
        for program in programs:
            compile(program, "<sample>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
