"""Runs the examples from the guides on embedding and on custom protocols, as a user would."""

import asyncio
import base64
import json
import queue
import shutil
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from paho.mqtt.client import CallbackAPIVersion, Client
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import Unauthenticated
from relay.test.support.paths import DOCS, EXAMPLES
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, inherited
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port


class ExampleCase(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.directory = Path(tempfile.mkdtemp(prefix="relay-example-"))
        self.addCleanup(shutil.rmtree, self.directory)


class PeersTests(SynchronousTestCase):
    def start(self, *arguments):
        peer = ServerProcess("peer")
        self.addCleanup(peer.close)
        peer.spawn([sys.executable, str(EXAMPLES / "peers.py"), *arguments], inherited())
        return peer

    def test_each_side_calls_the_other(self):
        require("checkout")
        port = str(free_port())
        ann = self.start("listen", port, "ann", "bob")
        ann.wait_until(lambda: "waiting for bob" in ann.log)
        bob = self.start("dial", port, "bob", "ann")
        bob.wait_until(lambda: "ann greets bob" in bob.log)
        ann.wait_until(lambda: "bob greets ann" in ann.log)
        self.assertEqual((bob.stop(), ann.stop()), (0, 0))
        self.assertNotIn("Traceback", ann.log + bob.log)


class EmbeddedTests(ExampleCase):
    def setUp(self):
        super().setUp()
        self.start()

    def start(self):
        web = free_port()
        self.clients = free_port()
        self.url = f"http://127.0.0.1:{web}/"
        command = [str(Path(sys.executable).with_name("twistd")), "-ny", str(EXAMPLES / "embedded.tac")]
        environment = inherited() | {"WEB_PORT": str(web), "CLIENT_PORT": str(self.clients)}
        self.process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=subprocess.PIPE)
        self.addCleanup(self.process.stdout.close)
        self.addCleanup(self.process.wait, WAIT_S)
        self.addCleanup(self.process.terminate)
        self.password = self.process.stdout.readline().split()[-1].decode()
        wait_until(self.is_ready, "the example to become ready")

    def is_ready(self):
        try:
            return self.status("relay/readyz") == 200
        except urllib.error.URLError:
            return False  # The port is not open yet.

    def request(self, path, body=None, user="ann"):
        login = base64.b64encode(f"{user}:{self.password}".encode()).decode()
        request = urllib.request.Request(self.url + path, body, {"Authorization": f"Basic {login}"})
        try:
            return urllib.request.urlopen(request, timeout=WAIT_S)
        except urllib.error.HTTPError as error:
            return error

    def status(self, path, body=None, user="ann"):
        with self.request(path, body, user) as response:
            return response.status

    def get(self, path):
        with self.request(path) as response:
            return response.read().decode()

    def publish(self):
        self.assertEqual(self.status("order", b"one tea"), 200)

    def receive_order(self, **credentials):
        async def run():
            async with await connect(f"tcp://127.0.0.1:{self.clients}", **credentials) as client:
                orders = await client.subscribe("orders")
                await asyncio.to_thread(self.publish)
                return await asyncio.wait_for(anext(orders), WAIT_S)

        return asyncio.run(run()).value

    def test_portal_decides_who_receives_the_orders_of_the_site(self):
        self.assertEqual(self.receive_order(user="bob", password=self.password), {"item": "one tea"})
        self.assertRaises(Unauthenticated, self.receive_order, user="bob", password="wrong")
        self.assertRaises(Unauthenticated, self.receive_order)

    def test_order_that_no_staff_has_received_survives_a_crash(self):
        async def read_orders():
            async with await connect(f"tcp://127.0.0.1:{self.clients}", user="bob", password=self.password) as client:
                return [event.value for event in (await client.history("orders")).events]

        self.publish()
        self.process.kill()
        self.process.wait(WAIT_S)
        self.start()
        self.assertEqual(asyncio.run(read_orders()), [{"item": "one tea"}])

    def test_guard_gives_each_user_a_role(self):
        body = json.dumps({"channel": "orders", "text": "hello"}).encode()
        statuses = [self.status("relay/api/v1/publish", body, user) for user in ("ann", "bob", "eve")]
        self.assertEqual(statuses, [200, 403, 401])

    def test_application_keeps_its_page_and_its_log(self):
        self.assertIn("<h1>Shop</h1>", self.get(""))
        self.publish()
        self.assertIn("relay_sessions", self.get("relay/metrics"))
        self.process.terminate()
        self.process.wait(WAIT_S)
        log = (self.directory / "shop.log").read_text()
        self.assertIn("listening on tcp:", log)
        self.assertIn('"GET / HTTP/1.1" 200', log)
        self.assertNotIn("Traceback", log)

    def test_console_traces_a_message_under_the_prefix(self):
        require("chromium")
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(self.url.replace("//", f"//ann:{self.password}@") + "relay/healthz")  # It remembers the login.
        tab.driver.get(self.url + "relay/")
        tab.wait(lambda: any("Overview" in text for text in tab.texts("h1")))
        self.assertTrue(tab.driver.current_url.startswith(self.url + "relay/console"))
        tab.driver.get(self.url + "relay/console#/trace?channel=orders")

        def is_traced():
            self.status("relay/api/v1/publish/orders", b"one tea")
            return any("orders" in text for text in tab.texts(".ways"))

        tab.wait(is_traced)


class LineProtocolTests(ExampleCase):
    def test_guide_shows_the_example(self):
        source = (EXAMPLES / "line-protocol" / "relay_line.py").read_text("utf-8")
        self.assertIn(source, (DOCS / "guides" / "custom-protocols.md").read_text("utf-8"))

    def test_installed_plugin_exchanges_messages_with_mqtt(self):
        source = shutil.copytree(EXAMPLES / "line-protocol", self.directory / "source")
        installed = self.directory / "installed"
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-build-isolation"]
        subprocess.run([*pip, f"--target={installed}", source], check=True, capture_output=True, timeout=300)
        node = NodeProcess()
        self.addCleanup(node.close)
        node.environment["PYTHONPATH"] = str(installed)
        stream = next(listener for listener in node.config["listeners"] if f":{node.stream}:" in listener["address"])
        stream["protocols"] = ["relay", "mqtt", "line"]
        node.start()

        received = queue.Queue()
        mqtt = Client(CallbackAPIVersion.VERSION2)
        mqtt.on_subscribe = lambda *_: received.put("subscribed")
        mqtt.on_message = lambda client, data, message: received.put(message.payload)
        mqtt.connect("127.0.0.1", node.stream)
        mqtt.loop_start()
        self.addCleanup(mqtt.loop_stop)
        self.addCleanup(mqtt.disconnect)
        mqtt.subscribe("orders")
        self.assertEqual(received.get(timeout=WAIT_S), "subscribed")

        with socket.create_connection(("127.0.0.1", node.stream), timeout=WAIT_S) as line, line.makefile() as replies:
            line.sendall(b"HELLO\r\nSUB news\r\nPUB orders one tea\r\nSUB $no\r\n")
            self.assertEqual([replies.readline()[:3] for _ in range(4)], ["OK\n", "OK\n", "OK\n", "ERR"])
            self.assertEqual(received.get(timeout=WAIT_S), b"one tea")
            mqtt.publish("news", "tea is\nready")
            self.assertEqual(replies.readline(), "MSG news tea is ready\n")
