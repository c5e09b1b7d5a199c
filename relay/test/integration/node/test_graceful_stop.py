"""Tests that a node which is stopped with SIGTERM answers the calls that are running."""

import asyncio
import json
import struct
from contextlib import AsyncExitStack, closing

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.options import ClientOptions
from relay.errors import Unavailable
from relay.test.support.fixtures.wamp_socket import WampSocket
from relay.test.support.polling import until
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

PLUGIN = """
import os
from zope.interface import implementer
from relay.app import Context
from relay.interfaces import IRelayPlugin

class Home:
    async def slow(self, ctx: Context) -> str:
        print("the handler has begun", flush=True)
        while not os.path.exists("release"):
            await ctx.sleep(0.02)
        return "finished"

    async def nested(self, ctx: Context) -> list:
        await self.slow(ctx)
        await self.client.call("$raft.status")
        return [await ctx.call("name"), (await self.client.call("price")).value]

    async def silent(self, ctx: Context):
        print("the handler has begun", flush=True)
        await ctx.sleep(3600)
        yield "never"

    def quick(self) -> str:
        return "quick"

@implementer(IRelayPlugin)
class Plugin:
    name = "home"
    home = Home()

    async def start(self, node):
        self.home.client = await node.connect()

    def routes(self):
        return [self.home]

    def session_ended(self, session, reason):
        print(f"the plugin saw {session.user} leave", flush=True)
"""
SETTINGS = {
    "handlers": {"plugins": ["home:Plugin"]},
    "api": {"this_machine": "admin"},
    "timing": {"drain_s": 0, "handover_max_s": 600},  # A node that waited needlessly would fail the test.
    "limits": {"deadline_s_default": 300},
}
CLIENT_COUNT = 6
"""Enough to reach both of two workers, nearly always."""


def install_plugin(*nodes):
    for node in nodes:
        (node.folder / "home.py").write_text(PLUGIN)


def client_of(node):
    return connect(node.tcp, options=ClientOptions(close_timeout_s=0.1))


async def begun(node, count):
    await until(lambda: node.log.count("the handler has begun") == count, lambda: node.log)


def release(node):
    (node.folder / "release").touch()


async def stop(node, *others):
    """Send SIGTERM, and return when the node has begun to close its connections."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.stream)
    with closing(writer):
        writer.write(b'{"kind":"hello"}\n')
        await reader.readline()
        for each in (node, *others):
            each.signal()
        await reader.read()


async def exit_status(node):
    await until(lambda: not node.running, lambda: node.log)
    return node.process.returncode


class StopCase(SynchronousTestCase):
    def start(self, settings=None, listeners=()):
        node = NodeProcess(SETTINGS | (settings or {}))
        self.addCleanup(node.close)
        node.config["listeners"] += listeners
        install_plugin(node)
        return node.start()

    async def check_calls(self, node, *others):
        """Stop the nodes while handlers, which then call others, and a client are answering calls on ``node``."""
        is_released = asyncio.Event()
        orders = []

        async def order(call):
            orders.append(call)
            await is_released.wait()
            return "ordered"

        async with AsyncExitStack() as stack:
            provider, idle_provider, *callers = [
                await stack.enter_async_context(await client_of(node)) for _ in range(2 + CLIENT_COUNT)
            ]
            await provider.register("order", order)
            await idle_provider.register("price", lambda call: 7)
            calls = []
            for caller in callers:
                caller.on_call("name", lambda call: "ann")
                calls += [asyncio.ensure_future(caller.call(name, timeout_s=300)) for name in ("home.nested", "order")]
            requests = [asyncio.ensure_future(self.call_over_http(node)) for _ in range(CLIENT_COUNT // 2)]
            await begun(node, CLIENT_COUNT + len(requests))
            await until(lambda: len(orders) == CLIENT_COUNT)

            await stop(node, *others)
            await asyncio.sleep(0.5)  # Give the node time to do the wrong thing.
            release(node)
            await asyncio.gather(*calls[::2])
            is_released.set()

            self.assertEqual([(await call).value for call in calls], [["ann", 7], "ordered"] * CLIENT_COUNT)
            self.assertEqual(await asyncio.gather(*requests), ["finished"] * len(requests))
            self.assertEqual(await exit_status(node), 0)
        self.assertNotIn("Traceback", node.log)

    async def call_over_http(self, node):
        body = b'{"name":"home.slow","body":{}}'
        head = b"POST /api/v1/call HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        response = await exchange(node.web, head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        return json.loads(response.partition(b"\r\n\r\n")[2])["body"]


async def exchange(port, data):
    """Send ``data``, and return all that arrives until the node closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(data)
        return await reader.read()


