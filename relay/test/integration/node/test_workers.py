"""Tests for a node with several worker processes. The tests in this module share the processes."""

from __future__ import annotations

import asyncio
import atexit
import base64
import contextlib
import functools
import os
import signal
import time
import urllib.request
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from queue import Queue
from typing import Any

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.client.aio import connect
from relay.client.api import Client
from relay.client.options import ClientOptions, TlsFiles
from relay.config import Config
from relay.config.loader.load import load
from relay.config.mesh import Mesh
from relay.errors import ConfigError, RelayError
from relay.node.checks.config import problems
from relay.node.workers import identity
from relay.node.workers.connection_counts import STEP_S
from relay.node.workers.identity import worker_count
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.polling import until, until_response, wait_until
from relay.test.support.scenarios.migration import MigrationCase
from relay.test.support.scenarios.workers import WORKERS, Values, connect_to_each_worker, worker_of
from relay.test.support.servers.node_process import NodeProcess, running
from relay.util.cpu_limit import usable_cores
from relay.util.ports import free_port

CHANNELS = 'relay_channels{realm="default"}'
SESSIONS = 'relay_sessions{dialect="relay.binary",transport="tcp"}'
WAIT_S = 60.0
PORTS = {name: free_port() for name in ("udp", "kcp", "quic", "proxied", "hook")}
PER_ADDRESS_MAX = 6
VERSION2 = CallbackAPIVersion.VERSION2
KCP_KEY = "a-key-for-the-workers"
SLOW_STOP = """
import time
from pathlib import Path

from zope.interface import implementer

from relay.interfaces import IRelayPlugin

@implementer(IRelayPlugin)
class Slow:
    name = "slow"

    def stop(self):
        Path(__file__).with_name("stopping").touch()
        while not Path(__file__).with_name("may-stop").exists():
            time.sleep(0.05)
"""


@functools.cache
def node() -> NodeProcess:
    """Return the node that the tests share."""
    durable = {"pattern": "kept.**", "history": {"kind": "durable"}}
    hook = {"name": "hook", "url": f"http://127.0.0.1:{PORTS['hook']}/", "secret": "s" * 16}
    server = NodeProcess(
        {
            "workers": WORKERS,
            "limits": {"connections_per_address_max": PER_ADDRESS_MAX},
            "timing": {"handshake_timeout_s": 2 * WAIT_S},  # test_limit_of_an_address never logs in
            "channels": [durable, {"pattern": "lobby.**", "history": {}}],
            "webhooks": [hook | {"events": ["session_started"], "retry_s_min": 0.1, "retry_s_max": 0.2}],
        }
    )
    certificate, key = make_certificate(str(server.folder))
    more: dict[str, dict[str, Any]] = {
        "udp": {"address": f"udp:127.0.0.1:{PORTS['udp']}"},
        "kcp": {"address": f"udp:127.0.0.1:{PORTS['kcp']}", "kcp": {"cipher": "aes-256-gcm", "key": KCP_KEY}},
        "quic": {"address": f"udp:127.0.0.1:{PORTS['quic']}", "tls": {"certificate": certificate, "key": key}},
        "stream": {"address": f"unix:{server.folder}/socket"},
    }
    proxied = {"name": "proxied", "address": f"tcp:{PORTS['proxied']}:interface=127.0.0.1", "proxy_protocol": True}
    server.config["listeners"] += [
        {"name": f"by {name}", "transport": name, **settings} for name, settings in more.items()
    ]
    server.config["listeners"].append(proxied)
    atexit.register(server.close)
    return server.start()


def all_disconnected(clients: list[Client]) -> bool:
    return all(client.state != "ready" for client in clients)


async def publish_number(channel: str, number: int) -> None:
    async with await connect(node().tcp) as client:
        await client.publish(channel, str(number))


def first_worker() -> str:
    """Return what ``worker_of`` returns for the sessions of worker 0."""
    own = (node().folder / "data" / "node.id").read_text().strip()
    return base64.urlsafe_b64encode(bytes.fromhex(own) + b"\0").decode()


async def wait_for_workers_to_sync() -> None:
    """Wait until the workers have exchanged their state, even if one of them stalls."""
    for _ in range(4):
        await until_response(
            partial(asyncio.to_thread, node().metrics), lambda metrics: metrics["relay_workers"] == WORKERS
        )
        await asyncio.sleep(STEP_S)


def run_with_exit_stack(body: Callable[[AsyncExitStack], Awaitable[None]]) -> None:
    async def run() -> None:
        async with AsyncExitStack() as stack:
            await body(stack)

    asyncio.run(run())


