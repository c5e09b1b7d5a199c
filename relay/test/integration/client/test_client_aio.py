"""Tests for the asyncio client, run in its own thread against a node over real sockets."""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.threads import blockingCallFromThread, deferToThread
from twisted.trial import unittest

from relay.client import aio
from relay.client.api import Client
from relay.errors import InternalError
from relay.test.support.requirements import require
from relay.test.support.scenarios import (  # noqa: F401 - more scenarios
    client_channel_scenarios,
    client_history_scenarios,
    client_job_scenarios,
    client_queue_scenarios,
    client_transport_scenarios,
    client_view_scenarios,
)
from relay.test.support.scenarios.client_scenarios import Scenario, Scenarios
from relay.test.support.servers.client_node import ClientNode

SCENARIO_S_MAX = 110.0


class AsyncioShell:
    """Runs a scenario's clients on this event loop, while the node runs in the reactor's thread."""

    def __init__(self, node: ClientNode) -> None:
        self._node = node
        self._clients: list[Client] = []
        self.folder = node.folder

    async def connect(self, *urls: str, **settings: Any) -> Client:
        client = await aio.connect(*urls, **settings)
        self._clients.append(client)
        return client

    def url(self, scheme: str = "tcp", form: str = "binary") -> str:
        return self._node.url(scheme, form)

    async def node(self, method: str, *args: Any) -> Any:
        function = getattr(self._node, method)
        call: Any = blockingCallFromThread
        return await asyncio.to_thread(call, reactor, function, *args)

    def future(self) -> Any:
        return aio.AsyncioRuntime(asyncio.get_running_loop(), aio.ClientOptions()).waiter()

    @asynccontextmanager
    async def closing(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            for client in self._clients:
                await client.close()


async def _getaddrinfo(host: Any, port: Any, **options: Any) -> Any:
    """Replace ``loop.getaddrinfo`` with one that also resolves ``somewhere.test``."""
    hosts = client_transport_scenarios.PLACES if host == "somewhere.test" else (host,)
    return [
        address
        for candidate in hosts
        for address in await asyncio.to_thread(socket.getaddrinfo, candidate, port, **options)
    ]


class AsyncioClientTests(unittest.TestCase):
    """Also gets one test for each scenario in ``client_scenarios``."""

    timeout = 120

    def run_scenario(self, scenario: Scenario, run_loop: Callable[..., None] = asyncio.run) -> Deferred[None]:
        folder = tempfile.mkdtemp(prefix="relay")  # Unix socket paths must be short
        self.addCleanup(shutil.rmtree, folder)
        # Some scenarios raise in callbacks on purpose. Keep those logs off the terminal.
        logging.getLogger("relay.client").addHandler(logging.NullHandler())

        async def client_side(node: ClientNode) -> None:
            asyncio.get_running_loop().getaddrinfo = _getaddrinfo  # type: ignore[method-assign]  # of this one loop
            shell = AsyncioShell(node)
            async with shell.closing(), asyncio.timeout(SCENARIO_S_MAX):
                await scenario(shell)

        async def run() -> None:
            node = ClientNode(reactor, folder)
            await node.start(tls=True)
            try:
                await deferToThread(run_loop, client_side(node))
            finally:
                await node.stop()

        return Deferred.fromCoroutine(run())

    def test_cancelling_task_cancels_call(self) -> Deferred[None]:
        async def scenario(shell: Any) -> None:
            client = await shell.connect(shell.url(), user="ann")
            started = shell.future()
            stopped = shell.future()

            async def wait(pull: object) -> None:
                started.succeed(None)
                try:
                    await shell.future()
                finally:
                    stopped.succeed("stopped")

            await client.register("wait", wait)
            call = asyncio.create_task(client.pull("wait"))
            await started
            call.cancel()
            await asyncio.wait([call])
            assert call.cancelled()
            assert await stopped == "stopped"

        return self.run_scenario(scenario)

    def test_cancelled_subscribe_leaves_nothing(self) -> Deferred[None]:
        async def scenario(shell: Any) -> None:
            client = await shell.connect(shell.url(), user="ann")
            with self.assertRaises(TimeoutError):
                async with asyncio.timeout(0):
                    await client.subscribe("news", print)
            await client.presence("news")  # The event loop notices the dropped handle meanwhile.
            assert (await client.presence("news")).count == 0

        return self.run_scenario(scenario)

    def test_internally_cancelled_provider_still_replies(self) -> Deferred[None]:
        async def scenario(shell: Any) -> None:
            client = await shell.connect(shell.url(), user="ann")

            async def work(pull: object) -> None:
                other = asyncio.create_task(asyncio.sleep(60))
                other.cancel()
                await other

            await client.register("work", work)
            try:
                await client.pull("work")
            except InternalError:
                return
            raise AssertionError("an answer that is no error")

        return self.run_scenario(scenario)

    def test_client_runs_on_uvloop(self) -> Deferred[None]:
        require("uvloop")
        import uvloop

        return self.run_scenario(Scenarios.all["every_transport_in_both_forms"], uvloop.run)

    def test_uvloop_tries_the_next_address_while_the_first_is_silent(self) -> Deferred[None]:
        require("uvloop")
        import uvloop

        async def scenario(shell: AsyncioShell) -> None:
            loop: Any = asyncio.get_running_loop()
            connect = loop.sock_connect
            abandoned = asyncio.Event()

            async def resolve(host, port, **options):
                ips = ("127.0.0.2", "127.0.0.1") if host == "localhost" else (host,)
                return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in ips]

            async def connect_unless_silent(sock, address):
                if address[0] == "127.0.0.2":
                    try:
                        await loop.create_future()
                    finally:
                        abandoned.set()
                await connect(sock, address)

            loop.getaddrinfo = resolve
            loop.sock_connect = connect_unless_silent
            await shell.connect(shell.url().replace("127.0.0.1", "localhost"))
            assert abandoned.is_set()

        return self.run_scenario(scenario, uvloop.run)

    def test_nothing_of_twisted_is_imported(self) -> None:
        program = (
            "import sys, relay.client.aio, relay.cli.client_run, relay.cli.admin_run, relay.wire.filters\n"
            "print([name for name in sys.modules if name.split('.')[0] in ('twisted', 'zope', 'autobahn')])"
        )
        result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
        self.assertEqual(result.stdout.strip(), "[]")


def _add_scenario_test(scenario: Scenario, name: str) -> None:
    def test(self: AsyncioClientTests) -> Deferred[None]:
        return self.run_scenario(scenario)

    test.__doc__ = scenario.__doc__
    setattr(AsyncioClientTests, f"test_{name}", test)


for _name, _scenario in Scenarios.all.items():
    _add_scenario_test(_scenario, _name)
