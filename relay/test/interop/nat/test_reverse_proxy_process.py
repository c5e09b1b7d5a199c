"""Tests that every reverse proxy driver gives the same responses for the same routing table, on real nodes."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import signal
import socket
import socketserver
import ssl
import sys
import tempfile
import threading
import urllib.error
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from click.testing import CliRunner
from cryptography import x509
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.bench.certificates import make_certificate
from relay.cli.main import cli
from relay.nat.proxy.drivers.nginx import DROPPED_HEADERS
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.tools.console_world import BOSS, operate
from relay.util.ports import free_port

LARGE = 20_000_000
PLUGIN = """
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

class Shop:
    def page(self, request: dict) -> dict:
        return {"body": {"name": "shop", "path": request["path"]}}

@implementer(IRelayPlugin)
class Plugin:
    name = "shop"

    def routes(self):
        return [Shop()]
"""


class BackendHandler(BaseHTTPRequestHandler):
    """A backend that echoes the body, or responds with its name and the request's details."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1
    server: Any

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        details = {"name": self.server.name, "path": self.path, "for": self.headers.get_all("X-Forwarded-For")}
        details["forged"] = [name for name, value in self.headers.items() if value == "forged"]
        body = body or json.dumps(details).encode()
        self.send_response(500 if self.path == "/health" and self.server.is_unhealthy else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *arguments: Any) -> None:
        pass


class ProxyNode(SynchronousTestCase):
    """A node with a proxy and three backends: ``a``, ``b``, and ``u`` on a Unix socket."""

    def start_backend(self, name: str, path: str = "") -> str:
        """Start a backend, and return its address."""
        server: Any = (
            socketserver.ThreadingUnixStreamServer(path, BackendHandler)
            if path
            else ThreadingHTTPServer(("127.0.0.1", 0), BackendHandler)
        )
        server.name = name
        server.is_unhealthy = False
        server.daemon_threads = True
        server.handle_error = lambda *_: None
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.servers[name] = server
        return f"unix:{path}" if path else f"127.0.0.1:{server.server_port}"

    def prepare(self, driver: str) -> NodeProcess:
        """Start the backends, and return an unstarted node."""
        self.servers: dict[str, Any] = {}
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.a, self.b, self.u = (
            self.start_backend("a"),
            self.start_backend("b"),
            self.start_backend("u", f"{self.folder}/u"),
        )
        for path in (self.folder, self.folder / "u"):
            path.chmod(0o777)  # nginx's workers run as the user nobody
        node = self.node = NodeProcess(
            {"handlers": {"plugins": ["shop:Plugin"]}, "timing": {"handshake_timeout_s": 600}}
        )
        self.addCleanup(node.close)
        keys = [{"name": "ops", "role": "admin", "hash": hash_of(BOSS), "realm": ""}]
        node.config |= {"api": {"keys": keys, "this_machine": "admin"}, "auth": {"order": ["anonymous"]}}
        (node.folder / "shop.py").write_text(PLUGIN)
        own = self.port = free_port()
        node.config["listeners"].append(
            {"name": "edge", "address": f"tcp:{own}:interface=127.0.0.1", "protocols": ["proxy"]}
        )
        node.config["proxy"] = {"driver": driver, "drain_s": WAIT_S, "connect_s": WAIT_S, **self.table(self.a)}
        if driver != "builtin":
            self.port = free_port()
            node.config["listeners"][-1]["proxies"] = {"trusted": ["127.0.0.1"]}
            node.config["proxy"]["outside"] = {"listen": f"127.0.0.1:{self.port}", "spare_pools": 1}
        return node

    def table(self, *addresses: str, **options: Any) -> dict[str, Any]:
        """Return a routing table in which ``addresses`` serve app.example."""
        pools = {"unix": self.u, "shop": "procedure:shop.page", "node": f"127.0.0.1:{self.node.web}"}
        return {
            "routes": [
                {"host": "app.example", "pool": "app"},
                {"host": "app.example", "path": "/admin", "pool": "app", "allow": ["10.0.0.0/8"]},
                {"host": "*.example", "path": "/v1.0/u", "pool": "unix", "strip_prefix": True, "priority": 1},
                {"host": "shop.example", "pool": "shop"},
                {"path": "/ws", "pool": "node"},
            ],
            "pools": [
                {"name": "app", "backends": [{"address": address} for address in addresses], **options},
                *({"name": name, "backends": [{"address": address}]} for name, address in pools.items()),
            ],
        }

    def operate_proxy(self, name: str, **request: Any) -> Any:
        return operate(self.node, f"proxy.{name}", request)

    def request(self, path: str = "/", host: str = "app.example", body: bytes | None = None, **headers: str) -> Any:
        """Return the body of a 200 response, or else the status, or 0 if there is no response. Sets ``self.cookie``."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
        try:
            connection.request("POST" if body else "GET", path, body, {"Host": host, **headers})
            answer = connection.getresponse()
            data = answer.read()
            self.cookie = answer.getheader("Set-Cookie", "").partition(";")[0]
        except ConnectionError:
            return 0
        finally:
            connection.close()
        return answer.status if answer.status != 200 else data if body else json.loads(data)

    def responder(self, **headers: str) -> str | int:
        """Return the responding backend's name, or the status. After a reload, an old nginx worker may still answer."""
        response = self.request("/", "app.example", None, **headers)
        return response if isinstance(response, int) else str(response["name"])

    def wait_for_responders(self, *names: str | int) -> None:
        """Wait until exactly these backends or statuses answer for app.example."""
        self.node.wait_until(lambda: {self.responder() for _ in range(6)} == set(names))


