"""Runs a plugin with ``@use_asyncio`` in an embedded node on real reactors, with httpx over a socket pair."""

import asyncio
import socket

import anyio.abc
import httpcore2
import httpx2
from httpcore2._backends.anyio import AnyIOStream
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Context, use_asyncio
from relay.config import Auth, Config, Listener, Timing
from relay.config.store import Store
from relay.reactor.uv import UvReactor
from relay.service import RelayService


class SocketBackend(httpcore2.AsyncNetworkBackend):
    def __init__(self, end):
        self.end = end

    async def connect_tcp(self, *args, **kwargs):
        return AnyIOStream(await anyio.abc.UNIXSocketStream.from_socket(self.end))


class Prices:
    def __init__(self, shop):
        self.shop = shop

    async def fetch(self, ctx: Context) -> str:
        await ctx.sleep(0)
        try:
            return (await self.shop.http.get("http://prices.invalid/")).text
        except asyncio.CancelledError:
            self.shop.events.append("cancelled")
            raise


@use_asyncio
class Shop:
    name = "shop"

    def __init__(self, end):
        self.end = end
        self.events = []
        self.started = Deferred()

    def routes(self):
        return [Prices(self)]

    async def start(self, node):
        transport = httpx2.AsyncHTTPTransport(verify=False)
        transport._pool._network_backend = SocketBackend(self.end)
        self.http = httpx2.AsyncClient(transport=transport, trust_env=False, timeout=None)
        self.started.callback(None)

    async def stop(self):
        await self.http.aclose()
        self.events.append("stopped")


class NodeTests:
    def setUp(self):
        self.reactor = self.create_reactor()
        self.loop = self.reactor._asyncioEventloop
        self.addCleanup(self.loop.close)
        client_end, self.server_end = socket.socketpair()
        self.server_end.setblocking(False)
        self.addCleanup(client_end.close)
        self.addCleanup(self.server_end.close)

        listeners = (Listener(name="clients", address="external", protocols=("relay",)),)
        config = Config(
            data=self.mktemp(),
            auth=Auth(allow_anonymous=True),
            listeners=listeners,
            store=Store(kind="memory"),
            timing=Timing(unready_s=0),
        )
        self.shop = Shop(client_end)
        self.service = RelayService(config, self.reactor)
        self.service.add_plugin(self.shop)

    def run_node(self, scenario):
        """Start the node before the reactor, as twistd does, and return the result of ``scenario()``."""

        async def main():
            try:
                await self.shop.started
                return await scenario()
            finally:
                await self.service.stopService()
                self.reactor.callLater(0, self.reactor.stop)

        self.service.startService()
        result = Deferred.fromCoroutine(main())
        self.reactor.callLater(60, self.reactor.stop)
        self.reactor.run(installSignalHandlers=False)
        return self.successResultOf(result)

    def receive_request(self):
        return Deferred.fromFuture(self.loop.create_task(self.loop.sock_recv(self.server_end, 4096)))

    def test_httpx(self):
        async def scenario():
            call = self.service.call("prices.fetch")
            await self.receive_request()
            self.server_end.send(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\ntea")
            return (await call).value

        self.assertEqual(self.run_node(scenario), "tea")

    def test_caller_cancels_httpx(self):
        async def scenario():
            call = self.service.call("prices.fetch")
            await self.receive_request()
            call.cancel()
            self.failureResultOf(call, CancelledError)
            return await self.receive_request()

        self.assertEqual(self.run_node(scenario), b"")
        self.assertEqual(self.shop.events, ["cancelled", "stopped"])


class UvReactorTests(NodeTests, SynchronousTestCase):
    create_reactor = UvReactor


class AsyncioReactorTests(NodeTests, SynchronousTestCase):
    def create_reactor(self):
        return AsyncioSelectorReactor(asyncio.new_event_loop())
