"""Tests for HTTP tunnels that external clients reach through a real node's reverse proxy."""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import re
import signal
from collections import Counter
from typing import Any

from relay import errors
from relay.client.tunnels.tunnels import Tunnel, Tunnels
from relay.test.support.fixtures.tunnel import WAIT_S, Handler, Reader, Scene, TunnelNode, Writer, asyncio_test, echo
from relay.test.support.polling import until, until_response
from relay.test.support.scenarios.tunnels import DATA, listed


def site(name: bytes, proxied: bool = False) -> Handler:
    """Return a web server that responds with its name, the request's headers and a hash of the body.

    It responds to ``/large`` with ``DATA``.
    """

    async def serve(reader: Reader, writer: Writer) -> None:
        first = await reader.readline() if proxied else b""
        while head := await reader.readuntil(b"\r\n\r\n"):
            if b"upgrade: websocket" in head.lower():
                writer.write(b"HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n")
                return await echo(reader, writer)
            length = re.search(rb"content-length: (\d+)", head.lower())
            body = await reader.readexactly(int(length[1]) if length else 0)
            answer = name + first + head + hashlib.sha256(body).hexdigest().encode()
            answer = DATA if head.startswith(b"GET /large") else answer
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(answer), answer))
        return None

    return serve


async def redirect_to_login(reader: Reader, writer: Writer) -> None:
    """Respond with a redirect and a cookie for the host that the request names."""
    while head := await reader.readuntil(b"\r\n\r\n"):
        host = re.findall(rb"\r\nHost: (.*)\r\n", head)[0]
        headers = b"Location: http://%b/login\r\nSet-Cookie: a=1; Domain=%b\r\n" % (host, host)
        writer.write(b"HTTP/1.1 302 Found\r\n%bContent-Length: 0\r\n\r\n" % headers)


