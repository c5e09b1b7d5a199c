"""Tests for TCP and UDP tunnels with a real node, real services and real external clients."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import signal
import socket
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client.tunnels import service as services
from relay.client.tunnels import udp_flows
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward, target_of
from relay.client.tunnels.tunnels import Tunnel, Tunnels
from relay.config import Config
from relay.node.checks.config import problems
from relay.test.support.fixtures.tunnel import (
    WAIT_S,
    BreakableProxy,
    Reader,
    Scene,
    TunnelNode,
    Writer,
    asyncio_test,
    digest,
    echo,
    greeting_service,
    token,
)
from relay.test.support.polling import until
from relay.test.support.requirements import require
from relay.test.support.scenarios.tunnels import DATA, listed
from relay.util.ports import free_port
from relay.wire.tunnels import frames


async def exchange(reader: Reader, writer: Writer, data: bytes) -> bytes:
    """Send ``data``, half-close, and return everything that arrives."""
    writer.write(data)
    with contextlib.suppress(OSError):  # the read below reports the reset
        writer.write_eof()
    return await reader.read()


class TcpTests(Scene):
    @asyncio_test
    async def test_every_carrier(self) -> None:
        """Bytes and half-closes pass over TCP, TLS, the secure channel and a WebSocket."""
        node = self.node
        secure = f"tcp://127.0.0.1:{node.secure}?key=first-use"
        for url in (node.tcp, f"tls://127.0.0.1:{node.tls}", secure, node.websocket):
            tunnels = await self.tunnels("ann", url)
            echoing = await self.expose(tunnels)
            hashing = await self.expose(tunnels, digest)
            self.assertEqual(echoing.url, f"tcp://127.0.0.1:{echoing.wanted.port}")
            self.assertTrue(await exchange(*await self.visit(echoing), DATA) == DATA, url)
            self.assertEqual(await exchange(*await self.visit(hashing), DATA), hashlib.sha256(DATA).digest())
            await until(lambda: not tunnels.streams)  # noqa: B023 - awaited here

    @asyncio_test
    async def test_the_service_ends_first(self) -> None:
        """After it has half-closed, the service still receives what the visitor sends."""
        received: asyncio.Future[bytes] = asyncio.Future()

        async def ends(reader: Reader, writer: Writer) -> None:
            writer.write(DATA)
            writer.write_eof()
            received.set_result(await reader.read())

        reader, writer = await self.visit(await self.expose(await self.tunnels("ann"), ends))
        self.assertTrue(await reader.read() == DATA)
        await exchange(reader, writer, b"afterwards")
        self.assertEqual(await received, b"afterwards")

    @asyncio_test
    async def test_a_visitor_that_reads_nothing(self) -> None:
        """It stalls only its own stream, and the operator sees the byte counts."""

        async def floods(reader: Reader, writer: Writer) -> None:
            while True:
                writer.write(DATA)
                await writer.drain()

        tunnels = await self.tunnels("ann")
        admin = await self.client("admin")
        flooding = await self.expose(tunnels, floods, name="flood")
        echoing = await self.expose(tunnels, name="beside")
        await (await self.visit(flooding))[0].read(1)
        visitors = [await self.visit(echoing) for _ in range(50)]
        answers = await asyncio.gather(
            *(exchange(*visitor, DATA[n : n + 50_000]) for n, visitor in enumerate(visitors))
        )
        self.assertTrue(answers == [DATA[n : n + 50_000] for n in range(50)])
        [flood] = await listed(admin, "flood")
        [beside] = await listed(admin, "beside")
        self.assertLess(flood["bytes_out"], 50_000_000)
        self.assertEqual([beside[field] for field in ("opened", "bytes_in", "bytes_out")], [50, 2_500_000, 2_500_000])
        self.assertEqual(self.node.metrics()['relay_tunnel_bytes_total{direction="in",tunnel="beside"}'], 2_500_000)

    @asyncio_test
    async def test_nobody_listens(self) -> None:
        """The visitor's connection is reset, and the client reports the cause."""
        visits: list[str] = []
        client = await self.client("ann")
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            async with Tunnels(client, on_visit=lambda _, visit: visits.append(visit.error)) as tunnels:
                tunnel = await tunnels.expose(Exposure(kind="tcp", target=closed.getsockname()[1]))
                self.assertEqual(await self.first(tunnel), b"")
        self.assertIn("Connection refused", visits[0])

    @asyncio_test
    async def test_the_service_learns_who_visits(self) -> None:
        tunnel = await self.expose(await self.tunnels("ann"), proxy_protocol=1)
        reader, writer = await self.visit(tunnel, "127.0.0.9")
        ports = writer.get_extra_info("sockname")[1], tunnel.wanted.port
        self.assertEqual(await exchange(reader, writer, b"x"), b"PROXY TCP4 127.0.0.9 127.0.0.1 %d %d\r\nx" % ports)

    @asyncio_test
    async def test_address_lists(self) -> None:
        tunnels = await self.tunnels("ann")
        tunnel = await self.expose(tunnels, greeting_service(b"!"), allow=("127.0.1.0/24",), deny=("127.0.1.2",))
        responses = [await self.first(tunnel, host) for host in ("127.0.1.1", "127.0.1.2", "127.0.2.1")]
        self.assertEqual(responses, [b"!", b"", b""])
        await self.refused(errors.BadBody, "expected a network", self.expose(tunnels, allow=("everybody",)))