class DriverTests(ProxyNode):
    def test_builtin_driver_drops_no_request(self):
        self.check_common_behaviour("builtin")
        self.check_changes_under_load()
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
        self.addCleanup(connection.close)
        connection.request("POST", "/", b"half", {"Host": "app.example", "Content-Length": "8"})
        self.node.wait_until(lambda: self.node.metrics()['relay_proxy_requests_active{pool="app"}'] == 1)
        self.node.signal()
        self.node.wait_until(lambda: self.request() == 0)
        connection.send(b"more")
        self.assertEqual(connection.getresponse().read(), b"halfmore")
        assert self.node.process is not None
        self.assertEqual(self.node.process.wait(WAIT_S), 0)

    def test_haproxy_driver_drops_no_request(self):
        """HAProxy reloads only for a new kind of pool."""
        require("haproxy")
        self.check_common_behaviour("haproxy")
        before = self.descendant_pids()
        self.check_changes_under_load()
        self.assertEqual(self.descendant_pids(), before)
        self.operate_proxy("set", table=self.table(self.b, answer_s=7))
        self.wait_for_responders("b")
        self.check_supervision()

    def test_nginx_driver_follows_table(self):
        require("nginx")
        self.check_common_behaviour("nginx")
        self.check_supervision()

    def check_common_behaviour(self, driver: str) -> None:
        self.prepare(driver).start()
        self.wait_for_responders("a")
        self.assertEqual(
            self.request("/x?y", "App.Example:80", None, **{"X-Forwarded-For": "10.0.0.1"})["for"], ["127.0.0.1"]
        )
        self.assertEqual(
            self.request("/", "app.example", None, **dict.fromkeys(DROPPED_HEADERS, "forged"))["forged"], []
        )
        self.assertEqual([self.request("/v1.0/u/a%20b?c")[field] for field in ("name", "path")], ["u", "/a%20b?c"])
        self.assertEqual([self.request(path)["name"] for path in ("/v1x0/u", "/v1.0/us")], ["a", "a"])
        self.assertEqual(self.request("/cart", "shop.example"), {"name": "shop", "path": "/cart"})
        refused = [self.request(path) for path in ("/admin", "/%61dmin", "//admin/x", "/x/../admin", "/x/%2e%2e/admin")]
        self.assertEqual(
            (refused, self.request("/", "other"), self.request("/admin", "app.example/x")),
            ([403] * 3 + [400] * 2, 404, 400),
        )
        self.assertEqual([self.request(path) for path in ("/admin;x", "/;x/admin")], [400, 400])
        self.assertEqual(self.request("/x;y")["path"], "/x;y")
        body = os.urandom(1000) * (LARGE // 1000)
        self.assertEqual(hashlib.sha256(self.request(body=body)).digest(), hashlib.sha256(body).digest())
        websocket = self.open_websocket()
        self.operate_proxy(
            "set", table=self.table(self.a, self.b, health={"path": "/health", "every_s": 0.1, "timeout_s": WAIT_S})
        )
        self.wait_for_responders("a", "b")
        self.servers["a"].is_unhealthy = True
        self.wait_for_responders("b")
        self.assertEqual(self.operate_proxy("show")["backends"][0]["error"], "its check of /health: status 500")
        self.operate_proxy("set", table=self.table(self.a, self.b, policy="cookie"))
        self.node.wait_until(lambda: self.responder() == "a" and bool(self.cookie))
        cookie = self.cookie
        self.operate_proxy("drain", pool="app", backend=self.a)
        self.wait_for_responders("b")
        self.node.wait_until(lambda: self.responder(Cookie=cookie) == "a" and not self.cookie)
        websocket.sendall(b"\x89\x82\0\0\0\0hi")
        self.assertEqual(websocket.recv(4, socket.MSG_WAITALL), b"\x8a\x02hi")
        websocket.close()

    def open_websocket(self) -> socket.socket:
        connection = self.enterContext(socket.create_connection(("127.0.0.1", self.port), WAIT_S))
        connection.sendall(
            b"GET /ws HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: relay.v1.json\r\n\r\n"
        )
        head = b""
        while not head.endswith(b"\r\n\r\n") and (letter := connection.recv(1)):
            head += letter
        self.assertIn(b" 101 ", head)
        return connection

    def check_changes_under_load(self) -> None:
        """Change the table ten times while requests flow on persistent connections."""
        finished = threading.Event()

        def load() -> set[int]:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
            statuses: set[int] = set()
            while not (finished.is_set() and statuses):
                connection.request("POST", "/", b"x", {"Host": "app.example"})
                answer = connection.getresponse()
                statuses.add(answer.status if answer.read() == b"x" else 0)
            connection.close()
            return statuses

        self.operate_proxy("set", table=self.table(self.a))
        with ThreadPoolExecutor() as threads:
            loads = [threads.submit(load) for _ in range(2)]
            try:
                for name in "bababababa":
                    self.operate_proxy("set", table=self.table(getattr(self, name)))
                    self.assertEqual(self.request()["name"], name)
            finally:
                finished.set()
            self.assertEqual([future.result() for future in loads], [{200}, {200}])

    def descendant_pids(self, pid: int = 0) -> list[int]:
        pid = pid or self.node.pid
        try:
            children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        except FileNotFoundError, ProcessLookupError:  # a worker from before a reload has ended just now
            return []
        return [descendant for child in children for descendant in (child, *self.descendant_pids(child))]

    def check_supervision(self) -> None:
        """Check that the proxy program is restarted when it exits, and stops with the node."""
        self.operate_proxy("set", table=self.table(self.b))
        os.kill(self.descendant_pids()[0], signal.SIGTERM)
        self.node.wait_until(lambda: "it has ended" in self.node.log)
        self.wait_for_responders("b")
        self.assertEqual((self.node.stop(), self.request()), (0, 0))


class OperatorTests(ProxyNode):
    def error_of(self, name: str, **request: Any) -> str:
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.operate_proxy(name, **request)
        with caught.exception as answer:
            return f"{answer.code} {json.load(answer)['detail']}"

    def test_table_changes_survive_restart_and_reload(self):
        """The changes last until the table in the file itself changes."""
        node = self.prepare("builtin").start()
        result = CliRunner().invoke(cli, ["proxy", "add", "--pool", "app", "--backend", self.b, "--url", node.tcp])
        self.assertEqual(result.exit_code, 0, result.output)
        self.assertEqual(self.operate_proxy("remove", pool="app", backend=self.a)["version"], 3)
        self.assertRegex(self.error_of("set", table="routes: [{pool: x}]"), "409 routes.0..pool: there is no pool 'x'")
        self.assertRegex(self.error_of("set", table={"pools": [{"nam": "x"}]}), "409 .*nam")
        self.assertRegex(self.error_of("set", table={"acme": {"webroot": "/"}}), "409 .*routes and pools only")
        self.assertRegex(self.error_of("set", table={}, if_version=2), "409 version 3")
        self.assertRegex(self.error_of("drain", pool="ap", backend=self.a), "404 .*app")
        self.assertEqual(self.operate_proxy("set", table={}, check=True)["version"], 3)
        self.assertEqual(self.operate_proxy("set", table=self.operate_proxy("get")["table"])["version"], 3)
        self.wait_for_responders("b")
        self.assertEqual(node.metrics()['relay_proxy_answers_total{pool="app",status="2xx"}'], 6)
        self.assertEqual(node.stop(), 0)
        node.config["workers"] = 2
        node.start()
        operate(node, "node.reload", {})
        self.assertEqual({self.request()["name"] for _ in range(12)}, {"b"})
        self.operate_proxy("rollback", version=1)
        self.assertEqual({self.request()["name"] for _ in range(12)}, {"a"})
        node.config["proxy"] = self.table(self.u)
        node.write_config()
        operate(node, "node.reload", {})
        self.wait_for_responders("u")
        newest = [(entry["version"], entry["what"]) for entry in self.operate_proxy("versions")["versions"][:2]]
        self.assertEqual(newest, [(5, "read"), (4, "back to version 1")])

    def test_each_name_gets_its_certificate(self):
        """The ACME hook runs for a name that has no certificate, and its result is used."""
        node = self.prepare("builtin")
        named = self.folder / "named"
        named.mkdir()
        (named / "broken.crt").write_text("no"), (named / "broken.key").write_text("no")
        for path, ending in zip(
            make_certificate(str(named), "*.b.example", "shop.example"), ("crt", "key"), strict=True
        ):
            os.rename(path, named / f"b.{ending}")
        hook = (
            "import os, sys; from relay.bench.certificates import make_certificate as m; to = sys.argv[1]; "
            "os.mkdir(to); [*map(os.rename, m(to, sys.argv[2]), (to + '/fullchain.pem', to + '/privkey.pem'))]"
        )
        certificate, key = make_certificate(str(self.folder), "default.example")
        node.config["listeners"][-1]["tls"] = {"certificate": certificate, "key": key, "directory": str(named)}
        command = [sys.executable, "-c", hook, f"{named}/{{host}}", "{host}"]
        node.config["proxy"]["acme"] = {"webroot": str(self.folder), "command": command}
        node.start().wait_until(lambda: "has run for app.example" in node.log)
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        for host, expected in (
            ("x.b.example", "*.b.example"),
            ("x.y.b.example", "default.example"),
            ("APP.example", "app.example"),
        ):
            with context.wrap_socket(
                socket.create_connection(("127.0.0.1", self.port), WAIT_S), server_hostname=host
            ) as connection:
                served = x509.load_der_x509_certificate(connection.getpeercert(True) or b"")
                names = served.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
                self.assertEqual(names.get_values_for_type(x509.DNSName)[0], expected)
                connection.sendall(b"PROPFIND / HTTP/1.1\r\nHost: app.example\r\n\r\n")
                self.assertIn(b" 501 Unsupported method ('PROPFIND')", connection.recv(1000))
        self.assertEqual((node.log.count("broken.crt"), (named / "shop.example").exists()), (1, False))