class DeploymentTests(StopCase):
    def test_single_node_answers_running_calls(self):
        asyncio.run(self.check_calls(self.start()))

    def test_workers_answer_running_calls(self):
        asyncio.run(self.check_calls(self.start({"workers": 2})))

    def test_node_on_redis_answers_running_calls(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        asyncio.run(self.check_calls(self.start({"redis": {"address": redis.address}, "store": {"kind": "redis"}})))

    def check_cluster(self, stopped_count):
        with cluster(2, before=lambda nodes: install_plugin(*nodes.nodes.values()), **SETTINGS) as nodes:
            asyncio.run(nodes.founded())
            asyncio.run(self.check_calls(*list(nodes.nodes.values())[:stopped_count]))

    def test_node_of_a_cluster_answers_running_calls(self):
        self.check_cluster(stopped_count=1)

    def test_cluster_that_stops_as_a_whole_answers_running_calls(self):
        self.check_cluster(stopped_count=2)


class SessionHookTests(StopCase):
    def check_session_hooks(self, node):
        users = [f"user{number}" for number in range(CLIENT_COUNT)]
        options = ClientOptions(close_timeout_s=0.1)

        async def run():
            async with AsyncExitStack() as stack:
                for user in users:
                    await stack.enter_async_context(await connect(node.tcp, user=user, options=options))
                node.signal()
                await exit_status(node)

        asyncio.run(run())
        self.assertEqual([node.log.count(f"the plugin saw {user} leave") for user in users], [1] * CLIENT_COUNT)

    def test_single_node_reports_the_end_of_resumable_sessions(self):
        self.check_session_hooks(self.start())

    def test_workers_report_the_end_of_resumable_sessions(self):
        self.check_session_hooks(self.start({"workers": 2}))


class SingleNodeTests(StopCase):
    def test_other_protocols_get_their_answers(self):
        teleport, due = free_port(), free_port()
        routes = {"codec": "json", "routes": [{"route": 1, "name": "home.slow"}]}
        node = self.start(
            listeners=[
                {"address": f"tcp:{teleport}:interface=127.0.0.1", "protocols": ["teleport"]},
                {"address": f"tcp:{due}:interface=127.0.0.1", "protocols": ["due"], "due": routes},
            ]
        )
        pull = b"f\0" + struct.pack(">QBI", 1, 1, 10) + b"/home/slow\0\0\0\0j{}"

        async def run():
            answers = asyncio.gather(
                exchange(teleport, struct.pack(">I", len(pull) + 4) + pull),
                exchange(due, struct.pack(">IBHH", 7, 0, 1, 1) + b"{}"),
            )
            await begun(node, 3)
            await stop(node)
            release(node)
            return await answers

        with closing(WampSocket(node.stream)) as wamp:
            wamp.join()
            wamp.send(48, 1, {}, "home.slow")
            self.assertEqual([b"finished" in answer for answer in asyncio.run(run())], [True, True])
            self.assertEqual(wamp.receive()[3], ["finished"])

    def test_new_call_of_a_waiting_client_is_refused_as_not_done(self):
        node = self.start()

        async def run():
            async with await client_of(node) as client:
                await client.call("home.quick")
                slow = asyncio.ensure_future(client.call("home.slow"))
                await begun(node, 1)
                await stop(node)
                (error,) = await asyncio.gather(client.call("home.quick"), return_exceptions=True)
                release(node)
                await slow
                return error

        error = asyncio.run(run())
        self.assertIsInstance(error, Unavailable)
        self.assertEqual(error.outcome, "not_done")

    def test_endless_streams_add_no_wait(self):
        node = self.start()

        async def run():
            async with await client_of(node) as client:
                await anext(aiter(client.call_stream("$raft.watch", {"prefix": "a"})))
                silent = asyncio.ensure_future(client.call("home.silent", timeout_s=300))
                await begun(node, 1)
                node.signal()
                self.assertEqual(await exit_status(node), 0)
                silent.cancel()

        asyncio.run(run())

    def test_second_signal_stops_all_workers_at_once(self):
        node = self.start({"workers": 2})

        async def run():
            frames = b'{"kind":"hello"}\n{"kind":"pull","name":"home.slow","seq":1}\n'
            calls = [exchange(node.stream, frames) for _ in range(CLIENT_COUNT)]
            ended = asyncio.gather(*calls, return_exceptions=True)
            await begun(node, CLIENT_COUNT)
            await stop(node)
            node.signal()
            self.assertEqual(await exit_status(node), 0)
            await ended

        asyncio.run(run())
