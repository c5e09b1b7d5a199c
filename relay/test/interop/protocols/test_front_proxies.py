"""Tests for the configurations in ``docs/examples/proxies``, with real nginx, HAProxy and Caddy in front of a node."""

from __future__ import annotations

import asyncio
import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.test.support.fixtures.listener import request_head
from relay.test.support.servers.front_proxy import FrontProxy
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port
from relay.wire import kinds
from relay.wire.websocket import TEXT, client_frame

SECRET = "s" * 32
CLIENT = "127.0.0.9"
"""The clients' source address, which differs from that of the proxies."""


class ProxyTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.proxy_protocol_port = free_port()
        auth = {
            "jwt": [{"name": "shop", "algorithms": ["HS256"], "secret": SECRET}],
            "order": ["jwt", "anonymous"],
            "anonymous": {"names": True},
        }
        self.node = NodeProcess({"auth": auth, "tunnels": {}})
        self.addCleanup(self.node.close)
        self.node.config["listeners"][0]["proxies"] = {"trusted": ["127.0.0.1"]}
        programs = f"tcp:{self.proxy_protocol_port}:interface=127.0.0.1"
        self.node.config["listeners"].append({"name": "programs", "address": programs, "proxy_protocol": True})
        self.node.start()

    def start_proxy(self, program: str, example: str, ports: dict[str, str], command: str, port: int) -> None:
        proxy = FrontProxy(program, example, ports, command)
        self.addCleanup(proxy.close)
        proxy.start(port)

    def send(self, port: int, data: bytes) -> socket.socket:
        """Connect from ``CLIENT``, send ``data``, and return the socket."""
        client = socket.create_connection(("127.0.0.1", port), 10, (CLIENT, 0))
        self.addCleanup(client.close)
        client.sendall(data)
        return client

    def welcome(self, port: int, hello: str, **headers: str) -> bytes:
        """Open a WebSocket, send ``hello``, and return everything up to the welcome or goodbye."""
        site = f"chat.example.org:{port}"
        fields = {"Host": site, "Origin": f"http://{site}", **headers}
        client = self.send(port, request_head(subprotocol=kinds.SUBPROTOCOL_JSON, headers=fields))
        received = b""
        while b"\r\n\r\n" not in received:
            received += client.recv(4096)
        self.assertIn(b" 101 ", received)
        client.sendall(client_frame(TEXT, f'{{"kind":"hello","body":{hello}}}'.encode(), b"abcd"))
        while not re.search(rb'"kind":"(welcome|goodbye)"', received):
            more = client.recv(4096)
            self.assertTrue(more, received)
            received += more
        return received

    def status(self, port: int, path: str) -> bytes:
        head = f"GET {path} HTTP/1.1\r\nHost: chat.example.org:{port}\r\nConnection: close\r\n\r\n"
        return self.send(port, head.encode()).recv(4096).split()[1]

    def check(self, port: int) -> None:
        """Check that WebSockets and tunnels work, that the client's address is kept, and that no client is local."""
        stranger = self.welcome(port, '{"user":"admin"}')
        self.assertIn(b'"goodbye"', stranger)
        self.assertIn(b"only clients on its own machine", stranger)
        user = f"user{port}"
        token = jwt.encode({"sub": user}, SECRET, "HS256")
        for forged in ({}, {"X-Forwarded-For": "203.0.113.7"}):
            self.assertIn(b'"welcome"', self.welcome(port, f'{{"token":"{token}"}}', **forged))
        begun = re.findall(f"of '{user}' in default begins: shop over ws .* from (.*)", self.node.log)
        self.assertEqual(begun, [CLIENT, CLIENT])
        self.assertEqual((self.status(port, "/metrics"), self.status(port, "/healthz")), (b"403", b"200"))
        self.assertTrue(self.node.metrics())
        asyncio.run(asyncio.wait_for(self.check_tunnel(port, token), timeout=120))

    async def check_tunnel(self, port: int, token: str) -> None:
        data = os.urandom(1_000_000)

        async def echo(reader, writer):
            with closing(writer):
                writer.write(await reader.readexactly(len(data)))

        async with (
            await asyncio.start_server(echo, "127.0.0.1", 0) as service,
            await connect(f"ws://127.0.0.1:{port}/ws", token=token) as client,
            Tunnels(client) as tunnels,
        ):
            tunnel = await tunnels.expose(Exposure(kind="tcp", target=service.sockets[0].getsockname()[1]))
            reader, writer = await asyncio.open_connection("127.0.0.1", tunnel.wanted.port)
            with closing(writer):
                writer.write(data)
                self.assertTrue(await reader.read() == data)

    def test_nginx_configuration_works(self):
        port = free_port()
        ports = {"listen 80;": f"listen 127.0.0.1:{port};", "127.0.0.1:8080": f"127.0.0.1:{self.node.web}"}
        self.start_proxy("nginx", "nginx.conf", ports, "-c {file}", port)
        self.check(port)
        # Without client_max_body_size, nginx would answer 413 instead of passing the request on.
        head = b"POST /api/v1/batch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1500000\r\n\r\n"
        self.assertIn(b" 401 ", self.send(port, head + b" " * 1000).recv(4096)[:20])

    def test_haproxy_configuration_works(self):
        port = free_port()
        programs = free_port()
        ports = {
            "bind :80 ": f"bind 127.0.0.1:{port} ",
            "127.0.0.1:8080": f"127.0.0.1:{self.node.web}",
            "bind :8000": f"bind 127.0.0.1:{programs}",
            "127.0.0.1:8001": f"127.0.0.1:{self.proxy_protocol_port}",
        }
        self.start_proxy("haproxy", "haproxy.cfg", ports, "-db -f {file}", port)
        self.check(port)
        stranger = self.send(programs, b'{"kind":"hello","body":{"user":"admin"}}\n')
        self.assertIn(b'"goodbye"', stranger.recv(4096))

    def test_caddy_configuration_works(self):
        port = free_port()
        # The site as plain HTTP, and no interface for changing the configuration.
        site = f"{{\n\tadmin off\n}}\nhttp://chat.example.org:{port}, http://127.0.0.1:{port} {{"
        ports = {"chat.example.org {": site, "127.0.0.1:8080": f"127.0.0.1:{self.node.web}"}
        self.start_proxy("caddy", "Caddyfile", ports, "run --adapter caddyfile --config {file}", port)
        self.check(port)


