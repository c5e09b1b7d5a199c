"""Tests for the configurations in ``docs/examples/proxies``, with real nginx, HAProxy and Caddy in front of a node."""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.client.aio import connect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.test.support.fixtures.listener import request_head
from relay.test.support.servers.front_proxy import FrontProxy, start_balancer
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.testing._process import responds_ok
from relay.util.ports import free_port
from relay.wire import kinds
from relay.wire.websocket import TEXT, client_frame

SECRET = "s" * 32
API_KEY = "k" * 32
CLIENT = "127.0.0.9"
"""The clients' source address, which differs from that of the proxies."""


class ProxyTestCase(SynchronousTestCase):
    def send(self, port: int, data: bytes) -> socket.socket:
        """Connect from ``CLIENT``, send ``data``, and return the socket."""
        client = socket.create_connection(("127.0.0.1", port), 60, (CLIENT, 0))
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


class ProxyTests(ProxyTestCase):
    def setUp(self) -> None:
        self.proxy_protocol_port = free_port()
        auth = {
            "jwt": [{"name": "shop", "algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
            "order": ["jwt", "anonymous"],
            "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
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

    def status(self, port: int, path: str) -> bytes:
        head = f"GET {path} HTTP/1.1\r\nHost: chat.example.org:{port}\r\nConnection: close\r\n\r\n"
        return self.send(port, head.encode()).recv(4096).split()[1]

    def check(self, port: int) -> None:
        """Check that WebSockets and tunnels work, that the client's address is kept, and that no client is local."""
        stranger = self.welcome(port, '{"user":"admin"}')
        self.assertIn(b'"goodbye"', stranger)
        self.assertIn(b"only clients on its own machine", stranger)
        user = f"user{port}"
        token = jwt.encode({"sub": user, "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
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

    def test_nginx_configuration_for_two_nodes_works_with_one_down(self):
        self.check(start_balancer(self, [self.node.web, free_port()]))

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


class RollingRestartTests(ProxyTestCase):
    """Two nodes share a Redis behind nginx. Neither the clients nor the back end retry."""

    def setUp(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()

        key_hash = hashlib.sha256(API_KEY.encode()).hexdigest()
        config = {
            "store": {"kind": "redis"},
            "redis": {"address": redis.address},
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}]},
            "api": {"keys": [{"name": "backend", "role": "publish", "hash": f"sha256${key_hash}"}]},
            "channels": [{"pattern": "lobby", "history": {}}],
            # These clients never resume, so a long wait for their sessions to migrate would only slow the test.
            "timing": {"unready_s": 2, "handover_s": 0.5},
        }
        self.nodes = [NodeProcess(config) for _ in range(2)]
        for node in self.nodes:
            self.addCleanup(node.close)
            node.config["listeners"][0]["proxies"] = {"trusted": ["127.0.0.1"]}
            node.start()
        self.port = start_balancer(self, [node.web for node in self.nodes])

    def restart_in_turn(self):
        for node in self.nodes:
            node.stop()
            node.start()
            node.wait_until(partial(responds_ok, node.web))

    def log_in_during(self, restart):
        """Log in repeatedly, and return the answers. The WebSockets stay open, as those of pages do."""
        answers = []
        while wait([restart], timeout=0.2).not_done:
            token = jwt.encode({"sub": f"user{len(answers)}", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
            answers.append(self.welcome(self.port, f'{{"token":"{token}"}}'))
        return answers

    def publish_during(self, restart):
        """Publish repeatedly, and return the positions in the channel's history."""
        offsets = []
        with closing(Backend(f"http://127.0.0.1:{self.port}", api_key=API_KEY, timeout_s=60)) as backend:
            while wait([restart], timeout=0.01).not_done:
                offsets.append(backend.publish("lobby", "hello").offset)
        return offsets

    def test_every_login_succeeds_and_every_publication_is_stored_once(self):
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(self.restart_in_turn)
            publishing = pool.submit(self.publish_during, restart)
            answers = self.log_in_during(restart)
        restart.result()
        offsets = publishing.result()

        self.assertTrue(answers and offsets)
        self.assertEqual([answer for answer in answers if b'"kind":"welcome"' not in answer], [])
        self.assertEqual(offsets, list(range(1, len(offsets) + 1)))


class FakeNodeHandler(BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.respond(self.server.ready_status if self.path == "/readyz" else 200)

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, body))
        if self.path != "/crash":
            self.respond(200)

    def respond(self, status):
        self.send_response(status)
        self.end_headers()

    def log_message(self, *arguments):
        pass


class NodeChoiceTests(SynchronousTestCase):
    """Tests which node nginx chooses. Most send two requests, because the nodes take turns."""

    def start_node(self, ready_status=200):
        node = ThreadingHTTPServer(("127.0.0.1", 0), FakeNodeHandler)
        node.ready_status = ready_status
        node.requests = []
        threading.Thread(target=node.serve_forever, args=(0.05,)).start()
        self.addCleanup(node.server_close)
        self.addCleanup(node.shutdown)
        return node

    def put(self, port, path="/", body=b""):
        """Return the status of a request. Give up before nginx's default timeout of 60 seconds."""
        with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("PUT", path, body)
            return connection.getresponse().status

    def test_unready_node_gets_no_requests(self):
        unready = self.start_node(ready_status=503)
        port = start_balancer(self, [unready.server_port, self.start_node().server_port])
        self.assertEqual([self.put(port), self.put(port)], [200, 200])
        self.assertEqual(unready.requests, [])

    def test_frozen_node_is_passed_over(self):
        # The kernel completes the connections, and nobody reads them.
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            port = start_balancer(self, [frozen.getsockname()[1], self.start_node().server_port])
            self.assertEqual([self.put(port), self.put(port)], [200, 200])

    def test_unready_node_is_used_if_none_is_ready(self):
        port = start_balancer(self, [self.start_node(ready_status=503).server_port, free_port()])
        self.assertEqual([self.put(port), self.put(port)], [200, 200])

    def test_status_is_502_if_both_nodes_are_down(self):
        self.assertEqual(self.put(start_balancer(self, [free_port(), free_port()])), 502)

    def test_unanswered_request_is_not_repeated(self):
        first, second = self.start_node(), self.start_node()
        port = start_balancer(self, [first.server_port, second.server_port])
        self.assertEqual(self.put(port, "/crash"), 502)
        self.assertEqual(first.requests + second.requests, [("/crash", b"")])

    def test_escaped_path_and_large_body_arrive_unchanged(self):
        node = self.start_node()
        port = start_balancer(self, [free_port(), node.server_port])
        request = "/a%2Fb//c?d=%20", os.urandom(1_500_000)
        self.assertEqual(self.put(port, *request), 200)
        self.assertTrue(node.requests == [request])
