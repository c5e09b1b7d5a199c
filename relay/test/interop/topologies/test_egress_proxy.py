"""Sends requests through Tinyproxy. Only the proxy can resolve shop.test, so a request to it cannot go another way."""

import base64
import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import jwt
from twisted.internet import reactor
from twisted.internet.ssl import PrivateCertificate
from twisted.protocols.portforward import ProxyFactory
from twisted.trial.unittest import TestCase

from relay.config._server_address import TlsParameters
from relay.config.egress_proxy import EgressProxy
from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.fixtures.tls import Authority
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.recording_server import RecordingServer, server_context
from relay.test.support.servers.tinyproxy_process import TinyproxyProcess
from relay.util.client_tls import TlsContext
from relay.util.http_agent import HttpAgent
from relay.util.http_fetch import FetchFailed, fetch
from relay.util.ports import free_port

SECRET = "a secret that is long enough for any use"


class Shop(ThreadingHTTPServer):
    """Answers every request with an empty object. ``requests`` holds the headers of the last one for each path."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), ShopHandler)
        self.requests = {}
        self.url = f"{'https' if tls else 'http'}://shop.test:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class ShopHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests[self.path] = self.headers
        self.send_response_only(401 if self.path == "/private" else 200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_POST


class ProxyCase(TestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        self.authority = Authority("authority")
        self.ca = self.directory / "ca.pem"
        self.ca.write_bytes(self.authority.certificate)
        self.plain = self.closing(Shop())
        self.secure = self.closing(Shop(self.context_for("shop.test")))
        self.proxy = self.closing(TinyproxyProcess(self.secure.server_port)).start()

    def context_for(self, name):
        return server_context(self.directory, self.authority.issue(name, address=name))

    def closing(self, server):
        self.addCleanup(server.close)
        return server


class AgentTests(ProxyCase):
    async def post(self, url, proxy_url=None, ca=None):
        tls = TlsContext(TlsParameters(ca=str(ca or self.ca)))
        agent = HttpAgent(reactor, tls, proxy=EgressProxy(url=proxy_url or self.proxy.url))
        return await fetch(agent, reactor, b"POST", url, headers={}, body=b"hello", timeout_s=60, bytes_max=100)

    async def error_of(self, url, **options):
        with self.assertRaises(FetchFailed) as caught:
            await self.post(url, **options)
        return str(caught.exception)

    async def test_plain_request(self):
        response = await self.post(f"{self.plain.url}/")
        self.assertEqual((response.status, response.body), (200, b"{}"))

    async def test_server_behind_a_tunnel_gets_only_its_own_credentials(self):
        await self.post(f"https://bob:pw@shop.test:{self.secure.server_port}/")
        headers = self.secure.requests["/"]
        self.assertEqual(headers["Authorization"], "Basic Ym9iOnB3")
        self.assertNotIn("Proxy-Authorization", headers)

    async def test_loopback_is_not_proxied(self):
        await self.post(f"http://127.0.0.1:{self.plain.server_port}/")
        headers = self.plain.requests["/"]
        self.assertNotIn("Via", headers)
        self.assertNotIn("Proxy-Authorization", headers)

    async def test_certificate_is_verified_in_the_tunnel(self):
        stranger = self.directory / "stranger.pem"
        stranger.write_bytes(Authority("stranger").certificate)
        await self.error_of(f"{self.secure.url}/", ca=stranger)
        self.assertEqual(self.secure.requests, {})

    async def test_missing_login_is_not_taken_for_the_answer_of_the_server(self):
        error = await self.error_of(f"{self.plain.url}/", proxy_url=f"http://127.0.0.1:{self.proxy.port}")
        self.assertIn("check the credentials in egress_proxy.url", error)

    async def test_wrong_password_is_not_taken_for_the_answer_of_the_server(self):
        error = await self.error_of(f"{self.secure.url}/", proxy_url=f"http://ann:wrong@127.0.0.1:{self.proxy.port}")
        self.assertIn("check the credentials in egress_proxy.url", error)

    async def test_wrong_password_for_a_plain_request_is_not_taken_for_the_answer_of_the_server(self):
        error = await self.error_of(f"{self.plain.url}/", proxy_url=f"http://ann:wrong@127.0.0.1:{self.proxy.port}")
        self.assertIn("check the credentials in egress_proxy.url", error)

    async def test_refusal_by_the_server_is_its_answer(self):
        response = await self.post(f"{self.plain.url}/private")
        self.assertEqual(response.status, 401)

    async def test_refused_tunnel(self):
        error = await self.error_of(f"https://shop.test:{self.plain.server_port}/")
        self.assertIn("the egress proxy answers with status 403", error)

    async def test_unreachable_proxy_is_named(self):
        error = await self.error_of(f"{self.secure.url}/", proxy_url=f"http://127.0.0.1:{free_port()}")
        self.assertIn("the egress proxy cannot be reached", error)

    async def test_tunnel_through_a_proxy_with_tls(self):
        """Tinyproxy has no TLS, so a forwarder stands in front of it."""
        pair = self.authority.issue("proxy", address="127.0.0.1")
        options = PrivateCertificate.loadPEM(b"".join(pair)).options()
        port = reactor.listenSSL(0, ProxyFactory("127.0.0.1", self.proxy.port), options, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        proxy_url = f"https://ann:{self.proxy.password}@127.0.0.1:{port.getHost().port}"
        with mock.patch.dict(os.environ, SSL_CERT_FILE=str(self.ca)):
            response = await self.post(f"{self.secure.url}/", proxy_url)
        self.assertEqual(response.body, b"{}")


class NodeTests(ProxyCase):
    def start_node(self, url, **config):
        own_issuer = {"name": "own", "algorithms": ["HS256"], "secret": SECRET, "permissions": {"call": ["a.b"]}}
        node = NodeProcess(
            {
                "auth": {
                    "jwt": [own_issuer, {"algorithms": ["RS256"], "jwks_url": f"{url}/keys"}],
                    "http": [{"url": f"{url}/login"}],
                },
                "http_hooks": [{"event": "call", "url": f"{url}/call"}],
                "webhooks": [{"name": "app", "url": f"{url}/events", "secret": SECRET}],
                "log": {"otlp": {"url": f"{url}/logs"}},
                "tracing": {"url": f"{url}/traces", "one_in": 1},
                **config,
            }
        )
        self.closing(node)
        self.other_proxy = self.closing(RecordingServer())
        variables = ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY")
        node.environment = dict.fromkeys(variables, f"http://127.0.0.1:{self.other_proxy.port}")
        node.environment |= dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"), str(self.ca))
        node.inside = PrivateHosts(self.directory).inside
        node.start()
        return node

    def assert_every_setting_reaches(
        self, shop, node, paths=("/keys", "/login", "/call", "/events", "/logs", "/traces")
    ):
        token = jwt.encode({"sub": "ann", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
        header = base64.urlsafe_b64encode(b'{"alg": "RS256", "kid": "new"}').rstrip(b"=").decode()
        logins = ({"token": token}, {"token": f"{header}.{token.split('.')[1]}.AAAA"}, {"user": "b", "password": "p"})
        with contextlib.ExitStack() as connections:
            for login in logins:
                connection = connections.enter_context(socket.create_connection(("127.0.0.1", node.stream)))
                for frame in ({"kind": "hello", "body": login}, {"kind": "pull", "seq": 1, "name": "a.b"}):
                    connection.sendall(f"{json.dumps(frame)}\n".encode())
            wait_until(lambda: shop.requests.keys() >= set(paths), lambda: f"more than {[*shop.requests]}: {node.log}")
        self.assertNotIn(self.proxy.password, node.log)

    def test_plain_urls(self):
        node = self.start_node(self.plain.url, egress_proxy={"url": self.proxy.url})
        self.assert_every_setting_reaches(self.plain, node)

    def test_secure_urls_with_workers(self):
        node = self.start_node(self.secure.url, egress_proxy={"url": self.proxy.url}, workers=2)
        self.assert_every_setting_reaches(self.secure, node)

    def test_variables_are_ignored_without_the_setting(self):
        """The SDK that sends traces does follow them."""
        node = self.start_node(f"http://127.0.0.1:{self.plain.server_port}", tracing=None)
        self.assert_every_setting_reaches(self.plain, node, ("/keys", "/login", "/call", "/events", "/logs"))
        self.assertEqual(self.other_proxy.connections, 0)

    def run_command(self, *arguments, proxy_url):
        file = self.directory / "relay.json"
        webhook = {"name": "app", "url": self.secure.url, "secret": SECRET}
        config = {"data": str(self.directory / "data"), "webhooks": [webhook], "egress_proxy": {"url": proxy_url}}
        file.write_text(json.dumps(config))
        command = PrivateHosts(self.directory).inside([sys.executable, "-m", "relay", "config", *arguments, str(file)])
        environment = inherited() | {"SSL_CERT_FILE": str(self.ca)}
        return subprocess.run(command, capture_output=True, text=True, env=environment, timeout=120)

    def test_check_connects_through_the_proxy(self):
        result = self.run_command("check", "--connect", proxy_url=self.proxy.url)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_displayed_configuration_omits_the_password(self):
        result = self.run_command("show", proxy_url=self.proxy.url)
        self.assertIn(f"127.0.0.1:{self.proxy.port}", result.stdout)
        self.assertNotIn(self.proxy.password, result.stdout + result.stderr)
