"""Tests for a private admin listener alongside a public listener that serves no admin pages."""

import http.client
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.bench.certificates import make_certificate
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

KEYS = [
    {"name": "reader", "hash": hash_of("reader"), "role": "read"},
    {"name": "publisher", "hash": hash_of("publisher"), "role": "publish"},
    {"name": "tenant", "hash": hash_of("tenant"), "role": "read", "realm": "shop"},
]


class AdminListenerTests(SynchronousTestCase):
    def setUp(self):
        self.admin = free_port()
        self.node = NodeProcess({"api": {"keys": KEYS, "request_bytes_max": 4096}})
        self.addCleanup(self.node.close)
        listeners = self.node.config["listeners"]
        public = next(listener for listener in listeners if "http" in listener["protocols"])
        public["http"] = {"demo": False, "console": False, "openapi": False}
        listeners.append(
            {
                "name": "operators",
                "address": f"tcp:{self.admin}:interface=127.0.0.1",
                "protocols": ["admin"],
                "proxies": {"trusted": ["127.0.0.1"]},
                "deny": ["198.51.100.0/24"],
                "http": {"metrics_networks": ["192.0.2.0/24"]},
            }
        )
        self.node.start()

    def status(self, port, path, body=None, key="", client=""):
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        headers |= {"X-Forwarded-For": client} if client else {}
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        try:
            connection.request("GET" if body is None else "POST", path, body, headers)
            return connection.getresponse().status
        finally:
            connection.close()

    def test_each_listener_serves_its_own_pages(self):
        expected = {
            "/": (404, 302),
            "/relay.js": (200, 404),
            "/console": (404, 200),
            "/console/main.js": (404, 200),
            "/api/v1/openapi.json": (404, 200),
            "/healthz": (200, 200),
            "/readyz": (200, 200),
            "/metrics": (200, 200),
        }
        statuses = {path: (self.status(self.node.web, path), self.status(self.admin, path)) for path in expected}
        self.assertEqual(statuses, expected)
        self.assertEqual(self.status(self.admin, "/api/v1/publish/news", b"hi", "publisher"), 200)
        self.assertEqual(self.status(self.admin, "/api/v1/publish/news", b"hi", "reader"), 403)

    def test_access_to_metrics(self):
        expected = {"": 403, "reader": 200, "publisher": 403, "tenant": 403, "wrong": 401}
        statuses = {key: self.status(self.admin, "/metrics", key=key, client="203.0.113.1") for key in expected}
        self.assertEqual(statuses, expected)
        self.assertEqual(self.status(self.admin, "/metrics", client="192.0.2.9"), 200)
        self.assertEqual(self.status(self.admin, "/metrics", key="reader", client="198.51.100.1"), 403)

    def test_large_body_is_rejected_before_it_arrives(self):
        for framing in (b"Content-Length: 9000\r\n\r\n", b"Transfer-Encoding: chunked\r\n\r\n2000\r\n" + bytes(5000)):
            with socket.create_connection(("127.0.0.1", self.admin), timeout=30) as connection:
                connection.sendall(b"POST /api/v1/publish HTTP/1.1\r\nHost: localhost\r\n" + framing)
                self.assertEqual(connection.makefile("rb").read()[:12], b"HTTP/1.1 413")
        self.assertNotIn("Traceback", self.node.log)


class WorkerTests(SynchronousTestCase):
    def test_https_without_a_client_certificate_is_served_through_every_worker(self):
        certificate, key = make_certificate(str(Path(self.mktemp()).absolute().parent))
        ports = {"admin": free_port(), "http": free_port()}
        node = NodeProcess({"workers": 2})
        self.addCleanup(node.close)
        for protocol, port in ports.items():
            node.config["listeners"].append(
                {
                    "address": f"tcp:{port}:interface=127.0.0.1",
                    "protocols": [protocol],
                    "tls": {"certificate": str(certificate), "key": str(key)},
                }
            )
        node.start()
        context = ssl.create_default_context(cafile=certificate)
        for port in [*ports.values()] * 20:  # the kernel picks a worker for each connection
            with closing(http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=30)) as connection:
                connection.request("GET", "/healthz")
                self.assertEqual(connection.getresponse().status, 200)


class ExternalListenerTests(SynchronousTestCase):
    def test_a_node_that_runs_by_itself_rejects_it(self):
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / "relay.yaml").write_text("auth: {allow_anonymous: true}\nlisteners: [{address: external}]\n")
        command = [sys.executable, "-m", "relay", "run", "--config", "relay.yaml"]
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120)
        self.assertIn("only an application that embeds the node", result.stderr)
        self.assertEqual(result.returncode, 1)