class ReconnectTests(Scene):
    @asyncio_test
    async def test_streams_outlive_connections(self) -> None:
        """The connection breaks five times during a transfer. A visitor who connects meanwhile is served afterwards."""
        line = BreakableProxy(self.node.stream)
        tunnel = await self.expose(await self.tunnels("ann", f"tcp://127.0.0.1:{await self.service(line.serve)}"))
        reader, writer = await self.visit(tunnel)
        echoed = asyncio.create_task(reader.read())
        for _ in range(5):
            goal = line.passed + 1_000_000
            writer.write(DATA)
            await until(lambda: line.passed > goal)  # noqa: B023 - awaited here
            line.cut()
            late = await self.visit(tunnel)
            line.up = True
            self.assertEqual(await exchange(*late, b"late"), b"late")
        writer.write_eof()
        self.assertTrue(await echoed == DATA * 5)

    @asyncio_test
    async def test_a_session_that_is_ended(self) -> None:
        """Its streams are closed, and its ticket stops working for every user."""
        client = await self.client("ann")
        admin = await self.client("admin")
        lease = (await client.pull("$tunnel.carrier")).value
        hello = frames.HELLO.pack(frames.PREFACE, lease["ticket"].encode(), 0)
        request = {"number": 1, "wanted": {"kind": "tcp"}}
        port = (await client.pull("$tunnel.open", request)).value["port"]
        reader, writer = await self.visit(self.node.stream)
        writer.write(hello)
        self.assertEqual(await reader.readexactly(9), frames.WELCOME.pack(True, 0))
        await admin.pull("$admin.session.end", {"session": client.welcome.session})
        with contextlib.suppress(ConnectionError):
            await reader.read()
        self.assertEqual(await exchange(*await self.visit(self.node.stream), hello), frames.WELCOME.pack(False, 0))
        other = await self.client("eve")
        self.assertNotEqual((await other.pull("$tunnel.carrier", lease["ticket"])).value["ticket"], lease["ticket"])
        # The same user gets the port back in a new session.
        again = await self.client("ann")
        self.assertEqual((await again.pull("$tunnel.carrier", lease["ticket"])).value, {**lease, "tunnels": [1]})
        self.assertEqual((await again.pull("$tunnel.open", request)).value["port"], port)

    @asyncio_test
    async def test_a_client_that_breaks_the_rules(self) -> None:
        """A client that opens a stream towards the node gets an error and is disconnected."""
        lease = (await (await self.client("eve")).pull("$tunnel.carrier")).value
        reader, writer = await self.visit(self.node.stream)
        writer.write(frames.HELLO.pack(frames.PREFACE, lease["ticket"].encode(), 0))
        await reader.readexactly(9)
        opening = frames.write_opening(frames.StreamOpenInfo(1))
        writer.write(frames.HEAD.pack(frames.OPEN, 1, len(opening)) + opening)
        self.assertIn(b"only the node opens streams", await reader.read())

    @asyncio_test
    async def test_restart_of_the_client(self) -> None:
        """A new client takes over the name and port. The old one finishes its open stream and exits."""
        target = str(await self.service(greeting_service(b"o")))
        old = await self.command("expose", "tcp", target, "--name", "restarted", "--user", "ann")
        port = int((await old.event("open"))["url"].rpartition(":")[2])
        reader, writer = await self.visit(port)
        self.assertEqual(await reader.read(1), b"o")
        new = await self.expose(await self.tunnels("ann"), greeting_service(b"n"), name="restarted")
        self.assertEqual((new.wanted.port, await self.first(port)), (port, b"n"))
        self.assertIn("has taken the name", (await old.event("closed"))["why"])
        self.assertTrue(await exchange(reader, writer, DATA) == DATA)
        self.assertEqual(await old.process.wait(), 0)

    @asyncio_test
    async def test_command_waits_for_the_node(self) -> None:
        proxy = BreakableProxy(self.node.stream)
        proxy.cut()

        async def reject_first_connection(reader: Reader, writer: Writer) -> None:
            await proxy.serve(reader, writer)
            proxy.up = True

        url = f"tcp://127.0.0.1:{await self.service(reject_first_connection)}"
        command = await self.command("expose", "tcp", str(await self.service(echo)), "--wait", url=url)
        self.assertIn("tcp://", (await command.event("open"))["url"])

    @asyncio_test
    async def test_restart_of_the_node(self) -> None:
        await self.assert_restart_keeps_streams(workers=1)

    @asyncio_test
    async def test_restart_of_a_node_with_workers(self) -> None:
        require("procfs")
        await self.assert_restart_keeps_streams(workers=3)

    async def assert_restart_keeps_streams(self, workers: int) -> None:
        """The new node takes over the name and port while a stream finishes on the old one.

        It also expects the PROXY protocol, and forgets disconnected clients quickly.
        """
        old = self.node = TunnelNode({"tunnels": {"quota": {"ports": ["22000-22999"]}, "drain_s": 600}})
        new = TunnelNode()
        new.web = old.web
        tunnels = {**old.config["tunnels"], "proxy_protocol": True, "streams_per_address_max": 1, "clients_max": 1}
        new.config = {**old.config, "data": new.config["data"], "tunnels": tunnels}
        old.config["workers"] = workers
        for node in (old, new):
            self.addCleanup(node.close)
        await asyncio.to_thread(old.start)
        client = await self.client("ann")
        tunnel = await self.expose(await self.stack.enter_async_context(Tunnels(client)), proxy_protocol=1)
        reader, writer = await self.visit(tunnel)
        await reader.readline()
        before = tunnel.carrier
        old.signal(signal.SIGTERM)
        await until(lambda: client.state != "ready")
        await asyncio.to_thread(new.start)
        await until(lambda: tunnel.carrier is not before)

        header = b"PROXY TCP4 192.0.2.7 192.0.2.1 40000 22\r\n"
        first = await self.visit(tunnel)
        first[1].write(header)
        self.assertEqual(await first[0].readline(), b"PROXY TCP4 192.0.2.7 127.0.0.1 40000 %d\r\n" % tunnel.wanted.port)
        for turned_away in (header, b"no header at all\r\n"):
            with contextlib.suppress(ConnectionError):
                self.assertEqual(await exchange(*await self.visit(tunnel), turned_away), b"")
        await self.refused(errors.LimitExceeded, "tunnels.clients_max", self.tunnels("bob"))

        self.assertTrue(await exchange(reader, writer, DATA) == DATA)
        assert old.process is not None
        self.assertEqual(await asyncio.to_thread(old.process.wait), 0)
        self.assertNotIn("Traceback", new.log)


