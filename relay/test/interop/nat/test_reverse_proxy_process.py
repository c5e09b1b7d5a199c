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
from relay.bench.ports import free_port
from relay.cli.main import cli
from relay.nat.proxy.drivers.nginx import DROPPED_HEADERS
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.tools.console_world import BOSS, operate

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


class Answers(BaseHTTPRequestHandler):
    """Says who it is and what it was asked."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1
    server: Any

    def do_GET(self) -> None:
        """And POST."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        said = {"name": self.server.name, "path": self.path, "for": self.headers.get_all("X-Forwarded-For")}
        said["forged"] = [name for name, value in self.headers.items() if value == "forged"]
        body = body or json.dumps(said).encode()
        self.send_response(500 if self.path == "/health" and self.server.ill else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *said: Any) -> None:
        """Nothing."""


class ProxyNode(SynchronousTestCase):
    """A node with a proxy, and backends a, b and, on a Unix socket, u."""

    def backend(self, name: str, path: str = "") -> str:
        """Start one; its address."""
        server: Any = (
            socketserver.ThreadingUnixStreamServer(path, Answers)
            if path
            else ThreadingHTTPServer(("127.0.0.1", 0), Answers)
        )
        server.name, server.ill, server.daemon_threads, server.handle_error = name, False, True, lambda *_: None
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.servers[name] = server
        return f"unix:{path}" if path else f"127.0.0.1:{server.server_port}"

    def prepare(self, driver: str) -> NodeProcess:
        """Not started yet."""
        self.servers: dict[str, Any] = {}
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.a, self.b, self.u = self.backend("a"), self.backend("b"), self.backend("u", f"{self.folder}/u")
        for path in (self.folder, self.folder / "u"):
            path.chmod(0o777)  # the workers of nginx are nobody's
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
        """``addresses`` are for app.example."""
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
                {"name": "app", "backends": [{"address": each} for each in addresses], **options},
                *({"name": name, "backends": [{"address": each}]} for name, each in pools.items()),
            ],
        }

    def do(self, name: str, **request: Any) -> Any:
        """An operation of the proxy."""
        return operate(self.node, f"proxy.{name}", request)

    def ask(self, path: str = "/", host: str = "app.example", body: bytes | None = None, **headers: str) -> Any:
        """The body for 200, else the status; 0 without an answer. ``self.cookie``: what it has set."""
        link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
        try:
            link.request("POST" if body else "GET", path, body, {"Host": host, **headers})
            answer = link.getresponse()
            data, self.cookie = answer.read(), answer.getheader("Set-Cookie", "").partition(";")[0]
        except ConnectionError:
            return 0
        finally:
            link.close()
        return answer.status if answer.status != 200 else data if body else json.loads(data)

    def answers(self, **headers: str) -> str | int:
        """Which backend does, or the status. For a while after a reload that may be a worker of nginx from before."""
        found = self.ask("/", "app.example", None, **headers)
        return found if isinstance(found, int) else str(found["name"])

    def until(self, *names: str | int) -> None:
        """Wait until app.example is answered by these backends, or with these statuses."""
        self.node.wait_until(lambda: {self.answers() for _ in range(6)} == set(names))