class RollingRestartTests(SynchronousTestCase):
    def setUp(self):
        auth = {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]}
        self.nodes = [NodeProcess({"auth": auth, "timing": {"unready_s": 0.5, "drain_s": 1}}) for _ in range(2)]
        self.port = free_port()
        replacements = {"listen 80;": f"listen 127.0.0.1:{self.port};"}
        for number, node in enumerate(self.nodes, 1):
            self.addCleanup(node.close)
            node.start()
            replacements[f":808{number}"] = f":{node.web}"
        proxy = FrontProxy("nginx", "nginx-two-nodes.conf", replacements, "-c {file}")
        self.addCleanup(proxy.close)
        proxy.start(self.port)

    def restart_in_turn(self):
        for node in self.nodes:
            node.stop()
            node.start()

    def open_websocket(self):
        """Open a WebSocket and keep it open, as a page does. Return the status of the response."""
        client = socket.create_connection(("127.0.0.1", self.port), 60)
        self.addCleanup(client.close)
        client.sendall(request_head(subprotocol=kinds.SUBPROTOCOL_JSON))
        return client.recv(4096).split()[1]

    def test_nginx_admits_clients_throughout(self):
        statuses = []
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(self.restart_in_turn)
            while wait([restart], timeout=0.1).not_done:
                statuses.append(self.open_websocket())
            restart.result()
        self.assertEqual(set(statuses), {b"101"})