class NameTests(Scene):
    @asyncio_test
    async def test_unnamed_tunnel_is_taken_over_by_host(self) -> None:
        old = await self.expose(await self.tunnels("owner"), kind="http", host="restarted.owner.test")
        await self.expose(await self.tunnels("owner"), kind="http", host="restarted.owner.test")
        self.assertIsInstance(await old.wait_closed(), errors.Gone)

    @asyncio_test
    async def test_default_name_is_reserved_for_its_address(self) -> None:
        owner = await self.tunnels("owner")
        tunnel = await self.expose(owner, kind="http", host="reserved.owner.test")
        await owner.withdraw(tunnel)
        await self.refused(
            errors.BadName, "is reserved", self.expose(await self.tunnels("eve"), name=tunnel.wanted.name)
        )
        await self.expose(owner, kind="http", host="reserved.owner.test", name=tunnel.wanted.name)

    @asyncio_test
    async def test_not_anothers(self) -> None:
        """A user cannot take or share the name or port of another user's tunnel until it is closed."""
        ann = await self.tunnels("ann")
        eve = await self.tunnels("eve")
        tunnel = await self.expose(ann, greeting_service(b"a"), name="anns", balance="round_robin")
        for balance in ("alone", "round_robin"):
            await self.refused(errors.Conflict, "another user's", self.expose(eve, name="anns", balance=balance))
        await self.refused(errors.Conflict, "is in use", self.expose(eve, port=tunnel.wanted.port))
        self.assertEqual(await self.first(tunnel), b"a")
        await ann.withdraw(tunnel)
        await self.expose(eve, name="anns")

    @asyncio_test
    async def test_cancelled_opening_leaves_no_tunnel(self) -> None:
        client = await self.client("ann")
        ann = await self.stack.enter_async_context(Tunnels(client, on_change=lambda tunnel: opening.cancel()))
        opening = asyncio.create_task(self.expose(ann, name="given-up"))
        await asyncio.wait([opening])
        self.assertTrue(opening.cancelled())
        await self.expose(ann, name="after-given-up")  # The client closes tunnels before it opens others.
        await self.expose(await self.tunnels("eve"), name="given-up")

    @asyncio_test
    async def test_exposing_needs_permission(self) -> None:
        tunnels = await self.tunnels("", token=token("joe", permissions={"expose": ["*.{user}"]}))
        await self.expose(tunnels, name="api.joe")
        await self.refused(errors.Denied, "allowed: *.joe", self.expose(tunnels, name="api.ann"))
        without = self.tunnels("", token=token("joe", permissions={"call": ["**"]}))
        await self.refused(errors.Denied, "no permission `expose`", without)

    @asyncio_test
    async def test_ports_of_users_and_tokens(self) -> None:
        """A port range that is reserved for a user or a token is denied to all others."""
        owner = await self.tunnels("owner")
        ann = await self.tunnels("ann")
        special = await self.tunnels("", token=token("ann", jti="special", permissions={"expose": ["**"]}))
        self.assertIn((await self.expose(owner)).wanted.port, range(21000, 21100))
        self.assertIn((await self.expose(special)).wanted.port, range(21100, 21200))
        for tunnels, port in ((ann, 21000), (ann, 21100), (ann, 22), (owner, 20000)):
            await self.refused(errors.Denied, "ports of its quota", self.expose(tunnels, port=port))

    @asyncio_test
    async def test_quota_spans_all_clients_of_user(self) -> None:
        tunnel = await self.expose(await self.tunnels("few"), greeting_service(b"!"))
        await self.refused(errors.LimitExceeded, "tunnels_max", self.expose(await self.tunnels("few")))
        self.assertEqual([await self.first(tunnel) for _ in range(3)], [b"!", b"!", b""])

    @asyncio_test
    async def test_bytes_of_a_day(self) -> None:
        """The stream that exceeds the daily quota is cut off."""
        tunnel = await self.expose(await self.tunnels("daily"), digest)
        self.assertEqual(len(await exchange(*await self.visit(tunnel), bytes(90_000))), 32)
        with contextlib.suppress(ConnectionError):
            self.assertEqual(await exchange(*await self.visit(tunnel), bytes(200_000)), b"")

    @asyncio_test
    async def test_operator_opens_only_allowed_tunnels(self) -> None:
        target = await self.service(greeting_service(b"!"))
        admin = await self.client("admin")
        client = await self.client("device")
        tunnels = await self.stack.enter_async_context(Tunnels(client, allow=[target]))
        request = {"tunnel": "remote", "user": "device", "kind": "tcp"}
        other = {**request, "target": str(await self.service(echo))}
        await self.refused(errors.Denied, f"it allows 127.0.0.1:{target}", admin.pull("$admin.tunnel.open", other))
        on_phone = {**request, "target": str(target), "device": "phone"}
        await self.refused(errors.NotFound, "no client of device", admin.pull("$admin.tunnel.open", on_phone))
        forged = {"wanted": {"kind": "tcp"}, "target": str(target)}
        await self.refused(errors.RelayError, "", admin.pull("$tunnel.asked", forged, user="device"))
        self.assertEqual(tunnels.tunnels, {})
        await admin.pull("$admin.tunnel.open", {**request, "target": str(target)})
        [tunnel] = tunnels.tunnels.values()
        self.assertEqual(await self.first(tunnel), b"!")
        await admin.pull("$admin.tunnel.close", {"tunnel": "remote"})
        self.assertIn("an operator has closed it", str(await tunnel.wait_closed()))


