"""Tests for Majula links, tunnels and file transfers over real sockets."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from itertools import count
from pathlib import Path
from random import Random
from time import monotonic, time
from typing import Any

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.protocols.wire import Echo
from twisted.trial.unittest import TestCase

from relay.bench.ports import free_port
from relay.config import Config, Kcp, Listener, Timing
from relay.config.api import Api
from relay.config.majula import Majula, MajulaFiles, MajulaForward, MajulaTarget
from relay.dialects.majula import frames
from relay.dialects.majula.frames import Frame
from relay.node.assembly import service_classes
from relay.node.compat.majula.service import MajulaService
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.test.support.fixtures.majula import TOKEN
from relay.test.support.fixtures.tunnel import WAIT_S, Reader, Scene, TunnelNode, Writer, saying, scene, until

REACTOR: Any = reactor


class Visitor(Protocol):
    """Keeps what comes."""

    def __init__(self) -> None:
        self.got = bytearray()
        self.over = False

    def dataReceived(self, data: bytes) -> None:
        self.got += data

    def connectionLost(self, reason: object = None) -> None:
        self.over = True


class ThreeNodes(TestCase):
    """In this process: ``b`` dials ``a`` by KCP, and ``c`` dials it by TCP."""

    timeout = 4 * WAIT_S

    def start(self, name: str, *listeners: Listener, **options: Any) -> NodeServices:
        """A node, whose seconds pass only in ``until``."""
        majula = Majula(node=name, token=TOKEN, idle_timeout_s=3600, call_timeout_s=3600, **options)
        timing = Timing(drain_s=0, unready_s=0, close_timeout_s=0.2, handshake_timeout_s=600)
        api = Api(this_machine="admin")
        config = Config(data=self.mktemp(), listeners=listeners, majula=majula, timing=timing, api=api)
        node = NodeServices(config, REACTOR, service_classes(config))
        self.addCleanup(node.stopService)
        self.addCleanup(node.drain)
        node.privilegedStartService()
        node.startService()
        return node

    async def until(self, condition: Callable[[], object], *ticking: NodeServices) -> None:
        """Wait until it holds."""
        end = monotonic() + WAIT_S
        while not condition():
            self.assertLess(monotonic(), end)
            await deferLater(REACTOR, 0.02)
            for each in ticking:
                each[MajulaService].tick(0)

    async def test_tunnel_reaches_only_listed_targets(self) -> None:
        """From a port of ``b`` to a service behind ``c``, two connections at once; an unlisted target is reset."""
        tcp, kcp, good, bad = (free_port() for _ in range(4))
        service = REACTOR.listenTCP(0, Factory.forProtocol(Echo), interface="127.0.0.1")
        self.addCleanup(service.stopListening)
        target = f"127.0.0.1:{service.getHost().port}"
        theirs = Kcp(cipher="null", error_correction="10/3")
        a = self.start(
            "a", Listener(address=f"tcp:{tcp}:interface=127.0.0.1", protocols=("majula",)),
            Listener(address=f"udp:127.0.0.1:{kcp}", protocols=("majula",), transport="kcp", kcp=theirs),
        )  # fmt: skip
        forwards = (
            MajulaForward(listen=f"127.0.0.1:{good}", node="c", code="echo"),
            MajulaForward(listen=f"127.0.0.1:{bad}", node="c", address=f"127.0.0.1:{tcp}"),
        )
        b = self.start("b", peers=(f"kcp://127.0.0.1:{kcp}",), forwards=forwards)
        c = self.start("c", peers=(f"tcp://127.0.0.1:{tcp}",), targets=(MajulaTarget(address=target, code="echo"),))
        await self.until(lambda: all(len(each[CoreService].hub.sessions) >= 3 for each in (b, c)), a, b, c)
        visitors: list[Any] = [
            await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", each), Visitor())
            for each in (good, good, bad)
        ]
        sent = [Random(1).randbytes(400_000), b"the other's"]
        for visitor, data in zip(visitors, sent, strict=False):
            visitor.transport.write(data)
        await self.until(lambda: [len(each.got) for each in visitors[:2]] == [*map(len, sent)] and visitors[2].over)
        self.assertEqual([each.got for each in visitors], [*sent, b""])
        for visitor in visitors:
            visitor.transport.loseConnection()
        await self.until(lambda: not any(each[MajulaService].network.streams.stubs for each in (b, c)))

    async def test_api_opens_tunnel_and_transfers_files(self) -> None:
        """``b`` is asked over HTTP for a tunnel to ``c`` and for a file in each direction."""
        link, web, port, other = (free_port() for _ in range(4))
        service = REACTOR.listenTCP(0, Factory.forProtocol(Echo), interface="127.0.0.1")
        self.addCleanup(service.stopListening)
        target, data = f"127.0.0.1:{service.getHost().port}", Random(1).randbytes(300_000)
        here, there = (Path(self.mktemp()) for _ in range(2))
        c = self.start(
            "c", Listener(address=f"tcp:{link}:interface=127.0.0.1", protocols=("majula",)),
            targets=(MajulaTarget(address=target),), files=MajulaFiles(folder=str(there), write=True),
        )  # fmt: skip
        b = self.start(
            "b", Listener(address=f"tcp:{web}:interface=127.0.0.1", protocols=("majula", "http")), started_max=1,
            peers=(f"tcp://127.0.0.1:{link}",), files=MajulaFiles(folder=str(here), write=True),
        )  # fmt: skip
        await self.until(lambda: all(len(each[CoreService].hub.sessions) >= 2 for each in (b, c)), b, c)

        async def visit(at: int, sent: bytes) -> Any:
            visitor: Any = await connectProtocol(TCP4ClientEndpoint(REACTOR, "127.0.0.1", at), Visitor())
            visitor.transport.write(sent)
            return visitor

        async def ask(query: str, words: str) -> None:
            head = f"GET /majula/{query}&remote_node=c HTTP/1.1\r\nHost: localhost\r\n\r\n"
            visitor = await visit(web, head.encode())
            await self.until(lambda: visitor.got.endswith(b"}"))
            visitor.transport.loseConnection()
            self.assertIn(words, visitor.got.decode())

        (here / "one").write_bytes(data)
        await ask("upload?local_path=one&remote_path=two", "upload dispatched")
        await self.until((there / "two").exists)
        await ask("download?local_path=three&remote_path=two", "download dispatched")
        await self.until((here / "three").exists)
        self.assertEqual((here / "three").read_bytes(), data)
        for query, words in (
            ("upload?local_path=none&remote_path=x", "No such file"), ("upload?local_path=../x&remote_path=x", " 400 "),
            ("frp?local_addr=a..b:1&remote_addr=x", "an IP address"),
            ("download?local_path=one&remote_path=two", "will not be replaced"),
            (f"frp?local_addr=127.0.0.1:{web}&remote_addr={target}", "in use"),
            *[(f"frp?local_addr=127.0.0.1:{port}&remote_addr={target}", "Dynamic FRP listener started")] * 2,
            (f"frp?local_addr=127.0.0.1:{other}&remote_addr={target}", "majula.started_max"),
        ):  # fmt: skip
            await ask(query, words)
        starts, said = b[MajulaService].starts, {"local_addr": f"127.0.0.1:{port}", "remote_addr": target}
        await starts.execute("frp/register", said | {"remote_node": "c", "code": "echo"})
        self.assertEqual((await starts.execute("frp/start", {"code": "echo"}))["status"], "ok")
        visitor = await visit(port, b"hello")
        await self.until(lambda: visitor.got == b"hello")
        visitor.transport.loseConnection()
        await self.until(lambda: not any(each[MajulaService].network.streams.stubs for each in (b, c)))


class Far:
    """A node ``n1`` on a connection that relay has dialled."""

    def __init__(self, reader: Reader, writer: Writer) -> None:
        self._reader = reader
        self.writer = writer
        self._numbers = count()
        writer.write(frames.write(frames.register("n1", TOKEN, int(time()), id(self)), 4096))

    def send(self, frame: Frame) -> None:
        """To relay."""
        frame.source, frame.to, frame.version_seq = "n1", "relay", next(self._numbers)
        self.writer.write(frames.write(frame, 4096))

    async def next(self, type_: int) -> Any:
        """``Data`` of the next message of this type."""
        while True:
            head = await self._reader.readexactly(4)
            frame = frames.read(await self._reader.readexactly(int.from_bytes(head[1:])))
            if frame.type == type_:
                return json.loads(frame.data)

    async def open(self, function: str, **params: str) -> str:
        """relay's stub."""
        self.send(frames.carrying(frames.REQUEST, {"Fun": function, "Params": {"stub_id": "s", **params}}, "init"))
        return str((await self.next(frames.RESPONSE))["Result"]["peer_stub_id"])

    def piece(self, stub: str, data: bytes) -> None:
        """The first of a stream."""
        self.send(frames.carrying(frames.DATA, {"stub_id": stub, "seq": 1, "data": b64encode(data).decode()}))


