"""Tests for Majula links, tunnels and file transfers over real sockets."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from itertools import count
from pathlib import Path
from random import Random
from time import time
from typing import Any

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import DefaultOpenSSLContextFactory
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.protocols.wire import Echo
from twisted.trial.unittest import TestCase

from relay.bench.certificates import make_certificate
from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.frames import Frame
from relay.compat.majula.service import MajulaService
from relay.config import Config, Kcp, Listener, Timing
from relay.config.api import Api
from relay.config.majula import Majula, MajulaFiles, MajulaForward, MajulaSignalingClient, MajulaTarget, MajulaTls
from relay.config.proxy import Backend, Pool, Proxy, Route
from relay.config.tls import Tls
from relay.errors import ConfigError, Refused
from relay.node.assembly import service_classes
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.fixtures.majula import TOKEN
from relay.test.support.fixtures.tunnel import WAIT_S, Reader, Scene, TunnelNode, Writer, asyncio_test, greeting_service
from relay.test.support.polling import until
from relay.util.ports import free_port
from relay.wire import websocket

REACTOR: Any = reactor


class Visitor(Protocol):
    """A connection that records what it receives."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.is_closed = False

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: object = None) -> None:
        self.is_closed = True


class InProcess(TestCase):
    """Runs linked nodes in this process."""

    timeout = 4 * WAIT_S

    def start(self, name: str, *listeners: Listener, proxy: Proxy | None = None, **options: Any) -> NodeServices:
        """Start a node whose periodic work runs only during ``until``."""
        majula = Majula(node=name, token=TOKEN, idle_timeout_s=3600, call_timeout_s=3600, **options)
        timing = Timing(drain_s=0, unready_s=0, close_timeout_s=0.2, handshake_timeout_s=600)
        api = Api(this_machine="admin")
        config = Config(
            data=self.mktemp(), listeners=listeners, majula=majula, timing=timing, api=api, proxy=proxy or Proxy()
        )
        node = NodeServices(config, REACTOR, service_classes(config))
        self.addCleanup(node.stopService)
        self.addCleanup(node.drain)
        node.privilegedStartService()
        node.startService()
        return node

    async def until(self, condition: Callable[[], object], *ticking: NodeServices) -> None:
        """Wait until ``condition()`` is true, running the periodic work of the ``ticking`` nodes meanwhile."""

        async def sleep_and_tick(seconds: float) -> None:
            await deferLater(REACTOR, seconds)
            for node in ticking:
                node[MajulaService].tick(0)

        await until(condition, interval_s=0.02, sleep=sleep_and_tick)

    async def wait_until_linked(self, one: NodeServices, other: NodeServices) -> None:
        first, second = (node[MajulaService].network for node in (one, other))
        pairs = ((first, second), (second, first))
        await self.until(
            lambda: all(far.options.node in near.neighbours.link_by_node for near, far in pairs), one, other
        )

    async def get(self, port: int, target: str, headers: str = "") -> tuple[int, str]:
        """Return the status and body of an HTTP response."""
        visitor: Any = await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", port), Visitor())
        head = f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{headers}Connection: close\r\n\r\n"
        visitor.transport.write(head.encode())
        await self.until(lambda: visitor.is_closed)
        self.response = bytes(visitor.received)
        return int(visitor.received[9:12]), visitor.received.partition(b"\r\n\r\n")[2].decode()

    def certificate(self) -> tuple[str, str]:
        folder = Path(self.mktemp())
        folder.mkdir()
        return make_certificate(str(folder))


def listener(port: int, *protocols: str, **options: Any) -> Listener:
    return Listener(address=f"tcp:{port}:interface=127.0.0.1", protocols=protocols, **options)


class Page(Protocol):
    """Answers a request with the server's name, the target and the ``Host`` header."""

    def __init__(self, name: str) -> None:
        self._name = name

    def dataReceived(self, data: bytes) -> None:
        words = data.decode().split()
        body = f"{self._name} {words[1]} {words[4]}".encode()
        head = f"HTTP/1.1 200 OK\r\nLocation: http://{words[4]}/next\r\nConnection: close\r\n".encode()
        self.transport.write(head + b"Content-Length: %d\r\n\r\n" % len(body) + body)
        self.transport.loseConnection()