class BalancingTests(Scene):
    async def expose_two(self, name: str, balance: str, weight: int = 1) -> Tunnel:
        """Expose two services under one name. They respond with ``a``, which has ``weight``, and with ``b``."""
        await self.expose(await self.tunnels("ann"), greeting_service(b"a"), name=name, balance=balance, weight=weight)
        return await self.expose(await self.tunnels("ann"), greeting_service(b"b"), name=name, balance=balance)

    @asyncio_test
    async def test_each_balancing_policy_works(self) -> None:
        turns = await self.expose_two("turns", "round_robin", 3)
        weighted = await self.expose_two("weights", "weighted", 3)
        self.assertEqual(b"".join([await self.first(turns) for _ in range(4)]), b"abab")
        self.assertEqual(Counter([await self.first(weighted) for _ in range(8)]), {b"a": 6, b"b": 2})
        sticky = await self.expose_two("sticky", "sticky")
        rounds = [[await self.first(sticky, f"127.0.3.{n}") for n in range(1, 41)] for _ in range(2)]
        self.assertEqual((rounds[0], set(rounds[0])), (rounds[1], {b"a", b"b"}))
        other = self.expose(await self.tunnels("ann"), name="sticky", balance="weighted")
        await self.refused(errors.Conflict, "differ in kind, address, balance", other)

    @asyncio_test
    async def test_unhealthy_service_gets_no_connections(self) -> None:
        self.patch(services, "CHECK_S", WAIT_S)
        status = [b"200"]

        async def checked(reader: Reader, writer: Writer) -> None:
            writer.write(b"HTTP/1.0 %b x\r\n\r\n" % status[0])
            await reader.read()

        shared = {"name": "checked", "balance": "round_robin"}
        await self.expose(await self.tunnels("ann"), greeting_service(b"b"), **shared)
        tunnel = await self.expose(await self.tunnels("ann"), checked, health_s=0.05, health_path="/up", **shared)
        status[0] = b"503"
        await until(lambda: not tunnel.told_healthy)
        self.assertEqual([await self.first(tunnel) for _ in range(3)], [b"b"] * 3)
        status[0] = b"200"
        await until(lambda: tunnel.told_healthy)
        self.assertEqual({await self.first(tunnel) for _ in range(2)}, {b"b", b"H"})