class DriverTests(ProxyNode):
    """One node for each driver goes through everything."""

    def test_builtin_driver_drops_no_request(self):
        """No request fails while the table changes, nor one that is under way when the node stops."""
        self.everything("builtin")
        self.changes()
        link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
        self.addCleanup(link.close)
        link.request("POST", "/", b"half", {"Host": "app.example", "Content-Length": "8"})
        self.node.wait_until(lambda: self.node.metrics()['relay_proxy_requests_active{pool="app"}'] == 1)
        self.node.signal()
        self.node.wait_until(lambda: self.ask() == 0)
        link.send(b"more")
        self.assertEqual(link.getresponse().read(), b"halfmore")
        assert self.node.process is not None
        self.assertEqual(self.node.process.wait(WAIT_S), 0)

    def test_haproxy_driver_drops_no_request(self):
        """Neither here, where HAProxy is the same process all along; for a new kind of pool it reloads."""
        require("haproxy")
        self.everything("haproxy")
        before = self.programs()
        self.changes()
        self.assertEqual(self.programs(), before)
        self.do("set", table=self.table(self.b, answer_s=7))
        self.until("b")
        self.killed_and_stopped()

    def test_nginx_driver_follows_table(self):
        """nginx goes by the same table."""
        require("nginx")
        self.everything("nginx")
        self.killed_and_stopped()

    def everything(self, driver: str) -> None:
        """Routes, large bodies, WebSocket, health, cookies."""
        self.prepare(driver).start()
        self.until("a")
        self.assertEqual(
            self.ask("/x?y", "App.Example:80", None, **{"X-Forwarded-For": "10.0.0.1"})["for"], ["127.0.0.1"]
        )
        self.assertEqual(self.ask("/", "app.example", None, **dict.fromkeys(DROPPED_HEADERS, "forged"))["forged"], [])
        self.assertEqual([self.ask("/v1.0/u/a%20b?c")[each] for each in ("name", "path")], ["u", "/a%20b?c"])
        self.assertEqual([self.ask(each)["name"] for each in ("/v1x0/u", "/v1.0/us")], ["a", "a"])
        self.assertEqual(self.ask("/cart", "shop.example"), {"name": "shop", "path": "/cart"})
        refused = [self.ask(each) for each in ("/admin", "/%61dmin", "//admin/x", "/x/../admin", "/x/%2e%2e/admin")]
        self.assertEqual(
            (refused, self.ask("/", "other"), self.ask("/admin", "app.example/x")), ([403] * 3 + [400] * 2, 404, 400)
        )
        self.assertEqual([self.ask(each) for each in ("/admin;x", "/;x/admin")], [400, 400])
        self.assertEqual(self.ask("/x;y")["path"], "/x;y")
        body = os.urandom(1000) * (LARGE // 1000)
        self.assertEqual(hashlib.sha256(self.ask(body=body)).digest(), hashlib.sha256(body).digest())
        websocket = self.websocket()
        self.do(
            "set", table=self.table(self.a, self.b, health={"path": "/health", "every_s": 0.1, "timeout_s": WAIT_S})
        )
        self.until("a", "b")
        self.servers["a"].ill = True
        self.until("b")
        self.assertEqual(self.do("show")["backends"][0]["error"], "its check of /health: status 500")
        self.do("set", table=self.table(self.a, self.b, policy="cookie"))
        self.node.wait_until(lambda: self.answers() == "a" and bool(self.cookie))
        cookie = self.cookie
        self.do("drain", pool="app", backend=self.a)
        self.until("b")
        self.node.wait_until(lambda: self.answers(Cookie=cookie) == "a" and not self.cookie)
        websocket.sendall(b"\x89\x82\0\0\0\0hi")
        self.assertEqual(websocket.recv(4, socket.MSG_WAITALL), b"\x8a\x02hi")
        websocket.close()

    def websocket(self) -> socket.socket:
        """One to the node itself."""
        link = self.enterContext(socket.create_connection(("127.0.0.1", self.port), WAIT_S))
        link.sendall(
            b"GET /ws HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: relay.v1.json\r\n\r\n"
        )
        head = b""
        while not head.endswith(b"\r\n\r\n") and (letter := link.recv(1)):
            head += letter
        self.assertIn(b" 101 ", head)
        return link

    def changes(self) -> None:
        """Ten, under requests on kept connections."""
        done = threading.Event()

        def load() -> set[int]:
            link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)
            found: set[int] = set()
            while not (done.is_set() and found):
                link.request("POST", "/", b"x", {"Host": "app.example"})
                answer = link.getresponse()
                found.add(answer.status if answer.read() == b"x" else 0)
            link.close()
            return found

        self.do("set", table=self.table(self.a))
        with ThreadPoolExecutor() as threads:
            loads = [threads.submit(load) for _ in range(2)]
            try:
                for name in "bababababa":
                    self.do("set", table=self.table(getattr(self, name)))
                    self.assertEqual(self.ask()["name"], name)
            finally:
                done.set()
            self.assertEqual([each.result() for each in loads], [{200}, {200}])

    def programs(self, pid: int = 0) -> list[int]:
        """The processes below the node."""
        pid = pid or self.node.pid
        try:
            children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        except (FileNotFoundError, ProcessLookupError):  # a worker from before a reload has ended just now
            return []
        return [each for child in children for each in (child, *self.programs(child))]

    def killed_and_stopped(self) -> None:
        """A program that ends is started again; it ends with the node."""
        self.do("set", table=self.table(self.b))
        os.kill(self.programs()[0], signal.SIGTERM)
        self.node.wait_until(lambda: "it has ended" in self.node.log)
        self.until("b")
        self.assertEqual((self.node.stop(), self.ask()), (0, 0))


