"""Tests cookie logins and HTTP hooks with a real node, a real HTTP server and several client protocols."""

from __future__ import annotations

import asyncio
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from twisted.trial.unittest import SynchronousTestCase
from websockets.sync.client import connect as connect_websocket

from relay.client.aio import connect
from relay.errors import Denied
from relay.test.support.settings import ALL_PERMISSIONS
from relay.testing import RelayServer

WAMP_HELLO = 1
WAMP_ERROR = 8
WAMP_SUBSCRIBE = 32
WAMP_SUBSCRIBED = 33
WAIT_S = 30


class Application(BaseHTTPRequestHandler):
    """Logs in the owner of one cookie, approves everything in ``room.open``, and rejects the rest."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/login":
            is_approved = self.headers["Cookie"] == "session=ann"
        else:
            is_approved = request["name"] == "room.open"
        self.send_response(200 if is_approved else 403)
        self.end_headers()
        self.wfile.write(b'{"user": "ann", "body": "approved"}')

    def log_message(self, *args):
        """Keep the test's output clean."""


class ApplicationEndpointTests(SynchronousTestCase):
    def setUp(self):
        application = ThreadingHTTPServer(("127.0.0.1", 0), Application)
        Thread(target=application.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        self.addCleanup(application.server_close)
        self.addCleanup(application.shutdown)

        url = f"http://127.0.0.1:{application.server_port}"
        settings = {
            "listeners": [{"address": "tcp:0:interface=127.0.0.1", "protocols": ["http", "websocket", "wamp"]}],
            "auth": {"http": [{"url": f"{url}/login", "cookies": ["session"], "permissions": ALL_PERMISSIONS}]},
            "http_hooks": [{"event": event, "url": url} for event in ("subscribe", "publish", "call")],
        }
        self.server = self.enterContext(RelayServer(settings))

    def test_wamp_client_with_a_cookie(self):
        headers = {"Cookie": "tracking=1; session=ann"}
        with connect_websocket(self.server.url, subprotocols=["wamp.2.json"], additional_headers=headers) as socket:

            def request(*message):
                socket.send(json.dumps(message))
                return json.loads(socket.recv(WAIT_S))

            *_, details = request(WAMP_HELLO, "default", {"roles": {"subscriber": {}}})
            self.assertEqual(details["authid"], "ann")
            self.assertEqual(request(WAMP_SUBSCRIBE, 1, {}, "room.open")[0], WAMP_SUBSCRIBED)
            self.assertEqual(request(WAMP_SUBSCRIBE, 2, {}, "room.closed")[0], WAMP_ERROR)

    def test_cached_routes_do_not_bypass_the_hooks(self):
        async def run():
            async with await connect(self.server.tcp_url, token=self.server.backend.token("bob")) as client:
                for _ in range(3):
                    reply = await client.call("room.open")
                    self.assertEqual(reply.value, "approved")
                    await client.publish("room.open", "hi")
                    with self.assertRaises(Denied):
                        await client.publish("room.closed", "hi")

        asyncio.run(asyncio.wait_for(run(), WAIT_S))
