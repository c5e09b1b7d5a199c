"""Connects clients and commands through Tinyproxy, which alone knows the node's name, so that none can bypass it."""

import asyncio
import socket
import sys

from twisted.internet import reactor
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.client import aio, tx
from relay.client.options import ClientOptions, TlsFiles
from relay.client.protocol.connection import CannotConnect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.errors import ConfigError
from relay.test.support.fixtures.tunnel import WAIT_S, Scene, asyncio_test, greeting_service, shared_node, token
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.tinyproxy_process import TinyproxyProcess
from relay.util.ports import free_port


class BehindProxy:
    """The checks that both clients must pass. A subclass provides ``open_client``."""

    def start_proxy(self, needs_login=True):
        node = self.node = shared_node()
        self.proxy = TinyproxyProcess(node.stream, node.web, node.tls, needs_login=needs_login)
        self.addCleanup(self.proxy.close)
        self.proxy.start()
        self.tcp = f"tcp://shop.test:{node.stream}"
        self.tls = f"tls://shop.test:{node.tls}"
        self.urls = (self.tcp, self.tls, f"ws://shop.test:{node.web}/ws", f"auto://shop.test:{node.stream}")

    def connect(self, url, proxy="", server_name="127.0.0.1"):
        tls = TlsFiles(ca=self.node.ca, server_name=server_name)
        options = ClientOptions(proxy=proxy or self.proxy.url, tls=tls, connect_timeout_s=WAIT_S)
        return self.open_client(url, token=token("proxied"), options=options)

    async def check_transports(self):
        for needs_login in (False, True):
            self.start_proxy(needs_login)
            for url in self.urls:
                async with await self.connect(url) as client:
                    events = aiter(await client.subscribe("proxied"))
                    await client.publish("proxied", url)
                    self.assertEqual((await anext(events)).value, url)

    async def check_errors(self):
        self.start_proxy()
        for url, settings, words in (
            (self.tcp, {"proxy": self.proxy.url.replace("ann", "eve")}, "the proxy refuses the login"),
            (self.tcp, {"proxy": f"http://127.0.0.1:{self.proxy.port}"}, "the proxy refuses the login"),
            (self.node.tcp, {"proxy": f"http://127.0.0.1:{free_port()}"}, "the proxy cannot be reached"),
            (f"tcp://shop.test:{self.node.edge}", {}, "the proxy answers with status 403"),
            (f"udp://127.0.0.1:{self.node.stream}", {}, "an HTTP proxy cannot carry"),
            (self.tls, {"server_name": ""}, "certificate"),
        ):
            with self.assertRaises(CannotConnect) as caught:
                await self.connect(url, **settings)
            self.assertIn(words, str(caught.exception))
            self.assertNotIn(self.proxy.password, str(caught.exception))


class TwistedTests(BehindProxy, TestCase):
    def open_client(self, url, **settings):
        return tx.connect(reactor, url, **settings)

    test_transports = BehindProxy.check_transports
    test_errors = BehindProxy.check_errors


class AsyncioTests(BehindProxy, Scene):
    open_client = staticmethod(aio.connect)
    test_transports = asyncio_test(BehindProxy.check_transports)
    test_errors = asyncio_test(BehindProxy.check_errors)

    @asyncio_test
    async def test_tunnels(self):
        self.start_proxy()
        for url in self.urls:
            async with await self.connect(url) as client, Tunnels(client) as tunnels:
                self.assertEqual(await self.first(await self.expose(tunnels, greeting_service(b"!"))), b"!")

    @asyncio_test
    async def test_datagrams_of_a_tunnel(self):
        self.start_proxy()
        service, visitor = (self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(2))
        for end in (service, visitor):
            end.settimeout(WAIT_S)
            end.bind(("127.0.0.1", 0))

        async with await self.connect(self.tcp) as client, Tunnels(client) as tunnels:
            tunnel = await tunnels.expose(Exposure(kind="udp", target=service.getsockname()[1]))
            visitor.sendto(b"ping", ("127.0.0.1", tunnel.wanted.port))
            service.sendto(*await asyncio.to_thread(service.recvfrom, 100))
            self.assertEqual(await asyncio.to_thread(visitor.recv, 100), b"ping")

    @asyncio_test
    async def test_client_asks_no_stun_server(self):
        self.start_proxy()
        async with await self.connect(self.tcp) as client:
            self.assertFalse(client.options.direct.attempts)
            await self.refused(ConfigError, "proxy", client.network())

    @asyncio_test
    async def test_proxy_that_hangs_up(self):
        port = await self.service(lambda reader, writer: reader.readuntil(b"\r\n\r\n"))
        await self.refused(CannotConnect, "has not answered", self.connect(self.node.tcp, f"http://127.0.0.1:{port}"))


class CommandTests(BehindProxy, SynchronousTestCase):
    def setUp(self):
        self.start_proxy()

    def assert_exit_status(self, status, *words, **variables):
        command = [sys.executable, "-m", "relay", *words, "--timeout", str(WAIT_S)]
        done = forking.run(command, env=inherited() | variables, timeout=4 * WAIT_S)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stderr

    def test_proxy_from_the_environment(self):
        self.assert_exit_status(0, "publish", "news", "hello", "--url", self.tcp, RELAY_HTTP_PROXY=self.proxy.url)

    def test_status_follows_its_redirect_through_the_proxy(self):
        self.assert_exit_status(0, "status", "--url", self.node.tcp, "--proxy", self.proxy.url, no_proxy="*")
        self.assertIn(f"CONNECT 127.0.0.1:{self.node.web}", self.proxy.log)

    def test_status_names_a_refused_login(self):
        proxy = self.proxy.url.replace("ann", "eve")
        error = self.assert_exit_status(3, "status", "--url", self.node.tcp, "--proxy", proxy)
        self.assertIn("the proxy refuses the login", error)


class OptionTests(SynchronousTestCase):
    def test_invalid_url_is_refused_without_being_quoted(self):
        for url in ("ann:marmot@p:1", "socks5://ann:marmot@p", "https://ann:marmot@p", "http://ann:1/marmot@p"):
            error = self.assertRaises(ConfigError, ClientOptions, proxy=url)
            self.assertNotIn("marmot", str(error))

    def test_repr_is_masked(self):
        self.assertNotIn("marmot", repr(ClientOptions(proxy="http://ann:marmot@proxy.test")))