class Process(Scene):
    """A node that runs."""

    @scene
    async def test_dialled_link_reconnects_and_carries_streams(self) -> None:
        """relay dials again after a lost link; the node reaches a client's tunnel, and uploads a file."""
        links: asyncio.Queue[tuple[Reader, Writer]] = asyncio.Queue()
        server = await asyncio.start_server(lambda *ends: links.put_nowait(ends), "127.0.0.1", 0)
        self.stack.callback(server.close)
        majula = {
            "token": TOKEN, "peers": [f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"], "idle_timeout_s": 600,
            "targets": [{"address": "tunnel:demo"}], "files": {"folder": "exchange", "write": True},
        }  # fmt: skip
        self.node = TunnelNode({"majula": majula})
        self.addCleanup(self.node.close)
        await asyncio.to_thread(self.node.start)
        (await links.get())[1].close()
        far = Far(*await links.get())
        self.stack.callback(far.writer.close)
        await self.expose(await self.tunnels("ann"), saying(b"!"), name="demo")
        stub = await far.open("_frp_dynamic_connect", tcp_target="tunnel:demo")
        self.assertEqual(b64decode((await far.next(frames.DATA))["data"]), b"!")
        far.piece(stub, b"?")
        while (got := await far.next(frames.DATA))["seq"] != 2:
            pass
        self.assertEqual(b64decode(got["data"]), b"?")
        far.piece(await far.open("_open_file_dynamic", filename="a.txt", mode="w"), b"hello")
        far.send(Frame(frames.CLOSE, "s"))
        file = self.node.folder / "exchange" / "a.txt"
        await until(file.exists)
        self.assertEqual(file.read_bytes(), b"hello")