class HttpTunnelTests(Scene):
    async def expose_site(self, tunnels: Tunnels, site_name: bytes, **fields: Any) -> Tunnel:
        return await self.expose(tunnels, site(site_name, "proxy_protocol" in fields), kind="http", **fields)

    async def get(self, host: str, path: str = "/", body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
        """Return a response's status and body, and store its cookie in ``self.cookie``."""

        def request() -> tuple[int, bytes]:
            connection = http.client.HTTPConnection("127.0.0.1", self.node.edge, WAIT_S, ("127.0.0.7", 0))
            try:
                connection.request("GET" if body is None else "POST", path, body, {"Host": host, **headers})
                answer = connection.getresponse()
                self.headers = answer.headers
                self.cookie = answer.getheader("Set-Cookie", "").partition(";")[0]
                return answer.status, answer.read()
            finally:
                connection.close()

        return await asyncio.to_thread(request)

    @asyncio_test
    async def test_command_prints_url_and_requests(self) -> None:
        command = await self.command("expose", "http", str(await self.service(site(b"!"))), "--name", "demo")
        self.assertEqual((await command.event("open"))["url"], f"http://demo.localhost:{self.node.edge}")
        for path in ("/a?b=c", "/d"):
            status, body = await self.get("demo.localhost", path)
            self.assertEqual((status, b"x-forwarded-for: 127.0.0.7" in body.lower()), (200, True))
            visit = await command.event("visit")
            self.assertEqual(
                [visit[field] for field in ("what", "status", "visitor")], [f"GET {path}", 200, "127.0.0.7"]
            )
        command.process.terminate()
        self.assertEqual(await command.process.wait(), 0)
        self.assertEqual((await self.get("demo.localhost"))[0], 404)

    @asyncio_test
    async def test_redirect_to_substituted_host_leads_to_public_host(self) -> None:
        await self.expose(
            await self.tunnels("ann"), redirect_to_login, kind="http", name="dev", host_header="localhost"
        )
        await self.get("dev.localhost")
        self.assertEqual(
            (self.headers["Location"], self.headers["Set-Cookie"]),
            ("http://dev.localhost/login", "a=1; Domain=localhost"),
        )

    @asyncio_test
    async def test_command_that_takes_tunnel_over_can_rewrite_cookies(self) -> None:
        await self.expose(await self.tunnels("ann"), redirect_to_login, kind="http", name="next")
        options = ("--user", "ann", "--name", "next", "--host-header", "localhost", "--rewrite-responses")
        command = await self.command("expose", "http", str(await self.service(redirect_to_login)), *options)
        await command.event("open")
        await self.get("next.localhost")
        self.assertEqual(self.headers["Set-Cookie"], "a=1")

    @asyncio_test
    async def test_large_bodies_and_websockets(self) -> None:
        await self.expose_site(await self.tunnels("ann"), b"", name="large")
        self.assertTrue(await self.get("large.localhost", "/large") == (200, DATA))
        self.assertIn(hashlib.sha256(DATA).hexdigest().encode(), (await self.get("large.localhost", "/", DATA))[1])
        reader, writer = await self.visit(self.node.edge)
        writer.write(b"GET / HTTP/1.1\r\nHost: large.localhost\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n")
        self.assertIn(b" 101 ", await reader.readuntil(b"\r\n\r\n"))
        writer.write(DATA)
        self.assertTrue(await reader.readexactly(len(DATA)) == DATA)

    @asyncio_test
    async def test_hosts_and_paths(self) -> None:
        """One user's tunnels can share a host by path. Other users can claim no part of it."""
        owner = await self.tunnels("owner")
        eve = await self.tunnels("eve")
        await self.expose_site(owner, b"s", name="shop")
        api = await self.expose_site(owner, b"a", name="shop-api", host="shop.localhost", path="/api/")
        await self.expose_site(owner, b"o", host="www.owner.test")
        self.assertEqual(api.url, f"http://shop.localhost:{self.node.edge}/api")
        places = [("shop.localhost", "/apis"), ("shop.localhost", "/api/x"), ("www.owner.test", "/")]
        self.assertEqual([(await self.get(*place))[1][:1] for place in places], [b"s", b"a", b"o"])
        await self.refused(
            errors.Conflict, "another user's", self.expose_site(eve, b"", host="shop.localhost", path="/login")
        )
        for fields in ({"host": "x.owner.test"}, {"name": "mine"}, {"host": "example.test"}, {"host": "localhost"}):
            await self.refused(errors.Denied, "not among this user's", self.expose_site(eve, b"", **fields))

    @asyncio_test
    async def test_who_visits(self) -> None:
        """Address lists apply, and the PROXY header names the visitor."""
        tunnels = await self.tunnels("ann")
        await self.expose_site(tunnels, b"", name="closed", deny=("127.0.0.7",))
        await self.expose_site(tunnels, b"", name="told", proxy_protocol=1)
        self.assertEqual((await self.get("closed.localhost"))[0], 403)
        self.assertEqual((await self.get("told.localhost"))[1][:21], b"PROXY TCP4 127.0.0.7 ")

    @asyncio_test
    async def test_several_clients(self) -> None:
        """Requests are balanced by weight, or pinned by a cookie."""
        clients = {site_name: await self.tunnels("ann") for site_name in (b"a", b"b")}
        for weight, (site_name, tunnels) in zip((3, 1), clients.items(), strict=True):
            await self.expose_site(tunnels, site_name, name="shared", balance="weighted", weight=weight)
            await self.expose_site(tunnels, site_name, name="cookie", balance="sticky")
        counts = Counter([(await self.get("shared.localhost"))[1][:1] for _ in range(8)])
        self.assertEqual(counts, {b"a": 6, b"b": 2})
        first = (await self.get("cookie.localhost"))[1][:1]
        cookie = self.cookie
        self.assertEqual({(await self.get("cookie.localhost", Cookie=cookie))[1][:1] for _ in range(4)}, {first})

    @asyncio_test
    async def test_node_never_confirms_a_password_that_it_does_not_check(self) -> None:
        client = await self.client("ann")
        await client.call("$tunnel.carrier", "")
        await client.call("$tunnel.open", {"number": 1, "wanted": {"kind": "http"}})
        for number, wanted, error, words in (
            (1, {"kind": "http", "hashed_password": "0" * 64}, errors.Conflict, "already open"),
            (2, {"kind": "tcp", "hashed_password": "0" * 64}, errors.BadBody, "only http"),
            (2, {"kind": "http", "password": "misnamed"}, errors.BadBody, "hashed_password is missing"),
        ):
            await self.refused(
                error, words, client.call("$tunnel.open_protected", {"number": number, "wanted": wanted})
            )
        await client.call("$tunnel.close", 1)

    @asyncio_test
    async def test_tunnels_are_unavailable_while_they_may_reopen(self) -> None:
        self.node = TunnelNode({"tunnels": {"reopen_s": 3600, "quota": {"hosts": ["shop.test"]}}})
        self.addCleanup(self.node.close)
        self.node.start()
        for host, status in (("other.test", 404), ("shop.localhost", 503), ("shop.test", 503)):
            self.assertEqual((await self.get(host))[0], status, host)
        self.assertEqual(self.headers["Retry-After"], "1")

        self.node.config["tunnels"]["reopen_s"] = 0.001
        self.node.write_config()
        self.node.send(signal.SIGHUP)
        await until_response(lambda: self.get("shop.localhost"), lambda response: response[0] == 404)

    @asyncio_test
    async def test_stopping_node_answers_503_only_for_the_hosts_of_tunnels(self) -> None:
        self.node = TunnelNode({"tunnels": {"drain_s": 3600}, "timing": {"stop_max_s": 3600}})
        self.addCleanup(self.node.close)
        self.node.start()
        await self.expose_site(await self.tunnels("ann"), b"!", name="shop")
        watcher, visitor, stranger = [await self.visit(self.node.edge) for _ in range(3)]

        async def ask(connection: tuple[Reader, Writer], host: bytes, headers: bytes = b"") -> bytes:
            reader, writer = connection
            writer.write(b"GET / HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (host, headers))
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = re.search(rb"content-length: (\d+)", head)
            await reader.readexactly(int(length[1]) if length else 0)
            return head

        self.assertIn(b" 101 ", await ask(watcher, b"shop.localhost", b"Upgrade: websocket\r\nConnection: upgrade\r\n"))
        self.assertIn(b" 200 ", await ask(visitor, b"shop.localhost"))
        self.assertIn(b" 404 ", await ask(stranger, b"other.test"))
        self.node.send(signal.SIGTERM)

        async def find_refusal() -> bytes | None:
            head = await ask(visitor, b"shop.localhost")
            return None if b" 200 " in head else head

        refusal = await until(find_refusal, "the stop to begin")
        self.assertRegex(refusal, rb"(?s) 503 .*connection: close")
        self.assertEqual(await visitor[0].read(), b"")
        self.assertIn(b" 404 ", await ask(stranger, b"other.test"))

    @asyncio_test
    async def test_a_service_that_fails(self) -> None:
        """The visitor gets a 502, and no stream stays open."""

        async def hangs_up(reader: Reader, writer: Writer) -> None:
            await reader.readline()

        await self.expose(await self.tunnels("ann"), hangs_up, kind="http", name="failing")
        self.assertEqual((await self.get("failing.localhost"))[0], 502)
        self.assertEqual((await listed(await self.client("admin"), "failing"))[0]["streams"], 0)

    @asyncio_test
    async def test_bad_requests_and_responses_end_no_other_stream(self) -> None:
        responses = {
            b"/garbage": b"\xff" * 100,
            b"/headers": b"HTTP/1.1 200 OK\r\nLong: %b\r\n\r\n" % (b"x" * 200_000),
            b"/length": b"HTTP/1.1 200 OK\r\nContent-Length: %b\r\n\r\n" % (b"9" * 5000),
            b"/chunk": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            b"/good": b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
        }

        async def respond(reader: Reader, writer: Writer) -> None:
            writer.write(responses[(await reader.readuntil(b"\r\n\r\n")).split()[1]])
            await reader.read()

        tunnels = await self.tunnels("ann")
        await self.expose(tunnels, respond, kind="http", name="broken")
        other_reader, other_writer = await self.visit(await self.expose(tunnels))

        for path in responses:
            reader, writer = await self.visit(self.node.edge)
            # The node reads the malformed request while it is handling the tunnel's data for the first one.
            writer.write(b"GET %b HTTP/1.1\r\nHost: broken.localhost\r\n\r\n\xff\xff\r\n\r\n" % path)
            self.assertRegex(await reader.read(), rb"\AHTTP/1.1 (200|502) ")

        other_writer.write(b"still here")
        self.assertEqual(await other_reader.readexactly(10), b"still here")
