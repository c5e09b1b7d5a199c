"""Tests for parsing the PROXY protocol, and for how a listener uses the client address."""

from __future__ import annotations

import ipaddress
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Timing
from relay.errors import RemoteProtocolError
from relay.http.site import Route, Site
from relay.protocols.proxy_protocol import V1_BYTES_MAX, V2_BYTES_MAX, V2_SIGNATURE, ProxyInfo, parse
from relay.test.support.fixtures.http import parse_responses, respond_with_host
from relay.test.support.fixtures.listener import (
    CLIENT,
    ListenerHarness,
    binary_stream,
    publication,
    request_head,
    websocket_frames,
)
from relay.wire import kinds

PROXY_HOST = IPv4Address("TCP", "10.0.0.1", 4711)
PORTS = st.integers(0, 65_535)
REST = b"\x16\x03 and the rest"


def v1_header(source: Any, port: int, target: str = "") -> bytes:
    name = "TCP4" if source.version == 4 else "TCP6"
    target = target or ("127.0.0.1" if source.version == 4 else "::1")
    return f"PROXY {name} {source} {target} {port} 443\r\n".encode()


def v2_header(source: Any, port: int, more: bytes = b"", command: int = 0x21) -> bytes:
    family = 0x11 if source.version == 4 else 0x21
    body: bytes = source.packed + bytes(len(source.packed)) + port.to_bytes(2) + (443).to_bytes(2) + more
    return V2_SIGNATURE + bytes([command, family]) + len(body).to_bytes(2) + body


PREFIXES = [b"", b"PROXY ", b"PROXY TCP4 ", b"PROXY TCP6 ::1 ", V2_SIGNATURE, V2_SIGNATURE + b"\x21\x11"]
HEADERS = st.builds(
    lambda form, source, port: (form(source, port), source, port),
    st.sampled_from([v1_header, v2_header]),
    st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6)),
    PORTS,
)


class ParserTests(SynchronousTestCase):
    @settings(max_examples=200)
    @given(HEADERS)
    def test_round_trip(self, header):
        data, source, port = header
        info = parse(data + REST)
        assert info is not None
        self.assertEqual((ipaddress.ip_address(info.host), info.port, info.size), (source, port, len(data)))

    @settings(max_examples=60)
    @given(HEADERS)
    def test_truncated_header_needs_more_data(self, header):
        data, _, _ = header
        for end in range(len(data)):
            self.assertIsNone(parse(data[:end]), data[:end])

    @settings(max_examples=300)
    @given(st.sampled_from(PREFIXES), st.binary(max_size=120))
    def test_garbage_is_refused_or_bounded(self, prefix, data):
        try:
            info = parse(prefix + data)
        except RemoteProtocolError:
            return
        if info is None:
            self.assertLess(len(prefix + data), V2_BYTES_MAX)
        else:
            self.assertLessEqual(info.size, len(prefix + data))

    def test_unknown_and_local_headers_have_no_address(self):
        self.assertEqual(parse(b"PROXY UNKNOWN\r\n" + REST), ProxyInfo(15))
        self.assertEqual(parse(b"PROXY UNKNOWN ffff::1 ::1 1 2\r\n"), ProxyInfo(31))
        self.assertEqual(parse(V2_SIGNATURE + b"\x20\x00\x00\x00" + REST), ProxyInfo(16, own=True))
        self.assertEqual(parse(v2_header(ipaddress.ip_address("192.0.2.1"), 5, command=0x20)), ProxyInfo(28, own=True))

    def test_udp_and_unix_headers_have_no_address(self):
        for family, size in ((0x00, 0), (0x12, 12), (0x31, 216)):
            header = V2_SIGNATURE + bytes([0x21, family]) + size.to_bytes(2) + bytes(size)
            self.assertEqual(parse(header), ProxyInfo(16 + size))

    def test_trailing_fields_are_skipped(self):
        data = v2_header(ipaddress.ip_address("192.0.2.1"), 5, b"\x03\x00\x04abcd")
        self.assertEqual(parse(data + REST), ProxyInfo(len(data), "192.0.2.1", 5))

    def test_oversized_header_is_refused_early(self):
        """A text header has at most 107 bytes, and a binary header 4096."""
        self.assertIsNone(parse(b"PROXY UNKNOWN ".ljust(V1_BYTES_MAX - 1, b"x")))
        for data in (
            b"PROXY UNKNOWN ".ljust(V1_BYTES_MAX, b"x"),
            b"PROXY UNKNOWN ".ljust(V1_BYTES_MAX - 1, b"x") + b"\r\n",
            V2_SIGNATURE + b"\x21\x11" + (V2_BYTES_MAX - 15).to_bytes(2),
            V2_SIGNATURE + b"\x21\x11\xff\xff",
        ):
            self.assertRaises(RemoteProtocolError, parse, data)
        self.assertIsNone(parse(V2_SIGNATURE + b"\x21\x11" + (V2_BYTES_MAX - 16).to_bytes(2)))

    def test_malformed_headers_are_refused(self):
        for data in (
            b"PROXY  TCP4 1.2.3.4 1.2.3.4 1 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n",
            b"PROXY TCP4 ::1 1.2.3.4 1 2\r\n",
            b"PROXY TCP6 1.2.3.4 ::1 1 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 65536 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 01 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 -1 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 \xb2 2\r\n",
            b"PROXY TCP6 fe80::1%\x1b ::1 1 2\r\n",
            b"PROXY UDP4 1.2.3.4 1.2.3.4 1 2\r\n",
            b"PROXY \xff\r\n",
            b"proxy UNKNOWN\r\n",
            V2_SIGNATURE + b"\x11\x11\x00\x0c" + bytes(12),
            V2_SIGNATURE + b"\x22\x11\x00\x0c" + bytes(12),
            V2_SIGNATURE + b"\x21\x11\x00\x0b" + bytes(11),
            V2_SIGNATURE + b"\x21\x21\x00\x23" + bytes(35),
            b"GET / HTTP/1.1\r\n",
        ):
            self.assertRaises(RemoteProtocolError, parse, data)