class UdpTests(Scene):
    async def expose_udp_echo(self) -> Tunnel:
        service = self.udp_socket()
        loop = asyncio.get_running_loop()
        loop.add_reader(service, lambda: service.sendto(*service.recvfrom(65_535)))
        self.stack.callback(loop.remove_reader, service)
        self.line = BreakableProxy(self.node.stream)
        tunnels = await self.tunnels("ann", f"tcp://127.0.0.1:{await self.service(self.line.serve)}")
        return await tunnels.expose(Exposure(kind="udp", target=service.getsockname()[1]))

    def udp_socket(self) -> socket.socket:
        sock = self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        return sock

    async def send_until_echoed(self, visitor: socket.socket, tunnel: Tunnel, data: bytes) -> None:
        """Send ``data`` repeatedly until it is echoed, because datagrams can be lost."""
        while True:
            visitor.sendto(data, ("127.0.0.1", tunnel.wanted.port))
            with contextlib.suppress(TimeoutError):
                while await asyncio.wait_for(asyncio.get_running_loop().sock_recv(visitor, 65_535), 0.5) != data:
                    pass
                return

    @asyncio_test
    async def test_beside_the_carrier(self) -> None:
        """Datagrams of any size use the direct UDP path, even while the multiplexed connection is down."""
        tunnel = await self.expose_udp_echo()
        await until(lambda: tunnel.flows is not None and tunnel.flows.beside)
        visitors = [self.udp_socket(), self.udp_socket()]
        await self.send_until_echoed(visitors[0], tunnel, b"first")
        self.line.cut()
        for size in (0, 1, 1500, 65_507):
            await asyncio.gather(
                *(self.send_until_echoed(visitor, tunnel, DATA[n : n + size]) for n, visitor in enumerate(visitors))
            )
        self.line.up = True

    @asyncio_test
    async def test_through_the_carrier(self) -> None:
        """If the client's UDP does not reach the node, datagrams use the multiplexed connection."""
        self.patch(udp_flows, "PROBE", 1)  # the node no longer recognizes the probes
        tunnel = await self.expose_udp_echo()
        before = self.line.passed
        await self.send_until_echoed(self.udp_socket(), tunnel, DATA[:65_507])
        self.assertGreater(self.line.passed - before, 2 * 65_507)

    @asyncio_test
    async def test_flows_max(self) -> None:
        """Datagrams from one more address are dropped and counted."""
        tunnel = await self.expose_udp_echo()
        admin = await self.client("admin")
        visitors = [self.udp_socket() for _ in range(5)]
        for visitor in visitors[:4]:
            await self.send_until_echoed(visitor, tunnel, b"hello")
        while not (entry := (await listed(admin, tunnel.wanted.name))[0])["refused"]:
            visitors[4].sendto(b"hello", ("127.0.0.1", tunnel.wanted.port))
        self.assertEqual(entry["opened"], 4)