class OperatorTests(ProxyNode):
    """The table by commands and by the file."""

    def refused(self, name: str, **request: Any) -> str:
        """Why an operation is."""
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.do(name, **request)
        with caught.exception as answer:
            return f"{answer.code} {json.load(answer)['detail']}"

    def test_table_changes_survive_restart_and_reload(self):
        """Changes outlive a restart, here into two workers, and a reload, until the file's table changes."""
        node = self.prepare("builtin").start()
        said = CliRunner().invoke(cli, ["proxy", "add", "--pool", "app", "--backend", self.b, "--url", node.tcp])
        self.assertEqual(said.exit_code, 0, said.output)
        self.assertEqual(self.do("remove", pool="app", backend=self.a)["version"], 3)
        self.assertRegex(self.refused("set", table="routes: [{pool: x}]"), "409 routes.0..pool: there is no pool 'x'")
        self.assertRegex(self.refused("set", table={"pools": [{"nam": "x"}]}), "409 .*nam")
        self.assertRegex(self.refused("set", table={"acme": {"webroot": "/"}}), "409 .*routes and pools only")
        self.assertRegex(self.refused("set", table={}, if_version=2), "409 version 3")
        self.assertRegex(self.refused("drain", pool="ap", backend=self.a), "404 .*app")
        self.assertEqual(self.do("set", table={}, check=True)["version"], 3)
        self.assertEqual(self.do("set", table=self.do("get")["table"])["version"], 3)
        self.until("b")
        self.assertEqual(node.metrics()['relay_proxy_answers_total{pool="app",status="2xx"}'], 6)
        self.assertEqual(node.stop(), 0)
        node.config["workers"] = 2
        node.start()
        operate(node, "node.reload", {})
        self.assertEqual({self.ask()["name"] for _ in range(12)}, {"b"})
        self.do("rollback", version=1)
        self.assertEqual({self.ask()["name"] for _ in range(12)}, {"a"})
        node.config["proxy"] = self.table(self.u)
        node.write_config()
        operate(node, "node.reload", {})
        self.until("u")
        newest = [(each["version"], each["what"]) for each in self.do("versions")["versions"][:2]]
        self.assertEqual(newest, [(5, "read"), (4, "back to version 1")])

    def test_each_name_gets_its_certificate(self):
        """Each name has its own; the hook is run for one that has none, and what it leaves is used."""
        node = self.prepare("builtin")
        named = self.folder / "named"
        named.mkdir()
        (named / "broken.crt").write_text("no"), (named / "broken.key").write_text("no")
        for made, ending in zip(
            make_certificate(str(named), "*.b.example", "shop.example"), ("crt", "key"), strict=True
        ):
            os.rename(made, named / f"b.{ending}")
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
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for host, wanted in (
            ("x.b.example", "*.b.example"),
            ("x.y.b.example", "default.example"),
            ("APP.example", "app.example"),
        ):
            with context.wrap_socket(
                socket.create_connection(("127.0.0.1", self.port), WAIT_S), server_hostname=host
            ) as link:
                got = x509.load_der_x509_certificate(link.getpeercert(True) or b"")
                names = got.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
                self.assertEqual(names.get_values_for_type(x509.DNSName)[0], wanted)
                link.sendall(b"PROPFIND / HTTP/1.1\r\nHost: app.example\r\n\r\n")
                self.assertIn(b" 501 Unsupported method ('PROPFIND')", link.recv(1000))
        self.assertEqual((node.log.count("broken.crt"), (named / "shop.example").exists()), (1, False))