def all_workers_respond() -> bool:
    try:
        return node().metrics()["relay_workers"] == WORKERS
    except TimeoutError:  # The request waited on the socket of a worker that is still starting.
        return False


class WorkerTests(SynchronousTestCase):
    def test_messages_cross_workers(self):
        async def body(stack: AsyncExitStack) -> None:
            one, two = await connect_to_each_worker(stack, node().tcp, node().websocket)
            received: list[Any] = []
            await two.subscribe("room.a", lambda event: received.append(event.value))
            await wait_for_workers_to_sync()  # the reply waits 0.2 s at most for the other worker
            published = await one.publish("room.a", "to the channel")
            self.assertEqual(published and published.reached, 1)
            two.on_push("note", lambda push: received.append(push.value))
            pushed = await one.push("note", "to the session", session=two.welcome.session)
            self.assertEqual((pushed.addressed, pushed.reached), (1, 1))
            await until(lambda: len(received) == 2)
            self.assertEqual(received, ["to the channel", "to the session"])

            async def double(call: Any) -> int:
                return 2 * int(call.value)

            await two.register("double", double)
            await wait_for_workers_to_sync()
            self.assertEqual((await one.pull("double", 21)).value, 42)

        run_with_exit_stack(body)

    def test_http_is_same_on_every_worker(self):
        answers = set()
        for _ in range(8):
            with urllib.request.urlopen(node().page + "readyz", timeout=WAIT_S) as answer:
                answers.add(answer.read())
        self.assertEqual(len(answers), 1, answers)

    def test_mqtt_session_is_found_on_any_worker(self):
        for transport, port in (("tcp", node().stream), ("websockets", node().web)):
            for number in range(6):
                client = mqtt.Client(VERSION2, f"lasting-{transport}", clean_session=False, transport=transport)  # type: ignore[arg-type]
                client.ws_set_options(path="/mqtt")
                client.manual_ack_set(True)  # or the goodbye may overtake the acknowledgement
                present: Queue[bool] = Queue()
                received: Queue[mqtt.MQTTMessage] = Queue()
                client.on_connect = lambda *args, to=present: to.put(args[2].session_present)
                client.on_subscribe = lambda *args, to=present: to.put(True)
                client.on_message = lambda *args, to=received: to.put(args[2])
                client.connect("127.0.0.1", port)
                client.loop_start()
                self.assertEqual(present.get(timeout=WAIT_S), number > 0, (transport, number))
                if number:
                    message = received.get(timeout=WAIT_S)
                    client.ack(message.mid, message.qos)
                    self.assertEqual(message.payload, b"%d" % number)
                else:
                    client.subscribe(f"lasting/{transport}", 1)
                    present.get(timeout=WAIT_S)
                client.disconnect()
                client.loop_stop()
                asyncio.run(publish_number(f"lasting.{transport}", number + 1))

    def test_webhooks_cover_all_workers(self):
        async def body(stack: AsyncExitStack) -> None:
            requests = b""

            async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                nonlocal requests
                with contextlib.suppress(asyncio.CancelledError):  # a connection may be open at the end
                    while data := await reader.read(65536):
                        requests += data
                        if data.endswith(b"]}"):
                            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

            server = await asyncio.start_server(take, "127.0.0.1", PORTS["hook"])
            stack.callback(server.close)
            clients = await connect_to_each_worker(stack, node().tcp)
            await until(lambda: all(client.welcome.session.encode() in requests for client in clients))

        run_with_exit_stack(body)

    def test_metrics_cover_all_workers(self):
        def counts() -> list[float | None]:
            metrics = own.metrics()
            return [metrics.get(name) for name in (SESSIONS, CHANNELS, "relay_workers")]

        async def body(stack: AsyncExitStack) -> None:
            clients = [*await connect_to_each_worker(stack, own.tcp), *await connect_to_each_worker(stack, own.tcp)]
            for client in clients:
                await client.subscribe("counted")
                await client.subscribe(f"counted.{worker_of(client)}")
            await until_response(
                partial(asyncio.to_thread, counts), lambda values: values == [len(clients), 3, WORKERS]
            )

        with running({"workers": WORKERS}) as own:  # on the shared node, other tests' sessions end at any time
            run_with_exit_stack(body)

    def test_admin_operations_cover_all_workers(self):
        operate = ClientOptions(operates=True)

        async def body(stack: AsyncExitStack) -> None:
            clients = await connect_to_each_worker(stack, node().tcp)
            for operator in await connect_to_each_worker(stack, node().tcp, options=operate):
                sessions = (await operator.pull("$admin.session.list", {})).value["sessions"]
                session_ids = {one["session"] for one in sessions}
                self.assertLessEqual({one.welcome.session for one in clients}, session_ids)
                summary = (await operator.pull("$admin.node.show", {})).value
                self.assertGreaterEqual(summary["sessions"], len(sessions))
                await operator.pull("$admin.logger.set", {"logger": "relay.core", "level": "warn"})
                await operator.pull("$admin.logger.reset", {"logger": "relay.core"})
                name = f"late by {worker_of(operator)}"
                settings = {"address": f"unix:{node().folder}/{name}", "protocols": ["relay"]}
                await operator.pull("$admin.listener.start", {"listener": name, "settings": settings})
                late = await connect_to_each_worker(stack, f"unix:{node().folder}/{name}")
                await operator.pull("$admin.listener.stop", {"listener": name, "over_s": 0})
                await until(partial(all_disconnected, late))
                count = len(
                    [*await connect_to_each_worker(stack, node().tcp), *await connect_to_each_worker(stack, node().tcp)]
                )
                drain = (await operator.pull("$admin.drain.start", {"over_s": 3600})).value
                self.assertEqual(drain["state"], "draining")
                self.assertGreaterEqual(drain["total"], count)
                with self.assertRaises(RelayError):
                    await connect(node().tcp, options=ClientOptions(connect_timeout_s=1))
                self.assertEqual((await operator.pull("$admin.drain.cancel", {})).value["state"], "open")

        run_with_exit_stack(body)

    def test_limit_of_an_address(self):
        """Connections from one address are counted across all workers."""

        async def connected() -> bool:
            reader, writer = await asyncio.open_connection("127.0.0.1", PORTS["proxied"])
            writers.append(writer)
            writer.write(b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 2000\r\n")
            await wait_for_workers_to_sync()
            return not reader.at_eof()

        async def body(stack: AsyncExitStack) -> None:
            self.assertEqual([await connected() for _ in range(10)], [number < PER_ADDRESS_MAX for number in range(10)])
            node().wait_until(lambda: "(limits.connections_per_address_max)" in node().log)
            for writer in writers:
                writer.close()
            writers.clear()
            await wait_for_workers_to_sync()
            self.assertTrue(await connected())
            writers[0].close()

        writers: list[asyncio.StreamWriter] = []
        node()
        run_with_exit_stack(body)

    def test_histories_are_shared_by_workers(self):
        async def body(stack: AsyncExitStack, channel: str) -> None:
            clients = await connect_to_each_worker(stack, node().tcp)
            received = [Values(), Values()]
            for client, values in zip(clients, received, strict=True):
                await client.subscribe(channel, values)
            places = [await clients[number % 2].publish(channel, number) for number in range(20)]
            self.assertEqual([published and published.offset for published in places], list(range(1, 21)))
            await until(lambda: len(received[0]) == len(received[1]) == 20)
            self.assertEqual(received, [list(range(20))] * 2)
            for client in await connect_to_each_worker(stack, node().tcp):
                page = await client.history(channel, limit=5)
                self.assertEqual([event.value for event in page.events], [0, 1, 2, 3, 4])
                late = Values()
                await client.subscribe(channel, late, last=3)
                await until(lambda late=late: len(late) == 3)  # type: ignore[misc]  # mypy finds no type for it
                self.assertEqual(late, [17, 18, 19])

        for channel in ("kept.a", "lobby.a"):
            run_with_exit_stack(partial(body, channel=channel))

    def test_queues_are_shared_by_workers(self):
        async def body(stack: AsyncExitStack) -> None:
            one, two = await connect_to_each_worker(stack, node().tcp)
            for producer, consumer, queue in ((one, two, "jobs.a"), (two, one, "jobs.b")):
                received = Values()
                await consumer.consume(queue, received)
                stored = [await producer.enqueue(queue, number) for number in range(5)]
                self.assertEqual([receipt.offset for receipt in stored], [1, 2, 3, 4, 5])
                await until(lambda received=received: len(received) == 5)  # type: ignore[misc]  # mypy finds no type for it
                self.assertEqual(received, [0, 1, 2, 3, 4])
                await until_response(partial(producer.queue, queue, "info"), lambda info: not info["waiting"])

        run_with_exit_stack(body)

    def test_last_values(self):
        """Every worker knows the last value of every channel."""

        async def body(stack: AsyncExitStack) -> None:
            one, two = await connect_to_each_worker(stack, node().tcp)
            await one.publish("state.a", "on", flags=("retained",))
            received: list[Any] = []
            await two.subscribe("state.*", lambda event: received.append(event.value), retained=True)
            await until(lambda: received == ["on"])

        run_with_exit_stack(body)

    def test_killed_worker_is_replaced(self):
        """Only the dead worker's clients have to reconnect."""

        async def body(stack: AsyncExitStack) -> None:
            clients = await connect_to_each_worker(stack, node().tcp)
            before = [client.welcome.session for client in clients]
            received: list[Any] = []
            for client in clients:
                await client.subscribe("room.b", lambda event: received.append(event.value))
            (killed,) = node().child_pids()
            os.kill(killed, signal.SIGKILL)
            await until(lambda: node().child_pids() not in ([], [killed]))
            await until(lambda: sum(client.welcome.session in before for client in clients) == 1)
            await until_response(
                lambda: clients[0].publish("room.b", "here"),
                lambda published: published and published.reached == WORKERS,
            )
            self.assertIn("ended (signal 9); its clients reconnect", node().log)
            await connect_to_each_worker(stack, node().tcp)

        run_with_exit_stack(body)

    def test_counters_keep_the_share_of_a_replaced_worker(self):
        def count_publications():
            return node().metrics()['relay_frames_in_total{kind="publish"}']

        async def body(stack: AsyncExitStack) -> None:
            for client in await connect_to_each_worker(stack, node().tcp):
                await client.publish("room.c", "counted")

        run_with_exit_stack(body)
        wait_until(all_workers_respond, "all workers")
        before = count_publications()
        (killed,) = node().child_pids()
        os.kill(killed, signal.SIGKILL)
        wait_until(lambda: node().child_pids() not in ([], [killed]) and all_workers_respond(), "the replacement")
        self.assertGreaterEqual(before, WORKERS)
        self.assertGreaterEqual(count_publications(), before)

    def test_killed_without_gap(self):
        """A subscriber of a channel with history misses nothing when its worker dies."""

        async def body(stack: AsyncExitStack) -> None:
            clients = await connect_to_each_worker(stack, node().tcp)
            (victim,) = node().child_pids()
            received = [Values(), Values()]
            for client, values in zip(clients, received, strict=True):
                await client.subscribe("kept.b", values)
            publisher = next(
                client
                for client in await connect_to_each_worker(stack, node().tcp)
                if worker_of(client) == first_worker()
            )
            for number in range(60):
                if number == 20:
                    os.kill(victim, signal.SIGKILL)
                await publisher.publish("kept.b", number)
            await until(lambda: len(received[0]) >= 60 and len(received[1]) >= 60)
            self.assertEqual(received, [list(range(60))] * 2)

        run_with_exit_stack(body)
        # The node is shared, and on a busy machine the replacement can take longer to start than a client waits.
        node().wait_until(all_workers_respond)

    def test_sighup_reloads_all_workers(self):
        async def body(stack: AsyncExitStack) -> None:
            clients = await connect_to_each_worker(stack, node().tcp)
            node().config["limits"]["subscriptions_max"] = 4321
            node().write_config()
            node().signal(signal.SIGHUP)
            del clients
            end = time.monotonic() + WAIT_S
            while True:
                new_clients = await connect_to_each_worker(stack, node().tcp)
                if {client.welcome.limits.subscriptions_max for client in new_clients} == {4321}:
                    return
                self.assertLess(time.monotonic(), end, node().log)

        run_with_exit_stack(body)


class MovingTests(MigrationCase):
    def test_sessions_migrate_between_workers(self):
        async def body(stack: AsyncExitStack) -> None:
            port = node().stream
            balancer = BadNetwork(("127.0.0.1", port))
            await balancer.start()
            stack.push_async_callback(balancer.stop)
            ann = await stack.enter_async_context(await connect(f"tcp://127.0.0.1:{balancer.port}", user="ann"))
            bob = await stack.enter_async_context(await connect(node().tcp, user="bob"))

            async def moved() -> float:
                return (await asyncio.to_thread(node().metrics))['relay_cluster_sessions_moved_total{way="in"}']

            async def until_moved(traffic: object) -> str:
                for _ in range(12):  # she may have come back to the same worker each time
                    await ann.pull("double", 0)  # wait until she has reconnected
                    if await moved():
                        break
                    for link in list(balancer.links):
                        link.reset()
                return "until one was to another worker"

            await self.check_migrations(balancer, [port] * 12, ann, bob, until_moved)  # the kernel chooses the worker
            self.assertGreater(await moved(), 0)

        run_with_exit_stack(body)


class Nat(asyncio.DatagramProtocol):
    """Forwards a client's datagrams to ``port``, from a source port that the test can change."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._client: Any = None
        self._downstream: Any = None
        self._upstream: Any = None

    async def open(self) -> int:
        """Start forwarding, and return the port that the client must use."""
        self._downstream, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, ("127.0.0.1", 0))
        await self.change_source_port()
        return int(self._downstream.get_extra_info("sockname")[1])

    async def change_source_port(self) -> None:
        if self._upstream is not None:
            self._upstream.close()
        far = NatUpstream(self.send_to_client)
        server = ("127.0.0.1", self._port)
        self._upstream, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: far, None, server)

    def send_to_client(self, data: bytes) -> None:
        self._downstream.sendto(data, self._client)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._client = addr
        self._upstream.sendto(data)

    def close(self) -> None:
        self._downstream.close()
        self._upstream.close()


class NatUpstream(asyncio.DatagramProtocol):
    def __init__(self, back: Callable[[bytes], None]) -> None:
        self._back = back

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._back(data)


class DatagramTests(SynchronousTestCase):
    def check(self, name: str, rest: str = "", **options: Any) -> None:
        """Check that a connection survives address changes, whichever worker then receives its datagrams."""

        node()

        async def body(stack: AsyncExitStack) -> None:
            nat = Nat(PORTS[name])
            stack.callback(nat.close)
            url = f"{name}://127.0.0.1:{await nat.open()}{rest}"
            client = await stack.enter_async_context(await connect(url, **options))
            session = client.welcome.session
            for number in range(8):
                await nat.change_source_port()
                self.assertIsNotNone(await client.publish("room.moved", number, timeout_s=WAIT_S))
            self.assertEqual(client.welcome.session, session)

        run_with_exit_stack(body)

    def test_udp_is_routed_by_connection_id(self):
        self.check("udp")

    def test_kcp_session_is_found_across_workers(self):
        self.check("kcp", f"?cipher=aes-256-gcm&key={KCP_KEY}")

    def test_quic_is_routed_by_connection_id(self):
        tls = TlsFiles(ca=str(node().folder / "certificate.pem"))
        self.check("quic", options=ClientOptions(tls=tls))

    def test_all_workers_serve_unix_socket(self):
        async def body(stack: AsyncExitStack) -> None:
            self.assertEqual(len(await connect_to_each_worker(stack, f"unix:{node().folder}/socket")), WORKERS)

        run_with_exit_stack(body)


class StopTests(SynchronousTestCase):
    def test_sigterm_stops_all_workers(self):
        server = NodeProcess({"workers": WORKERS})
        self.addCleanup(server.close)
        server.start()
        (other,) = server.child_pids()
        self.assertEqual(server.stop(), 0, server.log)
        self.assertFalse(Path(f"/proc/{other}").exists())
        self.assertNotIn("Traceback", server.log)

    def test_workers_exit_when_first_is_killed(self):
        server = NodeProcess({"workers": WORKERS})
        self.addCleanup(server.close)
        server.start()
        (other,) = server.child_pids()
        server.signal(signal.SIGKILL)
        asyncio.run(until(lambda: not Path(f"/proc/{other}").exists()))

    def test_node_starts_while_a_worker_of_the_killed_one_is_stopping(self):
        server = NodeProcess({"workers": WORKERS, "handlers": {"plugins": ["slow:Slow"]}})
        self.addCleanup(server.close)
        (server.folder / "slow.py").write_text(SLOW_STOP)
        server.start()
        (other,) = server.child_pids()
        self.addCleanup(wait_until, lambda: not Path(f"/proc/{other}").exists())
        self.addCleanup((server.folder / "may-stop").touch)

        server.signal(signal.SIGKILL)
        server.process.wait()
        wait_until((server.folder / "stopping").exists)
        server.start()


class ConfigTests(SynchronousTestCase):
    def test_worker_count_is_number_or_per_core(self):
        self.assertEqual(worker_count(Config()), 1)
        self.assertEqual(worker_count(load(None, {"RELAY_WORKERS": "3"})), 3)
        self.assertEqual(worker_count(load(None, {"RELAY_WORKERS": "auto"})), usable_cores())
        for wrong in ("0", "many", "65"):
            with self.assertRaisesRegex(ConfigError, "workers: expected a whole number"):
                load(None, {"RELAY_WORKERS": wrong})

    def test_missing_port_sharing_is_reported(self):
        self.patch(identity, "can_share", lambda: False)
        self.assertEqual((problems(Config()), problems(Config(workers="auto"))), ([], []))
        (problem,) = problems(Config(workers=2))
        self.assertIn("this system does not spread", problem)

    def test_several_nodes_get_one_process_each(self):
        (problem,) = problems(Config(workers=2, mesh=Mesh(secret="s" * 16)))
        self.assertIn("cannot be combined with the mesh section", problem)