class ForwardingTests(Scene):
    @asyncio_test
    async def test_streams_continue_on_direct_path(self) -> None:
        paths: list[str] = []
        bob = await self.stack.enter_async_context(Forwards(await self.client("bob")))
        ann = Forwards(await self.client("ann"), on_path=lambda _, path: paths.append(path))
        await self.stack.enter_async_context(ann)
        name = bob.offer(Exposure(kind="tcp", target=await self.service(echo), to=("ann",)))
        port = await ann.forward(Forward(listen=1, user="bob", name=name), port=0)
        reader, writer = await self.visit(port)
        echoed = asyncio.create_task(reader.read())
        writer.write(DATA)
        await until(lambda: "direct" in paths)
        writer.write(DATA)
        writer.write_eof()
        self.assertEqual(await exchange(*await self.visit(port), b"beside"), b"beside")
        self.assertTrue(await echoed == DATA * 2)
        await until(lambda: not ann.streams and not bob.streams)

    @asyncio_test
    async def test_only_named_users_reach_service(self) -> None:
        target = await self.service(digest)
        port = free_port()
        file = Path(self.mktemp() + ".yaml")
        file.write_text(f"expose:\n  - {{kind: tcp, target: {target}, name: hash, to: [joe]}}\n")  # noqa: ASYNC240 - a small file
        await (await self.command("expose", "--config", str(file), "--user", "sue")).event("offered")
        for user, name, service in (("eve", "hash", "PORT --name hash"), ("joe", target, target)):
            forwards = await self.stack.enter_async_context(Forwards(await self.client(user)))
            forwarding = forwards.forward(Forward(listen=port, user="sue", name=name))
            await self.refused(errors.Refused, f"sue must run: relay expose tcp {service} --to {user}", forwarding)
        self.assertEqual(await listed(await self.client("admin"), "hash"), [])
        joe = await self.command("forward", str(port), "sue:hash", "--user", "joe")
        await joe.event("forwarding")
        self.assertEqual(await exchange(*await self.visit(port), DATA), hashlib.sha256(DATA).digest())
        joe.process.terminate()
        self.assertEqual(await joe.process.wait(), 0)


class SettingTests(SynchronousTestCase):
    """Tests the errors for invalid settings."""

    def test_of_the_node(self) -> None:
        tunnels = {"interface": "here", "quota": {"ports": ["9-1"]}, "quotas": [{"ports": [22]}]}
        messages = "\n".join(problems(msgspec.convert({"tunnels": tunnels}, Config)))
        expected = "tunnels.interface", "tunnels.quota.ports", "tunnels.quotas[0]: matches no client"
        for words in expected:
            self.assertIn(words, messages)

    def test_of_the_client(self) -> None:
        self.assertEqual([str(target_of(target)) for target in (22, "[::1]:22")], ["127.0.0.1:22", "[::1]:22"])
        for wrong in ("", "https://x", "70000", "host:"):
            self.assertRaises(errors.ConfigError, target_of, wrong)
        mistakes: list[dict[str, Any]] = [{"name": "Demo"}, {"name": "a\n"}, {"path": "/a/../b"}, {"to": ("ann",)}]
        for fields in mistakes:
            self.assertRaises(errors.ConfigError, Exposure(kind="http", target=80, **fields).wanted)
