"""Tests for the configurations in ``docs/examples/proxies``, with real nginx, HAProxy and Caddy in front of a node."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.ports import free_port
from relay.test.support.fixtures.listener import request_head
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.wire import kinds
from relay.wire.websocket import TEXT, client_frame

PROXY_EXAMPLES = EXAMPLES / "proxies"
SECRET = "s" * 32
CLIENT = "127.0.0.9"
"""Where the tests' clients come from: an address of this machine that no proxy has."""
START_S = 30.0
NGINX = "daemon off; pid {folder}/pid; error_log stderr; events {{}} http {{ access_log off; {paths} include {file}; }}"


class Proxy:
    """A program with one of the examples, on a port of its own; ``ports``: what stands there for which port."""

    def __init__(self, program: str, example: str, ports: dict[str, str], command: str) -> None:
        path = require(program)
        self.folder = Path(tempfile.mkdtemp(prefix="relay-proxy-"))
        text = (PROXY_EXAMPLES / example).read_text()
        for old, new in ports.items():
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        file = copy = self.folder / Path(example).name
        file.write_text(text)
        if program == "nginx":
            bodies = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            paths = " ".join(f"{each}_temp_path {self.folder}/{each};" for each in bodies)
            file = self.folder / "main.conf"
            file.write_text(NGINX.format(folder=self.folder, file=copy, paths=paths))
        environment = {**os.environ, "HOME": str(self.folder), "XDG_DATA_HOME": str(self.folder)}
        self._log = (self.folder / "log").open("wb")
        self.process = subprocess.Popen(
            [path, *command.format(file=file).split()], env=environment, stdout=self._log, stderr=self._log
        )

    def wait(self, port: int) -> None:
        """Until it listens."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline and self.process.poll() is None:
            try:
                socket.create_connection(("127.0.0.1", port), 5).close()
                return
            except OSError:
                time.sleep(0.02)
        raise AssertionError((self.folder / "log").read_text())

    def stop(self) -> None:
        """End it, by its process."""
        self.process.terminate()
        self.process.wait(30)
        self._log.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class ProxyTests(SynchronousTestCase):
    """Through each: a page opens its WebSocket, the client keeps its address, and nobody is taken to be local."""

    def setUp(self) -> None:
        """A node that lets anonymous sessions in as far as it can."""
        self.behind = free_port()
        auth = {
            "jwt": [{"name": "shop", "algorithms": ["HS256"], "secret": SECRET}],
            "order": ["jwt", "anonymous"],
            "anonymous": {"names": True},
        }
        self.node = NodeProcess({"auth": auth})
        self.addCleanup(self.node.close)
        self.node.config["listeners"][0]["proxies"] = {"trusted": ["127.0.0.1"]}
        programs = f"tcp:{self.behind}:interface=127.0.0.1"
        self.node.config["listeners"].append({"name": "programs", "address": programs, "proxy_protocol": True})
        self.node.start()

    def proxy(self, program: str, example: str, ports: dict[str, str], command: str, port: int) -> None:
        """A proxy that listens."""
        proxy = Proxy(program, example, ports, command)
        self.addCleanup(proxy.stop)
        proxy.wait(port)

    def send(self, port: int, data: bytes) -> socket.socket:
        """A connection of a client, with its first bytes."""
        client = socket.create_connection(("127.0.0.1", port), 10, (CLIENT, 0))
        self.addCleanup(client.close)
        client.sendall(data)
        return client

    def welcome(self, port: int, hello: str, **headers: str) -> bytes:
        """What a WebSocket of the site's page hears to its hello, up to its end or the first message."""
        site = f"chat.example.org:{port}"
        fields = {"Host": site, "Origin": f"http://{site}", **headers}
        client = self.send(port, request_head(subprotocol=kinds.SUBPROTOCOL_JSON, headers=fields))
        heard = b""
        while b"\r\n\r\n" not in heard:
            heard += client.recv(4096)
        self.assertIn(b" 101 ", heard)
        client.sendall(client_frame(TEXT, f'{{"kind":"hello","body":{hello}}}'.encode(), b"abcd"))
        while not re.search(rb'"kind":"(welcome|goodbye)"', heard):
            more = client.recv(4096)
            self.assertTrue(more, heard)
            heard += more
        return heard

    def status(self, port: int, path: str) -> bytes:
        """The status of a page of the site."""
        head = f"GET {path} HTTP/1.1\r\nHost: chat.example.org:{port}\r\nConnection: close\r\n\r\n"
        return self.send(port, head.encode()).recv(4096).split()[1]

    def check(self, port: int) -> None:
        """What has to hold behind every proxy."""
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

    def test_nginx_configuration_works(self):
        """nginx, which has to be told everything."""
        port = free_port()
        ports = {"listen 80;": f"listen 127.0.0.1:{port};", "127.0.0.1:8080": f"127.0.0.1:{self.node.web}"}
        self.proxy("nginx", "nginx.conf", ports, "-c {file}", port)
        self.check(port)
        # Without client_max_body_size, nginx would answer 413 instead of passing the request on.
        head = b"POST /api/v1/batch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1500000\r\n\r\n"
        self.assertIn(b" 401 ", self.send(port, head + b" " * 1000).recv(4096)[:20])

    def test_haproxy_configuration_works(self):
        """HAProxy; also for relay's own protocol, with the PROXY protocol."""
        port, programs = free_port(), free_port()
        ports = {
            "bind :80 ": f"bind 127.0.0.1:{port} ",
            "127.0.0.1:8080": f"127.0.0.1:{self.node.web}",
            "bind :8000": f"bind 127.0.0.1:{programs}",
            "127.0.0.1:8001": f"127.0.0.1:{self.behind}",
        }
        self.proxy("haproxy", "haproxy.cfg", ports, "-db -f {file}", port)
        self.check(port)
        stranger = self.send(programs, b'{"kind":"hello","body":{"user":"admin"}}\n')
        self.assertIn(b'"goodbye"', stranger.recv(4096))

    def test_caddy_configuration_works(self):
        """Caddy."""
        port = free_port()
        # The site as plain HTTP, and no interface for changing the configuration.
        site = f"{{\n\tadmin off\n}}\nhttp://chat.example.org:{port} {{"
        ports = {"chat.example.org {": site, "127.0.0.1:8080": f"127.0.0.1:{self.node.web}"}
        self.proxy("caddy", "Caddyfile", ports, "run --adapter caddyfile --config {file}", port)
        self.check(port)
