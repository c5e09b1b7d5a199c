"""Tests for detecting local clients, and for client addresses forwarded by trusted proxies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address, UNIXAddress
from twisted.internet.interfaces import IAddress
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.site import metrics_handler
from relay.config import Http, Limits, Proxies, WebSocket
from relay.http.client_address import PROXY_HEADERS, ClientAddress, ClientAddressResolver, Headers, is_local_client
from relay.http.site import Route, Site
from relay.protocols.http.streaming import streaming_response
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.http import responding_with
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.fixtures.listener import ListenerHarness, request_head
from relay.wire import kinds

HOST = (b"host", b"localhost:8080")
LOOPBACK = IPv4Address("TCP", "127.0.0.1", 5)
CHAIN = Proxies(trusted=("127.0.0.1", "10.0.0.0/8"), hops_max=3)


def resolve_client(proxies: Proxies, *values: str, address: str = "127.0.0.1") -> str:
    """Return the client address for a request that has these values of the forwarding header."""
    headers = [HOST, *((proxies.header.encode(), value.encode("latin-1")) for value in values)]
    return ClientAddressResolver(proxies).client(address, headers).address


class MachineTests(SynchronousTestCase):
    def assert_local(self, local: bool, *headers: tuple[bytes, bytes], address: str = "127.0.0.1") -> None:
        self.assertIs(is_local_client(address, headers), local, (address, headers))

    def test_loopback_and_unix_sockets_are_local(self):
        for address, local in (
            ("127.0.0.1", True),
            ("127.8.8.8", True),
            ("::1", True),
            ("", True),
            ("192.0.2.7", False),
            ("10.0.0.1", False),
            ("::", False),
            ("nonsense", False),
        ):
            self.assert_local(local, HOST, address=address)
            self.assertIs(is_local_client(address, None), local)

    def test_host_header_must_name_this_host(self):
        for host, local in (
            (b"localhost", True),
            (b"127.0.0.1:8080", True),
            (b"[::1]:8080", True),
            (b"0.0.0.0:8080", True),
            (b"chat.example.org", False),
            (b"203.0.113.7", False),
            (b"", False),
            (b"localhost.evil.example", False),
        ):
            self.assert_local(local, (b"host", host))
        self.assert_local(False)
        self.assert_local(False, HOST, HOST)

    def test_any_proxy_header_makes_request_remote(self):
        for name in (*PROXY_HEADERS, b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto", b"x-forwarded"):
            for value in (b"", b"127.0.0.1"):
                self.assert_local(False, HOST, (name, value))
        self.assert_local(True, HOST, (b"x-request-id", b"7"), (b"user-agent", b"via a proxy"))

    def test_request_caused_by_another_page_is_not_local(self):
        for site, local in ((b"cross-site", False), (b"same-site", False), (b"same-origin", True), (b"none", True)):
            self.assert_local(local, HOST, (b"sec-fetch-site", site))
        self.assert_local(False, HOST, (b"referer", b"https://other.example/page"))
        self.assert_local(True, HOST, (b"referer", b"http://localhost:8080/console/"))

    def test_browser_is_not_local_on_a_host_that_gets_no_fetch_metadata(self):
        host = (b"host", b"0.0.0.0:8080")
        browser = (b"user-agent", b"Mozilla/5.0")
        self.assert_local(False, host, browser)
        self.assert_local(True, host, browser, (b"referer", b"http://0.0.0.0:8080/console/"))
        self.assert_local(True, host, (b"user-agent", b"curl/8"))

    def test_origin_must_be_local(self):
        pages = ("http://localhost:3000", "https://chat.example.org", "null")
        for origin, local, listed in (
            (b"http://localhost:8080", True, True),
            (b"http://localhost:3000", False, True),
            (b"http://localhost:4000", False, False),
            (b"https://chat.example.org", False, False),
            (b"null", False, False),
        ):
            headers = (HOST, (b"origin", origin))
            self.assertIs(is_local_client("127.0.0.1", headers), local, origin)
            self.assertIs(is_local_client("127.0.0.1", headers, pages), listed, origin)


class ProxiesTests(SynchronousTestCase):
    def test_no_proxy_is_trusted_by_default(self):
        self.assertEqual(resolve_client(Proxies(), "192.0.2.7"), "127.0.0.1")
        self.assertEqual(resolve_client(CHAIN, "192.0.2.7", address="198.51.100.1"), "198.51.100.1")

    def test_last_untrusted_address_is_the_client(self):
        """Earlier addresses came from the client, and may be forged."""
        for values, address in (
            (("192.0.2.7",), "192.0.2.7"),
            (("6.6.6.6, 192.0.2.7",), "192.0.2.7"),
            (("6.6.6.6", "192.0.2.7"), "192.0.2.7"),
            (("6.6.6.6, 192.0.2.7, 10.0.0.9",), "192.0.2.7"),
            (("192.0.2.7:4711",), "192.0.2.7"),
            (("2001:db8::1",), "2001:db8::1"),
            (("[2001:db8::1]:4711",), "2001:db8::1"),
            (("::ffff:192.0.2.7",), "192.0.2.7"),
        ):
            self.assertEqual(resolve_client(CHAIN, *values), address, values)

    def test_unix_socket_proxy_is_trusted_like_loopback(self):
        self.assertEqual(resolve_client(CHAIN, "192.0.2.7", address=""), "192.0.2.7")
        self.assertEqual(resolve_client(Proxies(trusted=("10.0.0.0/8",)), "192.0.2.7", address=""), "")

    def test_unreadable_address_falls_back_to_proxy(self):
        for values in ((), ("",), ("unknown",), ("192.0.2.7, ",), ("192.0.2.7, _hidden",), ("fe80::1%eth0",)):
            self.assertEqual(resolve_client(CHAIN, *values), "127.0.0.1", values)
        self.assertEqual(resolve_client(CHAIN, "unknown, 10.0.0.9"), "10.0.0.9")

    def test_proxy_hops_are_limited(self):
        self.assertEqual(resolve_client(CHAIN, "192.0.2.7, 10.0.0.2, 10.0.0.1"), "192.0.2.7")
        self.assertEqual(resolve_client(CHAIN, "192.0.2.7, 10.0.0.3, 10.0.0.2, 10.0.0.1"), "10.0.0.3")

    def test_forwarded_header_is_parsed_safely(self):
        """An unclosed quotation mark from the client must not hide the proxy's entry (RFC 7239)."""
        rule = Proxies(trusted=("127.0.0.1",), header="forwarded")
        for values, address in (
            (("for=192.0.2.7;proto=https;by=10.0.0.1",), "192.0.2.7"),
            (('proto=https; For="[2001:db8::1]:4711"',), "2001:db8::1"),
            (("for=6.6.6.6, for=192.0.2.7",), "192.0.2.7"),
            (('for="6.6.6.6, for=192.0.2.7',), "192.0.2.7"),
            (("for=192.0.2.7, for=_hidden",), "127.0.0.1"),
            (("proto=https",), "127.0.0.1"),
            (("for=192.0.2.7;for=192.0.2.8",), "127.0.0.1"),
        ):
            self.assertEqual(resolve_client(rule, *values), address, values)

    def test_unconfigured_header_is_not_trusted(self):
        headers = (HOST, (b"forwarded", b"for=6.6.6.6"), (b"x-forwarded-for", b"192.0.2.7"))
        self.assertEqual(ClientAddressResolver(CHAIN).client("127.0.0.1", headers), ClientAddress("192.0.2.7", False))

    @settings(max_examples=200)
    @given(
        st.lists(st.text(st.characters(max_codepoint=255)), max_size=4),
        st.sampled_from(("x-forwarded-for", "forwarded")),
    )
    def test_the_nearest_proxy_counts(self, values, header):
        rule = Proxies(trusted=("127.0.0.1",), header=header)
        proxy_entry = "for=192.0.2.7" if header == "forwarded" else "192.0.2.7"
        self.assertEqual(resolve_client(rule, *values, proxy_entry), "192.0.2.7")
        self.assertEqual(resolve_client(rule, ", ".join([*values, proxy_entry])), "192.0.2.7")

    def test_only_an_untrusted_proxy_is_logged_and_only_once(self):
        lines = capture_log_lines(self)
        resolver = ClientAddressResolver(CHAIN)
        resolver.client("192.0.2.9", [HOST])
        for proxy in ("10.0.0.1", "172.17.0.1", "172.17.0.1"):
            resolver.client(proxy, [HOST, (b"x-forwarded-for", b"192.0.2.7")])
        (line,) = lines
        self.assertRegex(line, "172.17.0.1 .* proxies.trusted")


