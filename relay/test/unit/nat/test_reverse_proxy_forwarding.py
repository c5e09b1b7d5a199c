"""Tests for how the reverse proxy forwards requests and responses, in memory."""

from __future__ import annotations

import json

from hypothesis import given, settings
from hypothesis import strategies as st

from relay import errors
from relay.config.proxy import Route
from relay.http.framing import ChunkedFraming
from relay.nat.proxy.connectors import DynamicBackend
from relay.nat.proxy.procedure_backend import ProcedureConnector
from relay.nat.proxy.splice import CLOSE_S
from relay.test.support.fixtures.reverse_proxy import OK, A, B, ProxyCase, RemoteEnd, status

CHUNKED_HEAD = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
UPGRADE = ("Connection: keep-alive, Upgrade", "Upgrade: websocket")
SWITCHED = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nX: y\r\n\r\n"


class RequestTests(ProxyCase):
    def test_hop_by_hop_and_forged_headers_are_removed(self):
        self.get(
            "/x?y=%20",
            "Accept: */*",
            "Connection: x-secret, host",
            "X-Secret: 1",
            "Keep-Alive: 5",
            "TE: trailers",
            "X-Forwarded-For: 127.0.0.1",
            "X_Forwarded_For: 127.0.0.1",
            "Forwarded: for=a",
            "X-Real-IP: 1",
            "Proxy: p",
            "X-Request-Id: mine",
            "Transfer_Encoding: chunked",
            host="h:81",
            address="2001:db8::1",
            secure=True,
        )
        head, _, request_id = self.backend_request()[2].partition(b"X-Request-Id: ")
        self.assertEqual(
            head.decode().splitlines(),
            [
                "GET /x?y=%20 HTTP/1.1",
                "Host: h:81",
                "accept: */*",
                "X-Forwarded-For: 2001:db8::1",
                "X-Forwarded-Proto: https",
                "X-Forwarded-Host: h:81",
                'Forwarded: for="[2001:db8::1]";proto=https;host="h:81"',
            ],
        )
        self.assertRegex(request_id, rb"\A[0-9a-f]{32}\r\n\r\n\Z")

    def test_trusted_proxys_client_address_is_used(self):
        lines = ("X-Forwarded-For: 1.1.1.1, 192.0.2.7", "X-Forwarded-Proto: https", "X-Request-Id: r1")
        self.get("/", *lines, address="10.9.9.9")
        head = self.backend_request()[2]
        for line in (b"X-Forwarded-For: 192.0.2.7\r\n", b"X-Forwarded-Proto: https\r\n", b"X-Request-Id: r1\r\n"):
            self.assertIn(line, head)
        self.assertEqual(status(self.get("/", "X-Forwarded-For: 192.0.2.66", address="10.9.9.9")), 403)

    def test_ambiguous_request_reaches_no_backend(self):
        post = b"POST / HTTP/1.1\r\nHost: h\r\n"
        smuggled = b"GET /admin HTTP/1.1\r\nHost: h\r\n\r\n"
        for data, expected in (
            (post + b"Content-Length: 0\r\nContent-Length: 5\r\n\r\n", 400),
            (post + b"Content-Length: 0\r\nContent-Length: 0\r\n\r\n", 400),
            (post + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
            (post + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
            (post + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n", 400),
            (post + b"Transfer-Encoding: chunked\r\n\r\n2\r\nabc\r\n0\r\n\r\n", 400),
            (post + b"Transfer-Encoding: chunked\r\n\r\n-1\r\n", 400),
            (post + b"X: a\r\n b\r\n\r\n", 400),
            (post + b"X: a\nContent-Length: 3\r\n\r\n", 400),
            (post + b"Host: other\r\n\r\n", 400),
            (b"GET /" + b"x" * 1_000_000 + b" HTTP/1.1\r\nHost: h\r\n\r\n", 431),
        ):
            client = self.client(data + smuggled)
            self.assertEqual((status(client), client.disconnecting), (expected, True), data[:90])
        self.assertEqual(status(self.get("h:22", method="CONNECT")), 405)
        self.assertEqual(self.places[A].wires, [])

    def test_malformed_chunk_aborts_backend_request(self):
        client = self.get("/", "Transfer-Encoding: chunked", method="POST")
        client.send(b"2;x=y\r\nab\r\n")
        _, backend, request = self.backend_request()
        self.assertTrue(request.endswith(b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n"))
        client.send(b"1\r\nab\r\n0\r\n\r\n")
        self.assertEqual((status(client), backend.take(), backend.disconnected), (400, b"", True))

    def test_request_body_is_read_at_backends_pace(self):
        client = self.get("/", "Content-Length: 400000", "Expect: 100-continue", method="PUT")
        self.assertEqual(client.take(), b"HTTP/1.1 100 Continue\r\n\r\n")
        _, backend, request = self.backend_request()
        self.assertNotIn(b"xpect", request)

        backend.producer.pauseProducing()
        client.send(b"x" * 100_000)
        client.send(b"x" * 100_000)
        self.assertEqual((client.producerState, len(backend.value())), ("paused", 65_536))

        backend.producer.resumeProducing()
        self.assertEqual(client.producerState, "producing")
        client.send(b"x" * 200_000)
        self.assertEqual(backend.take(), b"x" * 400_000)

        backend.send(OK)
        self.assertEqual((client.take(), backend.producer, self.served(), len(self.places[A].wires)), (OK, None, A, 1))

    def test_oversized_body_is_rejected(self):
        self.pool(A, body_bytes_max=10)
        self.assertEqual(status(self.get("/", "Content-Length: 11", method="POST")), 413)
        client = self.get("/", "Transfer-Encoding: chunked", method="POST")
        client.send(b"b\r\n" + b"x" * 11)
        self.assertEqual((status(client), self.proxy.in_flight()), (413, 0))

    def test_early_response_closes_both_connections(self):
        """Otherwise the rest of the body would be read as the next request."""
        client = self.get("/", "Content-Length: 50", method="POST")
        _, backend, _ = self.backend_request()
        backend.send(OK)
        self.assertIn(b"Connection: close\r\n", client.take())
        self.assertEqual((backend.disconnected, client.disconnecting), (True, True))

    def test_pipelined_requests_share_backend_connection(self):
        client = self.client(
            b"POST /1 HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\r\nxGET /2 HTTP/1.1\r\nHost: h\r\n\r\n"
        )
        _, backend, request = self.backend_request()
        self.assertTrue(request.endswith(b"Content-Length: 1\r\n\r\nx"))
        backend.send(OK)
        self.assertTrue(backend.take().startswith(b"GET /2 "))
        backend.send(OK)
        self.assertEqual(client.take(), OK + OK)

    def test_client_disconnect_ends_backend_request(self):
        client = self.get()
        client.end()
        self.assertEqual((self.backend_request()[1].disconnected, self.proxy.in_flight()), (True, 0))


class AnswerTests(ProxyCase):
    def start_request(self, *args, **more) -> tuple[RemoteEnd, RemoteEnd]:
        """Send a request, and return the client's and the backend's connections."""
        return self.get(*args, **more), self.backend_request()[1]

    @settings(max_examples=40, database=None)
    @given(st.lists(st.integers(1, 30), min_size=1, max_size=8))
    def test_response_is_independent_of_chunking(self, sizes):
        client, backend = self.start_request()
        data = b"HTTP/1.1 103 Hints\r\n\r\n" + CHUNKED_HEAD + b"3;a=b\r\nabc\r\n2\r\nde\r\n0\r\nTrailer: x\r\n\r\n"
        while data:
            sizes.append(sizes.pop(0))
            backend.send(data[: sizes[0]])
            data = data[sizes[0] :]
        head, _, body = client.take().partition(b"\r\n\r\n")
        self.assertEqual(
            (head + b"\r\n\r\n", ChunkedFraming().split(body), backend.disconnecting),
            (CHUNKED_HEAD, (b"abcde", b""), False),
        )

    def test_hop_by_hop_headers_are_removed(self):
        client, backend = self.start_request()
        backend.send(
            b"HTTP/1.0 404\r\nSet-Cookie: a\r\nConnection: X-B\r\nx-b: 1\r\nSet-Cookie: b\r\nContent-Length: 0\r\n\r\n"
        )
        self.assertEqual(client.take(), b"HTTP/1.1 404 \r\nSet-Cookie: a\r\nSet-Cookie: b\r\nContent-Length: 0\r\n\r\n")
        self.assertTrue(backend.disconnecting)

    def test_invalid_response_gives_502(self):
        self.pool(A, fails_max=0)
        first = b"HTTP/1.1 200 OK\r\n"
        for data in (
            first + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
            first + b"Content-Length: +1\r\n\r\n",
            first + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            first + b"A: b\r\n c\r\n\r\n",
            first + b"Transfer-Encoding: gzip\r\n\r\n",
            first + b"A: b\rB: c\r\n\r\n",
            first + b"Transfer-Encoding : chunked\r\n\r\n",
            first + b"Content-Length: 1\nTransfer-Encoding: chunked\n\n",
            first + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n",
            first + b"Transfer-Encoding: identity\r\nTransfer-Encoding: chunked\r\n\r\n",
            first + b"A: " + b"x" * 70_000,
            CHUNKED_HEAD + b"zz\r\n",
            b"SSH-2.0\r\n",
            SWITCHED,
            b"HTTP/1.1 100 Go\r\n\r\n" * 9,
        ):
            client, backend = self.start_request()
            backend.send(data)
            self.assertEqual((status(client), backend.disconnected), (502, True), data[:80])

    def test_irregular_response_is_repaired_and_ends_backend_connection(self):
        chunked = CHUNKED_HEAD + b"2\r\nok\r\n0\r\n\r\n"
        for data, repaired in (
            (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok", OK),
            (b"HTTP/1.1  200 OK\r\nContent-Length: 2\r\n\r\nok", OK),
            (b"HTTP/1.1 200 OK\r\nTransfer-Encoding\xa0: chunked\r\nContent-Length: 2\r\n\r\nok", OK),
            (b"HTTP/1.1 403.1 No\r\nContent-Length: 0\r\n\r\n", b"HTTP/1.1 403 .1 No\r\nContent-Length: 0\r\n\r\n"),
            (CHUNKED_HEAD + b"2\nok\n0\n\n", chunked),
            (CHUNKED_HEAD + b"2 \r\nok\r\n0\r\n\r\n", chunked),
            (CHUNKED_HEAD + b"2\r\nok\r\n0\r\nno trailer\r\n\r\n", chunked),
        ):
            client, backend = self.start_request()
            backend.send(data)
            self.assertEqual((client.take(), backend.disconnected), (repaired, True), data)

    def test_response_with_bare_line_feeds_may_arrive_byte_by_byte(self):
        client, backend = self.start_request()
        for byte in b"HTTP/1.1 200 OK\nTransfer-Encoding: chunked\r\n\n1\na\r\n0\r\n\n":
            backend.send(bytes([byte]))
        self.assertEqual(client.take(), CHUNKED_HEAD + b"1\r\na\r\n0\r\n\r\n")

    def test_regular_chunks_keep_backend_connection(self):
        _, backend = self.start_request()
        backend.send(CHUNKED_HEAD + b"2;a=b\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n")
        self.assertFalse(backend.disconnecting)

    def test_conflicting_framing_does_not_matter_without_body(self):
        client, backend = self.start_request(method="HEAD")
        backend.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n")
        self.assertEqual((client.take(), backend.disconnected), (b"HTTP/1.1 200 OK\r\n\r\n", True))

    def test_extra_bytes_do_not_reach_next_client(self):
        for parts in ([OK + OK], [OK, OK]):
            client, backend = self.start_request()
            for part in parts:
                backend.send(part)
            self.assertEqual((client.take(), backend.disconnected), (OK, True))
        self.assertEqual((self.served(), len(self.places[A].wires)), (A, 3))

    def test_head_and_304_have_length_but_no_body(self):
        for method, code in (("HEAD", b"200"), ("GET", b"304")):
            client, backend = self.start_request(method=method)
            head = b"HTTP/1.1 %b X\r\nContent-Length: 9\r\n\r\n" % code
            backend.send(head)
            self.assertEqual((client.take(), self.proxy.in_flight()), (head, 0))

    def test_close_delimited_body_is_chunked(self):
        """The final chunk is sent only if the backend closed cleanly."""
        for clean in (True, False):
            client, backend = self.start_request()
            backend.send(b"HTTP/1.1 200 OK\r\n\r\nab")
            backend.end(clean)
            self.assertEqual(
                (client.take(), client.disconnected), (CHUNKED_HEAD + b"2\r\nab\r\n" + b"0\r\n\r\n" * clean, not clean)
            )

    def test_http_1_0_client_gets_no_chunks(self):
        client = self.client(b"GET / HTTP/1.0\r\n\r\n")
        self.backend_request()[1].send(CHUNKED_HEAD + b"2\r\nab\r\n0\r\n\r\n")
        self.assertEqual(
            (client.take(), client.disconnecting), (b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nab", True)
        )

    def test_response_is_read_at_clients_pace(self):
        client, backend = self.start_request()
        backend.send(CHUNKED_HEAD + b"1\r\na\r\n")
        self.assertEqual(client.take(), CHUNKED_HEAD + b"1\r\na\r\n")

        client.producer.pauseProducing()
        backend.send(b"1\r\nb\r\n")
        self.assertEqual(backend.producerState, "paused")
        client.producer.resumeProducing()
        self.assertEqual(backend.producerState, "producing")

        client.producer.pauseProducing()
        self.wait(31)
        self.assertTrue(client.disconnected)

    def test_header_and_body_timeouts_apply(self):
        self.pool(A, answer_s=2, silence_s=5)
        late, _ = self.start_request()
        silent, backend = self.start_request()
        backend.send(CHUNKED_HEAD)
        slow, _ = self.start_request("/", "Content-Length: 5", method="POST")

        self.wait(4)
        backend.send(b"1\r\na\r\n")
        self.wait(4)
        self.assertEqual((status(late), silent.disconnected, status(slow)), (504, False, 0))
        self.wait(23)
        self.assertEqual((silent.disconnected, status(slow)), (True, 408))


class AgainTests(ProxyCase):
    def test_failed_connection_tries_next_backend(self):
        self.pool(A, B, fails_max=0)
        self.places[A].mode = "refuses"
        self.assertEqual({self.served(method="POST") for _ in range(2)}, {B})
        self.options(tries_max=1)
        self.assertEqual(sorted(status(self.get()) for _ in range(2)), [0, 502])

    def test_connecting_takes_too_long(self):
        """After ``connect_s``, the request goes to the next backend."""
        self.places[A].mode = "silent"
        client = self.get()
        self.pool(A, B)
        self.wait(5.25)
        self.backend_request()[1].send(OK)
        self.assertEqual(client.take(), OK)

    def test_only_idempotent_request_is_retried(self):
        for method, is_retried in (("GET", True), ("POST", False)):
            self.served()
            client = self.get(method=method)
            self.backend_request()[1].end()
            if is_retried:
                self.assertEqual(status(client), 0)
                self.backend_request()[1].end()
            self.assertEqual(status(client), 502)

    def test_idle_connections_are_limited(self):
        self.options(idle_connections_max=1)
        self.get()
        self.get()
        wires = self.places[A].wires
        for backend in wires:
            backend.send(OK)
        self.assertEqual([connection.disconnecting for connection in wires], [False, True])
        self.wait(4.5)
        self.assertTrue(wires[0].disconnecting)


class DrainingTests(ProxyCase):
    """A node that drains closes its tunnels, which can catch a request that already has a route."""

    def setUp(self):
        super().setUp()
        self.proxy.has_withdrawn_route = lambda host: True
        self.route = Route(host="demo.example", pool="tunnel:demo")
        self.proxy.add_dynamic_route("demo", [DynamicBackend("client", self.place(B))], self.route)

    def interrupted_request(self, method="GET", host="demo.example"):
        client = self.get(host=host, method=method)
        self.backend_request()[1].end()
        return client

    def assert_sent_elsewhere(self, client):
        self.assertRegex(client.take(), rb"(?s)\AHTTP/1.1 503 .*Connection: close")
        self.assertTrue(client.disconnecting)

    def test_interrupted_idempotent_request_is_sent_elsewhere(self):
        self.assert_sent_elsewhere(self.interrupted_request())

    def test_request_that_was_not_forwarded_is_sent_elsewhere(self):
        self.places[B].mode = "refuses"
        self.assert_sent_elsewhere(self.get(host="demo.example", method="POST"))
        self.proxy.add_dynamic_route("demo", [], self.route)
        self.assert_sent_elsewhere(self.get(host="demo.example", method="POST"))

    def test_request_that_may_have_had_an_effect_gets_502(self):
        self.assertEqual(status(self.interrupted_request("POST")), 502)

    def test_backend_that_is_no_tunnel_gives_502(self):
        self.assertEqual(status(self.interrupted_request(host="other.example")), 502)

    def test_node_that_is_not_draining_gives_502(self):
        self.proxy.has_withdrawn_route = lambda host: False
        self.assertEqual(status(self.interrupted_request()), 502)


class UpgradeTests(ProxyCase):
    def upgrade(self) -> tuple[RemoteEnd, RemoteEnd]:
        """Complete an upgrade, and return the client's and the backend's connections."""
        client = self.get("/", *UPGRADE)
        _, backend, request = self.backend_request()
        self.assertTrue(request.endswith(b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"))
        client.send(b"early")
        self.assertEqual(backend.take(), b"")
        backend.send(SWITCHED + b"hello")
        self.assertTrue(client.take().endswith(b"X: y\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nhello"))
        self.assertEqual(backend.take(), b"early")
        return client, backend

    def test_upgraded_connection_outlives_table_change(self):
        client, backend = self.upgrade()
        self.pool(B)
        client.send(b"ping")
        backend.send(b"pong")
        self.assertEqual((backend.take(), client.take(), self.states()), (b"ping", b"pong", {A: "removed", B: "up"}))

        client.producer.pauseProducing()
        backend.producer.pauseProducing()
        self.assertEqual((backend.producerState, client.producerState, self.proxy.in_flight()), ("paused", "paused", 0))

        client.end()
        self.assertEqual((backend.disconnecting, backend.disconnected, self.states()), (True, False, {B: "up"}))
        self.wait(CLOSE_S + 1)
        self.assertTrue(backend.disconnected)

    def test_idle_upgrade_closes_both_sides(self):
        self.pool(A, silence_s=3)
        client, backend = self.upgrade()
        self.wait(3.25)
        self.assertEqual((client.disconnected, backend.disconnected), (True, True))

    def test_upgrade_to_http2_is_not_allowed(self):
        """Requests on the upgraded connection would bypass all routes."""
        self.get("/", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AA")
        self.assertNotRegex(self.backend_request()[2], rb"(?i)upgrade|http2")


class ProcedureTests(ProxyCase):
    def response_for(self, result: object, body: bytes = b"", *lines: str) -> bytes:
        """Return the HTTP response for a procedure that returns ``result``. ``self.called`` records the call."""

        async def call(name: str, argument: bytes) -> bytes:
            self.called = name, json.loads(argument)
            if isinstance(result, Exception):
                raise result
            return json.dumps(result).encode()

        self.pool()
        self.places["procedure:shop"] = ProcedureConnector("shop", call, self.clock, self.wheel, lambda: 10)
        self.pool("procedure:shop")
        client = self.get("/a?b=c", f"Content-Length: {len(body)}", *lines, method="POST")
        client.send(body)
        self.wait(1)
        return client.take()

    def test_repeated_cookie_headers_are_joined_with_semicolons(self):
        self.response_for({}, b"", "Cookie: a=1", "Cookie: b=2")
        self.assertEqual(self.called[1]["headers"]["cookie"], "a=1; b=2")

    def test_request_becomes_call_and_result_response(self):
        response = self.response_for({"status": 201, "headers": {"Set-Cookie": ["a", "b"]}, "body": {"id": 7}}, b"\xff")
        self.assertRegex(
            response, rb'(?s)\AHTTP/1.1 201 .*Cookie: a\r\nSet-Cookie: b\r\n.*application/json.*\n{"id":7}\Z'
        )
        name, argument = self.called
        self.assertEqual(argument.pop("headers")["x-forwarded-for"], "192.0.2.1")
        self.assertEqual((name, argument), ("shop", {"method": "POST", "path": "/a", "query": "b=c", "data": "/w=="}))

    def test_failures_do_not_leak_service_details(self):
        for result, body, expected in (
            (errors.NoProvider("secret"), b"", b"503"),
            (errors.DeadlineExceeded("secret"), b"", b"504"),
            ("secret", b"", b"502"),
            ({"headers": {"A": "secret\r\nB: c"}}, b"", b"502"),
            ({}, b"x" * 11, b"413"),
        ):
            response = self.response_for(result, body)
            self.assertEqual((response[9:12], b"secret" in response), (expected, False))