class ListenerTests(SynchronousTestCase):
    HEADER = v2_header(ipaddress.ip_address(CLIENT.host), CLIENT.port)

    def test_peer_gets_client_address(self):
        for header in (self.HEADER, v1_header(ipaddress.ip_address(CLIENT.host), CLIENT.port)):
            door = ListenerHarness(proxy_protocol=True)
            transport = door.connect(PROXY_HOST)
            transport.feed(header + binary_stream(publication("one")), step=5)
            self.assertEqual((door.gate.last.names, door.gate.last.peer.address), (["one"], CLIENT.host))
            self.assertEqual([host for host, _ in door.gate.asked], [PROXY_HOST.host, CLIENT.host])

    def test_locality_follows_client_address(self):
        """A proxied client is never local. Only the proxy's own health check is."""
        on_this_machine = ipaddress.ip_address("127.0.0.1")
        for header, local in (
            (self.HEADER, False),
            (v2_header(on_this_machine, 5), False),
            (v1_header(on_this_machine, 5), False),
            (b"PROXY UNKNOWN\r\n", False),
            (V2_SIGNATURE + b"\x21\x00\x00\x00", False),
            (V2_SIGNATURE + b"\x21\x31\x00\xd8" + bytes(216), False),
            (V2_SIGNATURE + b"\x20\x00\x00\x00", True),
        ):
            door = ListenerHarness(proxy_protocol=True)
            door.connect(IPv4Address("TCP", "127.0.0.1", 5)).feed(header + binary_stream())
            self.assertEqual(door.gate.last.peer.local, local)

    def test_ipv4_mapped_address_is_unmapped(self):
        door = ListenerHarness(proxy_protocol=True)
        header = v2_header(ipaddress.ip_address("::ffff:192.0.2.7"), 5)
        door.connect(PROXY_HOST).feed(header + binary_stream())
        self.assertEqual(door.gate.last.peer.address, "192.0.2.7")

    def test_refused_client_is_closed(self):
        door = ListenerHarness(proxy_protocol=True)
        door.gate.refuse[CLIENT.host] = kinds.UNAUTHORIZED
        transport = door.connect(PROXY_HOST)
        transport.feed(self.HEADER + binary_stream())
        self.assertEqual((transport.ended, door.gate.connections, door.listener_context.refused), ("lost", [], 1))

    def test_connection_without_header_is_not_served(self):
        door = ListenerHarness(proxy_protocol=True)
        transport = door.connect(PROXY_HOST)
        transport.feed(binary_stream())
        self.assertEqual((transport.ended, door.gate.connections), ("lost", []))

    def test_unexpected_header_is_not_accepted(self):
        """Otherwise a client could choose its own address."""
        door = ListenerHarness()
        transport = door.connect()
        transport.feed(self.HEADER + binary_stream())
        self.assertEqual((transport.ended, door.gate.connections), ("lost", []))

    def test_second_header_is_rejected(self):
        door = ListenerHarness(proxy_protocol=True)
        transport = door.connect(PROXY_HOST)
        transport.feed(self.HEADER * 2 + binary_stream())
        self.assertEqual((transport.ended, door.gate.connections), ("lost", []))

    def test_slow_header_times_out(self):
        door = ListenerHarness(proxy_protocol=True, timing=Timing(handshake_timeout_s=3.0))
        transport = door.connect(PROXY_HOST)
        for byte in self.HEADER[:12]:
            transport.feed(bytes([byte]))
            door.pass_time(0.4)
        self.assertEqual((transport.ended, door.listener_context.open), ("aborted", 0))

    def test_http_and_websocket_see_client_address(self):
        door = ListenerHarness(
            "http", "websocket", site=Site([Route("GET", "/", respond_with_host)]), proxy_protocol=True
        )
        page = door.connect(PROXY_HOST)
        page.feed(self.HEADER + b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        (answer,) = parse_responses(page.take())
        door.connect(PROXY_HOST).feed(self.HEADER + request_head() + websocket_frames(publication()))
        self.assertEqual((answer.body, door.gate.last.peer.address), (CLIENT.host.encode(), CLIENT.host))