class ListenerTests(SynchronousTestCase):
    def door(self, trusted: tuple[str, ...] = ("127.0.0.1",), **options: Any) -> ListenerHarness:
        site = Site([Route("GET", "/metrics", metrics_handler(Http(), None, responding_with(b"relay_sessions 1\n")))])
        return ListenerHarness("http", "websocket", site=site, proxies=Proxies(trusted=trusted), **options)

    def open_websocket(
        self, door: ListenerHarness, headers: Mapping[str, str], at: IAddress = LOOPBACK
    ) -> WireTransport:
        transport = door.connect(at)
        transport.feed(request_head(headers={"Host": "localhost:8080", **headers}))
        return transport

    def metrics_status(self, door: ListenerHarness, headers: Headers) -> bytes:
        transport = door.connect(LOOPBACK)
        transport.feed(b"GET /metrics HTTP/1.1\r\n" + b"".join(b"%b: %b\r\n" % header for header in headers) + b"\r\n")
        return transport.take().partition(b"\r\n")[0]

    def test_each_request_of_a_connection_gets_the_route_of_its_method_and_path(self):
        transport = self.door(trusted=()).connect(LOOPBACK)
        for line, status in ((b"GET /metrics", b"200"), (b"PUT /metrics", b"405"), (b"PUT /other", b"404")):
            transport.feed(line + b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
            self.assertEqual(transport.take().split()[1], status)

    def test_websocket_peer_gets_client_address(self):
        """The non-ASCII header makes Autobahn handle the handshake."""
        for extra_headers in ({}, {"X-Odd": "\xe9"}):
            for headers, address, local in (
                ({}, "127.0.0.1", True),
                ({"Host": "chat.example.org"}, "127.0.0.1", False),
                ({"X-Real-IP": "203.0.113.7"}, "127.0.0.1", False),
                ({"X-Forwarded-For": "203.0.113.7"}, "203.0.113.7", False),
                ({"X-Forwarded-For": "127.0.0.1"}, "127.0.0.1", False),
                ({"Origin": "http://localhost:8080"}, "127.0.0.1", True),
            ):
                door = self.door()
                transport = self.open_websocket(door, {**headers, **extra_headers})
                self.assertIn(b" 101 ", transport.take(), headers)
                transport.feed(b"\x81\x80\x00\x00\x00\x00")
                peer = transport.protocol.peer
                self.assertEqual((peer.address, peer.local), (address, local), headers)
                transport.lose()
                self.assertEqual((door.listener_context.open, door.listener_context.addresses.counts), (0, {}))

    def test_proxy_on_unix_socket_is_not_local(self):
        transport = self.open_websocket(self.door(), {"X-Forwarded-For": "203.0.113.7"}, UNIXAddress(None))
        self.assertEqual((transport.protocol.peer.address, transport.protocol.peer.local), ("203.0.113.7", False))

    def test_limits_apply_to_client_not_proxy(self):
        for extra_headers in ({}, {"X-Odd": "\xe9"}):
            door = self.door(trusted=("10.0.0.1",), limits=Limits(connections_per_address_max=2))
            door.gate.refuse["203.0.113.9"] = kinds.UNAUTHORIZED
            proxy = IPv4Address("TCP", "10.0.0.1", 5)
            for address, status in (("1", 101), ("1", 101), ("1", 403), ("2", 101), ("3", 101), ("9", 403)):
                transport = self.open_websocket(
                    door, {"X-Forwarded-For": f"203.0.113.{address}", **extra_headers}, proxy
                )
                self.assertIn(b" %d " % status, transport.take()[:20], address)
            self.assertEqual(door.listener_context.refused, 2)

            for transport in door.transports:
                transport.lose()
            self.assertEqual((door.listener_context.open, door.listener_context.addresses.counts), (0, {}))

    def test_metrics_are_local_only(self):
        for headers, status in (
            ([(b"Host", b"localhost")], 200),
            ([(b"Host", b"chat.example.org")], 403),
            ([(b"Host", b"localhost"), (b"X-Real-IP", b"203.0.113.7")], 403),
            ([(b"Host", b"localhost"), (b"X-Forwarded-For", b"127.0.0.1")], 403),
            ([(b"Host", b"localhost"), (b"Via", b"1.1 proxy")], 403),
            ([(b"Host", b"localhost"), (b"Origin", b"https://evil.example")], 403),
        ):
            self.assertEqual(self.metrics_status(self.door(), headers).split()[1], b"%d" % status, headers)

    def test_denied_client_gets_no_page_through_proxy(self):
        door = self.door()
        door.gate.refuse["203.0.113.9"] = kinds.UNAUTHORIZED
        transport = door.connect(LOOPBACK)
        for address, status in ((b"203.0.113.8", b"404"), (b"203.0.113.9", b"403"), (b"203.0.113.8", b"404")):
            transport.feed(b"GET /x HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: " + address + b"\r\n\r\n")
            self.assertEqual(transport.take().split()[1], status)

    def test_refusal_through_proxy_names_its_cause(self):
        for reason, cause in ((kinds.LIMIT, b"limits.connections_max"), (kinds.UNAUTHORIZED, b"allow and deny")):
            door = self.door()
            door.gate.refuse["203.0.113.9"] = reason
            transport = door.connect(LOOPBACK)
            transport.feed(b"GET /x HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.9\r\n\r\n")
            response = transport.take()
            self.assertEqual(response.split()[1], b"403")
            self.assertIn(cause, response)

    def test_refused_stream_does_not_change_whose_connection_it_is(self):
        site = Site([Route("GET", "/stream", lambda request: streaming_response(request, Mock()))])
        door = ListenerHarness(
            "http", "websocket", site=site, proxies=CHAIN, limits=Limits(connections_per_address_max=1)
        )
        door.gate.refuse["203.0.113.9"] = kinds.UNAUTHORIZED
        self.open_websocket(door, {"X-Forwarded-For": "203.0.113.7"})

        proxy = door.connect(LOOPBACK)
        proxy.feed(b"GET /stream HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.7\r\n\r\n")
        self.assertIn(b"too many connections", proxy.take())
        proxy.feed(b"GET /x HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.9\r\n\r\n")
        self.assertIn(b"allow and deny", proxy.take())
        proxy.feed(b"GET /x HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.8\r\n\r\n")
        self.assertEqual(proxy.take().split()[1], b"404")
        self.assertEqual(door.listener_context.addresses.counts, {"203.0.113.7": 1})

    def test_websocket_behind_two_proxies_counts_only_for_its_client(self):
        door = self.door(trusted=("127.0.0.1", "10.0.0.1"), proxy_protocol=True)
        transport = door.connect(LOOPBACK)
        transport.feed(b"PROXY TCP4 10.0.0.1 10.0.0.2 5 80\r\n")
        transport.feed(request_head(headers={"X-Forwarded-For": "203.0.113.7"}))
        self.assertEqual(door.listener_context.addresses.counts, {"203.0.113.7": 1})
        transport.lose()
        self.assertEqual(door.listener_context.addresses.counts, {})

    def test_websocket_of_newly_trusted_proxy_counts_only_for_its_client(self):
        door = self.door(trusted=())
        transport = door.connect(IPv4Address("TCP", "10.0.0.1", 5))
        door.listener_context.apply_settings(self.door(trusted=("10.0.0.1",)).listener_context.listener)
        transport.feed(request_head(headers={"X-Forwarded-For": "203.0.113.7"}))
        self.assertEqual(door.listener_context.addresses.counts, {"203.0.113.7": 1})

    def test_reload_changes_trusted_proxies(self):
        door = self.door(trusted=())
        self.assertEqual(
            self.open_websocket(door, {"X-Forwarded-For": "203.0.113.7"}).protocol.peer.address, "127.0.0.1"
        )
        trusting = self.door().listener_context.listener
        door.listener_context.apply_settings(trusting)
        self.assertEqual(
            self.open_websocket(door, {"X-Forwarded-For": "203.0.113.7"}).protocol.peer.address, "203.0.113.7"
        )

    def test_listed_origin_is_not_local(self):
        listed = WebSocket(origins=("https://chat.example.org", "http://localhost:3000"))
        for origin, local in (("https://chat.example.org", False), ("http://localhost:3000", True)):
            transport = self.open_websocket(self.door(websocket=listed), {"Origin": origin})
            self.assertIs(transport.protocol.peer.local, local)
