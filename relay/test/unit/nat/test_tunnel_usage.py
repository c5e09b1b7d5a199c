"""Tests for parsing tunnel targets, HTTP tunnel options and requests, and TURN account quotas."""

import asyncio
import socket

from twisted.trial.unittest import SynchronousTestCase

from relay.client.tunnels.options import Exposure, Target, target_of
from relay.client.tunnels.service import LocalService
from relay.config.direct import Turn
from relay.config.proxy import Pool, Route
from relay.errors import ConfigError
from relay.nat.ice.turn.accounts import Accounts
from relay.nat.proxy.connectors import DynamicBackend
from relay.nat.proxy.frontend import HALF_CLOSED_S
from relay.test.support.fixtures.reverse_proxy import OK, ProxyCase, status
from relay.test.support.requirements import require


class TargetTests(SynchronousTestCase):
    def test_http_urls(self):
        self.assertEqual(target_of("http://localhost:3000/"), Target("localhost", 3000))
        self.assertEqual(target_of("HTTP://[::1]"), Target("::1", 80))
        self.assertEqual(target_of("http://app.test"), Target("app.test", 80))

    def test_targets_that_cannot_work_are_rejected(self):
        for text, words in (("https://localhost:3000", "TLS"), ("http://h:1/api", "--path /api"), ("a b:1", "PORT")):
            self.assertIn(words, str(self.assertRaises(ConfigError, target_of, text)))

    def test_bare_port_reaches_the_ipv6_loopback_address(self):
        require("ipv6")
        with socket.socket() as unused, socket.socket(socket.AF_INET6) as server:
            unused.bind(("127.0.0.1", 0))  # nothing else can answer on the IPv4 port
            port = unused.getsockname()[1]
            server.bind(("::1", port))
            server.listen()
            targets = (port, f"127.0.0.1:{port}")
            services = [LocalService(Exposure(kind="tcp", target=target), print, None) for target in targets]
            self.assertEqual([asyncio.run(service.answers()) for service in services], [True, False])

    def test_host_header_cannot_add_headers(self):
        self.assertRaises(ConfigError, Exposure(kind="http", target=1, host_header="a\r\nb: c").wanted)


class HttpTunnelTests(ProxyCase):
    def offer(self, host_header="", **limits):
        backend = DynamicBackend("client", self.place("tunnel"), 1)
        route = Route(host="demo.example", pool="tunnel:demo")
        self.proxy.add_dynamic_route("demo", [backend], route, "round_robin", Pool(name="demo", **limits), host_header)

    def test_host_is_rewritten(self):
        self.offer("localhost")
        self.get(host="demo.example")
        request = self.backend_request()[2]
        self.assertIn(b"\r\nHost: localhost\r\n", request)
        self.assertIn(b"\r\nX-Forwarded-Host: demo.example\r\n", request)

    def test_limits(self):
        self.offer(body_bytes_max=10, answer_s=2)
        self.assertEqual(status(self.get("/", "Content-Length: 11", host="demo.example", method="POST")), 413)
        client = self.get(host="demo.example")
        self.wait(3)
        self.assertEqual(status(client), 504)

    def test_half_closed_client_gets_its_response(self):
        client = self.get()
        client.protocol.readConnectionLost()
        self.backend_request()[1].send(OK)
        self.assertEqual((status(client), client.disconnecting, client.disconnected), (200, True, False))

    def test_client_that_has_left_is_not_waited_for(self):
        waiting = self.get()
        reading = self.get()
        self.places["a:1"].wires[1].send(OK[:-1])
        for client in (waiting, reading):
            client.protocol.readConnectionLost()
        self.assertEqual((waiting.disconnected, reading.disconnected), (False, True))
        self.wait(HALF_CLOSED_S + 1)
        self.assertTrue(waiting.disconnected)


class TurnAccountTests(SynchronousTestCase):
    def test_usernames_without_a_user_do_not_share_a_quota(self):
        accounts = Accounts(Turn(addresses=("192.0.2.1",), allocations_per_user_max=1), lambda: 0.0)
        names = ("1900000001", "1900000002", "1900000002", "1900000001:ann", "1900000002:ann")
        self.assertEqual([accounts.acquire(name) is not None for name in names], [True, True, False, True, False])