class DynamicProxyTests(InProcess):
    """``b`` forwards HTTP requests to servers behind ``c``."""

    def serve(self, name: str, tls: Any = None) -> str:
        factory = Factory.forProtocol(lambda: Page(name))
        port = REACTOR.listenTCP(0, TLSMemoryBIOFactory(tls, False, factory) if tls else factory, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        return f"127.0.0.1:{port.getHost().port}"

    async def link(self, servers: list[str], *protocols: str, **options: Any) -> NodeServices:
        link = free_port()
        self.web = free_port()
        c = self.start("c", listener(link, "majula"), targets=tuple(MajulaTarget(address=server) for server in servers))
        b = self.start("b", listener(self.web, *protocols), peers=(f"tcp://127.0.0.1:{link}",), **options)
        await self.wait_until_linked(b, c)
        return b

    async def map(self, action: str, url: str, node: str = "c") -> tuple[int, Any]:
        status, body = await self.get(self.web, f"/majula/map/{action}?remote_node={node}&url={url}")
        return status, json.loads(body)

    async def test_longest_path_and_most_conditions_win(self) -> None:
        one = self.serve("one")
        two = self.serve("two")
        await self.link([one, two], "majula", "http")
        self.assertEqual(await self.map("list", ""), (200, None))
        for url in (f"http://{one}/app", f"http://{two}/app&v=2&user=~root", f"http://{two}/app/new/"):
            self.assertEqual(await self.map("start", url), (200, {"ok": True, "local": ""}))
        for target, name, server in (
            ("/app", "one", one),
            ("/app/x?v=1", "one", one),
            ("/app/x?v=2", "two", two),
            ("/app/new", "two", two),
            ("/app?v=2&user=root", "one", one),
        ):
            self.assertEqual(await self.get(self.web, target), (200, f"{name} {target} {server}"))
        for target in ("/apple", "/app/../secret", "/app/%2e%2e/secret"):
            self.assertIn((await self.get(self.web, target))[0], (400, 404), target)
        listed = {"schema": "http", "host_addr": two, "mapped_addr": "/app", "args": {"v": "2", "user": "~root"}}
        self.assertIn(listed, (await self.map("list", ""))[1])
        self.assertEqual(await self.map("stop", f"http://{one}/app"), (200, {"ok": True}))
        self.assertEqual(await self.map("stop", f"http://{one}/app"), (400, {"error": "proxy not found"}))
        self.assertEqual((await self.get(self.web, "/app"))[0], 404)

    async def test_location_with_servers_host_gets_visitors_host(self) -> None:
        server = self.serve("one")
        await self.link([server], "majula", "http")
        await self.map("start", f"http://{server}/app")
        await self.get(self.web, "/app")
        self.assertIn(b"\r\nLocation: http://localhost/next\r\n", self.response)

    async def test_api_keys_are_not_forwarded(self) -> None:
        """A map of the root also covers relay's own API, whose callers must not reveal their keys to its server."""
        server = self.serve("one")
        key = "relay_" + "K" * 43
        path = "/api/v1/status"
        await self.link([server], "majula", "http")
        await self.map("start", f"http://{server}")
        self.assertEqual(await self.get(self.web, path, "Authorization: Bearer own\r\n"), (200, f"one {path} {server}"))
        for target, headers in (
            (path, f"Authorization: Bearer {key}\r\n"),
            (path, f"X-API-Key: {key}\r\n"),
            (f"{path}?api_key={key}", ""),
        ):
            self.assertNotIn(server, (await self.get(self.web, target, headers))[1])

    async def test_sdk_starts_and_stops_map(self) -> None:
        server = self.serve("one")
        b = await self.link([server], "majula", "http")
        sdk: Any = await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", self.web), Visitor())
        sdk.transport.write(request_head("/majula/ws/ann", "", {"Host": "localhost"}))
        await self.until(lambda: b" 101 " in sdk.received)
        maps = b[MajulaService].ensure_path_maps()
        args = {"mapped_path": "/app", "remote_node": "c", "remote_url": f"http://{server}"}
        for extra in ("null", '{"v": "2"}'):
            for method, status in (("REGISTER_NGINX_FRP_AND_RUN", 200), ("UNREGISTER_NGINX_FRP", 404)):
                package = json.dumps({"method": method, "args": args | {"extra_args": extra}}).encode()
                sdk.transport.write(websocket.client_frame(websocket.TEXT, package, MASK))
                await self.until(lambda status=status: bool(maps.execute("list", {})) == (status == 200))
                self.assertEqual((await self.get(self.web, "/app?v=2"))[0], status)
        sdk.transport.loseConnection()
        await self.until(lambda: sdk.is_closed)

    async def test_errors(self) -> None:
        """An unreachable backend gives 502, and a map of the root leaves the API usable."""
        server = self.serve("unlisted")
        await self.link([], "majula", "http", started_max=1)
        for node in ("c", "nobody"):
            await self.map("start", f"http://{server}", node)
            self.assertEqual((await self.get(self.web, "/x"))[0], 502)
        for url, words in (
            (f"ftp://{server}/", "unsupported scheme"),
            (f"http://{server}/majula/x", "belong to the API"),
            ("http://a%20b/", "not a host name"),
            ("http://127.0.0.1:x/", "invalid url"),
            (f"http://{server}/a/../b", "expected a path"),
            (f"http://{server}/second", "majula.started_max"),
        ):
            self.assertIn(words, (await self.map("start", url))[1]["error"])

    async def test_https_backend_is_verified(self) -> None:
        trusted = self.certificate()
        unknown = self.certificate()
        good, bad = (self.serve("secure", DefaultOpenSSLContextFactory(*files[::-1])) for files in (trusted, unknown))
        await self.link([good, bad], "majula", "http", tls=MajulaTls(ca=trusted[0]))
        await self.map("start", f"https://{good}/good")
        await self.map("start", f"https://{bad}/bad")
        self.assertEqual(await self.get(self.web, "/good"), (200, f"secure /good {good}"))
        self.assertEqual((await self.get(self.web, "/bad"))[0], 502)

    async def test_pool_skips_backend_of_unreachable_node(self) -> None:
        server = self.serve("one")
        backends = tuple(Backend(address=f"majula://{node}/{server}") for node in ("c", "nobody"))
        proxy = Proxy(routes=(Route(pool="p"),), pools=(Pool(name="p", backends=backends),))
        await self.link([server], "proxy", proxy=proxy)
        for _ in backends:
            self.assertEqual(await self.get(self.web, "/x"), (200, "one /x localhost"))


class LinkTests(InProcess):
    async def test_tls_peer_is_verified(self) -> None:
        port = free_port()
        certificate, key = self.certificate()
        peers = (f"tls://127.0.0.1:{port}",)
        with capturedLogs() as logged:
            a = self.start("a", listener(port, "majula", tls=Tls(certificate=certificate, key=key)))
            self.start("c", peers=peers, tls=MajulaTls(ca=self.certificate()[0]))
            await self.wait_until_linked(a, self.start("b", peers=peers, tls=MajulaTls(ca=certificate)))
            await self.until(lambda: any("certificate verify failed" in formatEvent(event) for event in logged))
        self.assertEqual(list(a[MajulaService].network.remote_nodes), ["b"])

    def test_unusable_certificate_stops_start_up(self) -> None:
        key = self.certificate()[1]
        with self.assertRaisesRegex(ConfigError, "majula.tls"):
            self.start("b", peers=(f"tls://127.0.0.1:{free_port()}",), tls=MajulaTls(certificate=key))

    async def test_signaling_sets_up_links(self) -> None:
        """``b`` links to ``a`` because it is configured to, and to ``c`` on request."""
        port = free_port()
        web = free_port()
        echo = Listener(address=f"udp:127.0.0.1:{port}", transport="stun", protocols=("majula-signaling",))
        self.start("server", listener(port, "majula-signaling", "http"), echo)
        options = {"url": f"ws://127.0.0.1:{port}/ws", "udp_port": port, "listen": "127.0.0.1:0", "reconnect_s": 0.1}
        a, c = (self.start(name, signaling=MajulaSignalingClient(**options)) for name in "ac")
        b = self.start("b", listener(web, "majula", "http"), signaling=MajulaSignalingClient(peers=("a",), **options))
        await self.wait_until_linked(a, b)
        self.assertIn('"connecting"', (await self.get(web, "/majula/connect_to_node?target_node_id=c"))[1])
        await self.wait_until_linked(c, b)
        signaling = b[MajulaService].signaling
        assert signaling is not None
        self.assertTrue((await signaling.connect("c")).startswith("127.0.0.1:"))
        self.assertEqual(len(list(b[MajulaService].network.neighbours)), 2)
        with self.assertRaisesRegex(Refused, "target node not found"):
            await signaling.connect("nobody")


class ThreeNodeTests(InProcess):
    """``b`` dials ``a`` by KCP, and ``c`` dials it by TCP."""

    async def test_tunnel_reaches_only_listed_targets(self) -> None:
        tcp, kcp, good, bad = (free_port() for _ in range(4))
        service = REACTOR.listenTCP(0, Factory.forProtocol(Echo), interface="127.0.0.1")
        self.addCleanup(service.stopListening)
        target = f"127.0.0.1:{service.getHost().port}"
        theirs = Kcp(cipher="null", error_correction="10/3")
        a = self.start(
            "a",
            Listener(address=f"tcp:{tcp}:interface=127.0.0.1", protocols=("majula",)),
            Listener(address=f"udp:127.0.0.1:{kcp}", protocols=("majula",), transport="kcp", kcp=theirs),
        )
        forwards = (
            MajulaForward(listen=f"127.0.0.1:{good}", node="c", code="echo"),
            MajulaForward(listen=f"127.0.0.1:{bad}", node="c", address=f"127.0.0.1:{tcp}"),
        )
        b = self.start("b", peers=(f"kcp://127.0.0.1:{kcp}",), forwards=forwards)
        c = self.start("c", peers=(f"tcp://127.0.0.1:{tcp}",), targets=(MajulaTarget(address=target, code="echo"),))
        await self.until(lambda: all(len(node[CoreService].hub.sessions) >= 3 for node in (b, c)), a, b, c)
        visitors: list[Any] = [
            await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", port), Visitor())
            for port in (good, good, bad)
        ]
        sent = [Random(1).randbytes(400_000), b"the other's"]
        for visitor, data in zip(visitors, sent, strict=False):
            visitor.transport.write(data)
        await self.until(
            lambda: [len(visitor.received) for visitor in visitors[:2]] == [*map(len, sent)] and visitors[2].is_closed
        )
        self.assertEqual([visitor.received for visitor in visitors], [*sent, b""])
        for visitor in visitors:
            visitor.transport.loseConnection()
        await self.until(lambda: not any(node[MajulaService].network.streams.stubs for node in (b, c)))

    async def test_api_opens_tunnel_and_transfers_files(self) -> None:
        link, web, port, other = (free_port() for _ in range(4))
        service = REACTOR.listenTCP(0, Factory.forProtocol(Echo), interface="127.0.0.1")
        self.addCleanup(service.stopListening)
        target = f"127.0.0.1:{service.getHost().port}"
        data = Random(1).randbytes(300_000)
        here, there = (Path(self.mktemp()) for _ in range(2))
        c = self.start(
            "c",
            Listener(address=f"tcp:{link}:interface=127.0.0.1", protocols=("majula",)),
            targets=(MajulaTarget(address=target),),
            files=MajulaFiles(folder=str(there), write=True),
        )
        b = self.start(
            "b",
            Listener(address=f"tcp:{web}:interface=127.0.0.1", protocols=("majula", "http")),
            started_max=1,
            peers=(f"tcp://127.0.0.1:{link}",),
            files=MajulaFiles(folder=str(here), write=True),
        )
        await self.until(lambda: all(len(node[CoreService].hub.sessions) >= 2 for node in (b, c)), b, c)

        async def visit(at: int, sent: bytes) -> Any:
            visitor: Any = await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", at), Visitor())
            visitor.transport.write(sent)
            return visitor

        async def ask(query: str, words: str) -> None:
            head = f"GET /majula/{query}&remote_node=c HTTP/1.1\r\nHost: localhost\r\n\r\n"
            visitor = await visit(web, head.encode())
            await self.until(lambda: visitor.received.endswith(b"}"))
            visitor.transport.loseConnection()
            self.assertIn(words, visitor.received.decode())

        (here / "one").write_bytes(data)
        await ask("upload?local_path=one&remote_path=two", "upload dispatched")
        await self.until((there / "two").exists)
        await ask("download?local_path=three&remote_path=two", "download dispatched")
        await self.until((here / "three").exists)
        self.assertEqual((here / "three").read_bytes(), data)
        for query, words in (
            ("upload?local_path=none&remote_path=x", "No such file"),
            ("upload?local_path=../x&remote_path=x", " 400 "),
            ("frp?local_addr=a..b:1&remote_addr=x", "an IP address"),
            ("download?local_path=one&remote_path=two", "will not be replaced"),
            (f"frp?local_addr=127.0.0.1:{web}&remote_addr={target}", "in use"),
            *[(f"frp?local_addr=127.0.0.1:{port}&remote_addr={target}", "Dynamic FRP listener started")] * 2,
            (f"frp?local_addr=127.0.0.1:{other}&remote_addr={target}", "majula.started_max"),
        ):
            await ask(query, words)
        starts = b[MajulaService].outbound_streams
        addresses = {"local_addr": f"127.0.0.1:{port}", "remote_addr": target}
        await starts.execute("frp/register", addresses | {"remote_node": "c", "code": "echo"})
        self.assertEqual((await starts.execute("frp/start", {"code": "echo"}))["status"], "ok")
        visitor = await visit(port, b"hello")
        await self.until(lambda: visitor.received == b"hello")
        visitor.transport.loseConnection()
        await self.until(lambda: not any(node[MajulaService].network.streams.stubs for node in (b, c)))


class FakeMajulaNode:
    """Plays the Majula node ``n1`` on a connection that relay has dialled."""

    def __init__(self, reader: Reader, writer: Writer) -> None:
        self._reader = reader
        self.writer = writer
        self._numbers = count()
        writer.write(frames.write(frames.build_registration("n1", TOKEN, int(time()), id(self)), 4096))

    def send(self, frame: Frame) -> None:
        frame.source = "n1"
        frame.to = "relay"
        frame.version_seq = next(self._numbers)
        self.writer.write(frames.write(frame, 4096))

    async def next(self, type_: int) -> Any:
        """Return the ``Data`` of the next message of this type."""
        while True:
            head = await self._reader.readexactly(4)
            frame = frames.read(await self._reader.readexactly(int.from_bytes(head[1:])))
            if frame.type == type_:
                return json.loads(frame.data)

    async def open(self, function: str, **params: str) -> str:
        """Open a stream, and return the ID of relay's stub."""
        self.send(frames.json_frame(frames.REQUEST, {"Fun": function, "Params": {"stub_id": "s", **params}}, "init"))
        return str((await self.next(frames.RESPONSE))["Result"]["peer_stub_id"])

    def send_first_chunk(self, stub: str, data: bytes) -> None:
        self.send(frames.json_frame(frames.DATA, {"stub_id": stub, "seq": 1, "data": b64encode(data).decode()}))


class ProcessTests(Scene):
    @asyncio_test
    async def test_dialled_link_reconnects_and_carries_streams(self) -> None:
        links: asyncio.Queue[tuple[Reader, Writer]] = asyncio.Queue()
        server = await asyncio.start_server(lambda *ends: links.put_nowait(ends), "127.0.0.1", 0)
        self.stack.callback(server.close)
        majula = {
            "token": TOKEN,
            "peers": [f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"],
            "idle_timeout_s": 600,
            "targets": [{"address": "tunnel:demo"}],
            "files": {"folder": "exchange", "write": True},
        }
        self.node = TunnelNode({"majula": majula})
        self.addCleanup(self.node.close)
        await asyncio.to_thread(self.node.start)
        (await links.get())[1].close()
        far = FakeMajulaNode(*await links.get())
        self.stack.callback(far.writer.close)
        await self.expose(await self.tunnels("ann"), greeting_service(b"!"), name="demo")
        stub = await far.open("_frp_dynamic_connect", tcp_target="tunnel:demo")
        self.assertEqual(b64decode((await far.next(frames.DATA))["data"]), b"!")
        far.send_first_chunk(stub, b"?")
        while (chunk := await far.next(frames.DATA))["seq"] != 2:
            pass
        self.assertEqual(b64decode(chunk["data"]), b"?")
        far.send_first_chunk(await far.open("_open_file_dynamic", filename="a.txt", mode="w"), b"hello")
        far.send(Frame(frames.CLOSE, "s"))
        file = self.node.folder / "exchange" / "a.txt"
        await until(file.exists)
        self.assertEqual(file.read_bytes(), b"hello")
