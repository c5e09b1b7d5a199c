"""Tests the node's HTTP agent against a real server."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

from relay.bridges.registries.http_client import RegistryHttpClient
from relay.util.http_fetch import FetchFailed


class Handler(BaseHTTPRequestHandler):
    """Speaks HTTP/1.0, and so handles one request per connection. It closes that only when the test ends."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(self.headers)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()
        self.server.ended.wait(60)

    def log_message(self, *_):
        pass


class HttpAgentTests(TestCase):
    def setUp(self):
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.requests = []
        self.server.ended = threading.Event()
        threading.Thread(target=self.server.serve_forever, args=(0.01,)).start()
        self.address = f"127.0.0.1:{self.server.server_port}"
        self.client = RegistryHttpClient(reactor, None, 20, 1000)

    async def tearDown(self):
        await self.client.close()
        await deferLater(reactor, 0)  # Connections close in the next reactor iteration.
        self.server.ended.set()
        self.server.shutdown()
        self.server.server_close()

    async def post(self, url, **headers):
        await self.client.send(b"POST", url, {name.encode(): value for name, value in headers.items()}, b"{}")
        return self.server.requests[-1]

    async def test_connection_to_an_http_1_0_server_is_not_reused(self):
        for _ in range(3):
            await self.post(f"http://{self.address}/")
        self.assertEqual(len(self.server.requests), 3)

    async def test_credentials_move_from_the_url_to_a_header(self):
        headers = await self.post(f"http://ann:word@{self.address}/")
        self.assertEqual((headers["Authorization"], headers["Host"]), ("Basic YW5uOndvcmQ=", self.address))

    async def test_own_authorization_replaces_that_of_the_url(self):
        headers = await self.post(f"http://ann:word@{self.address}/", Authorization=b"Bearer own")
        self.assertEqual(headers.get_all("Authorization"), ["Bearer own"])

    async def test_malformed_url_fails_without_quoting_the_password(self):
        with self.assertRaises(FetchFailed) as caught:
            await self.post(f"http://ann:hunter2/x@{self.address}/")
        self.assertNotIn("hunter2", str(caught.exception))
