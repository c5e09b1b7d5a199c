"""Runs the application of "relay on one page" as it is written, apart from its ports and secrets."""

import asyncio
import contextlib
import os
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

from relay.admin.auth import hash_of
from relay.client import connect
from relay.errors import DeadlineExceeded, NoProvider, ProviderLost
from relay.test.support.doc_samples import DOCS, SECRET, Setup, with_ports
from relay.test.support.doubts import DoubtCase, Page, definitions, node_down, sample_with
from relay.test.support.polling import until
from relay.test.support.servers import browsers

USER = "ann.lee@example.com"
PAGE = "getting-started/one-page.md"
WORDS_MAX = 1400
API_KEY = "relay_" + "k" * 43


class Site(BaseHTTPRequestHandler):
    """Answers with the result of its server's function for the path, or with 403 if it has none."""

    def do_GET(self):
        view = self.server.views.get(self.path)
        body = b"" if view is None else view().encode()
        self.send_response(403 if view is None else 200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


class LengthTests(DoubtCase):
    def test_page_stays_short(self):
        sample_with(PAGE, "listeners:")  # This skips the test outside a checkout.
        self.assertLessEqual(len((DOCS / PAGE).read_text("utf-8").split()), WORDS_MAX)


class ApplicationTests(DoubtCase):
    def setUp(self):
        self.site = ThreadingHTTPServer(("127.0.0.1", 0), Site)
        threading.Thread(target=self.site.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(self.site.server_close)
        self.addCleanup(self.site.shutdown)

        self.files = dict(sample_with(PAGE, "lastValuesView(").setup.files)
        config = self.files.pop("relay.yaml")
        config = config.replace("sha256$…", hash_of(API_KEY)).replace(":3000", f":{self.site.server_port}")
        self.node = self.start_node(Setup(config, tuple(self.files.items())))
        self.node.environment |= {"RELAY_API_KEY": API_KEY, "PYTHONPATH": str(self.node.folder)}

        sample = mock.Mock(code=with_ports(self.files["realtime.py"], self.node), place=PAGE)
        with mock.patch.dict(os.environ, RELAY_API_KEY=API_KEY, TOKEN_KEY=SECRET):
            self.backend = definitions(sample)
        self.addCleanup(self.backend["relay"].close)
        self.orders = "none"
        self.site.views = {
            "/": lambda: "<!doctype html>",
            "/token": lambda: self.backend["login_token"](USER),
            "/token/team": lambda: self.backend["room_token"](USER, "team"),
            "/orders": lambda: self.orders,
        }

    def start_sensor(self, zero=20):
        """Start the sensor, and wait until the page can call it."""

        async def answers(client):
            with contextlib.suppress(NoProvider, ProviderLost, DeadlineExceeded):
                reply = await client.call("sensor.s1.calibrate", zero, timeout_s=1)
                return reply.value == {"offset": 0}

        async def wait():
            async with await connect(self.node.websocket, token=self.backend["login_token"]("bob")) as client:
                await until(lambda: answers(client), lambda: sensor.log)

        sensor = self.start_program(self.files["sensor.py"].replace("- 20", f"- {zero}"), self.node)
        asyncio.run(wait())
        return sensor

    def open_site(self):
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        page = Page(tab, f"http://localhost:{self.site.server_port}/", with_ports(self.files["page.js"], self.node))
        page.restart()
        return page

    def test_every_part_works_through_a_crash_and_a_logout(self):
        self.start_sensor()
        self.start_program(self.files["worker.py"], self.node)
        self.backend["say"]("bob", "team", "earlier")
        page = self.open_site()
        for line in ("orders live none", "current temp.s1=20.5", "s1", "said earlier", "price 250", "offset 1"):
            page.expect(line)

        self.orders = "shipped"
        self.backend["place_order"](USER, 17)
        page.expect("orders live shipped")

        with node_down(self.node):
            page.expect("orders stale shipped")
            page.expect("stale temp.s1=20.5")
        self.backend["say"]("bob", "team", "later")
        page.expect("said later")
        page.expect("orders live shipped", times=2)
        self.assertEqual(page.log.count("said earlier"), 1)

        del self.site.views["/token/team"]
        self.backend["log_out"](USER)
        page.expect("removed from the room")
        del self.site.views["/token"]
        self.backend["log_out"](USER)
        page.expect("signed out")

    def test_sensor_replaces_its_silent_connection(self):
        frozen = self.start_sensor()
        os.kill(frozen.pid, signal.SIGSTOP)  # To the node, this looks like a power cut.
        self.addCleanup(frozen.kill)
        self.start_sensor(zero=10)
        self.open_site().expect("offset 11")
