"""Runs the Django example with its start command, and uses it in Chromium."""

import asyncio
import contextlib
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.client import connect
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.server_process import ServerProcess
from relay.test.support.ways_of_reading import WAYS_BY_NAME, ways_into
from relay.testing._process import responds_ok
from relay.util.ports import free_port

ANSWER = "You asked: Why? Reload this page while I write, and no word will be missing. "
SUBSCRIBE = """
    const [url, channel] = arguments;
    return import(url)
        .then(({ connect }) => connect())
        .then((relay) => relay.subscribe(channel, () => {}))
        .then(() => "allowed", (error) => error.message);
"""
GREET = """
    const body = new FormData(document.querySelector("[action='/greet']"));
    body.set("recipient", arguments[0]);
    return fetch("/greet", { method: "POST", body }).then((response) => response.status);
"""


@contextlib.asynccontextmanager
async def connect_with_headers(port, headers):
    """Connect the Python client through a proxy that adds ``headers``, as a browser would, to its WebSocket request."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def forward(from_client, to_client):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", port)
        to_node.write(await from_client.readline())
        to_node.writelines(f"{name}: {value}\r\n".encode() for name, value in headers.items())
        await asyncio.gather(copy(from_client, to_node), copy(from_node, to_client))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy:
        _, proxy_port = proxy.sockets[0].getsockname()
        async with await connect(f"ws://127.0.0.1:{proxy_port}/ws") as client:
            yield client


class DjangoExampleTests(SynchronousTestCase):
    """Each test is one visit, because starting the example takes longer than using it."""

    def test_one_node(self):
        self.start_example(node_count=1)
        self.visit()

    def test_two_redis_nodes(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        self.start_example(f"--redis=127.0.0.1:{redis.start().port}", node_count=2)
        self.visit()

    def start_example(self, *options, node_count):
        require("checkout", "chromium")
        port = free_port()
        relay_ports = [free_port(), free_port()]
        self.site = f"http://127.0.0.1:{port}/"
        self.browser_port = relay_ports[node_count - 1]
        self.client_url = f"http://127.0.0.1:{self.browser_port}/relay.js"

        self.example = ServerProcess("example")
        self.addCleanup(self.example.close)
        port_options = [f"--port={port}", "--relay-ports", *map(str, relay_ports)]
        self.example.spawn([sys.executable, EXAMPLES / "django/start.py", *port_options, *options])
        self.addCleanup(self.example.stop)
        self.tab = Tab()
        self.addCleanup(self.tab.close)
        self.example.wait_until(lambda: all(map(responds_ok, relay_ports[:node_count])) and responds_ok(port, "/login"))

    def visit(self):
        self.log_in("ann")
        self.check_page_connects_after_an_outage()
        self.check_notifications_are_private()
        self.check_answer_survives_a_reload()
        self.check_job_reports_progress()
        self.check_logout_reaches_another_tab()

        self.log_in("bob")
        self.wait_for_texts("#notifications li", "Hello from ann")
        asyncio.run(self.check_bob_has_no_way_to_anns_notifications())
        self.assertEqual(self.example.stop(), 0)
        self.assertNotIn("Traceback", self.example.log)

    def wait_for_texts(self, selector, *texts):
        self.example.wait_until(lambda: self.tab.texts(selector) == list(texts))

    def log_in(self, name):
        self.tab.driver.get(self.site)
        self.tab.one("[name=username]").send_keys(name)
        self.tab.one("[name=password]").send_keys("demo\n")
        self.wait_for_texts("#status", "connected")

    def check_page_connects_after_an_outage(self):
        driver = self.tab.driver
        driver.execute_cdp_cmd("Network.enable", {})
        driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": [self.client_url]})
        driver.refresh()
        self.assertEqual(self.tab.texts("#status"), ["connecting"])
        driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})
        self.wait_for_texts("#status", "connected")

    def check_notifications_are_private(self):
        self.tab.one("[name=recipient]").send_keys("bob\n")
        outcome = self.tab.driver.execute_script(SUBSCRIBE, self.client_url, "user.2.notifications")
        self.assertIn("user.2.notifications", outcome)

    async def greet(self, name):
        self.assertEqual(await asyncio.to_thread(self.tab.driver.execute_script, GREET, name), 204)

    async def check_bob_has_no_way_to_anns_notifications(self):
        session_id = self.tab.driver.get_cookie("sessionid")["value"]
        headers = {"Origin": self.site.rstrip("/"), "Cookie": f"sessionid={session_id}"}
        async with connect_with_headers(self.browser_port, headers) as bob:
            own_ways = await ways_into(bob, "user.2.notifications", lambda: self.greet("bob"))
            self.assertLessEqual(WAYS_BY_NAME - {"members"}, own_ways)
            self.assertEqual(await ways_into(bob, "user.1.notifications", lambda: self.greet("ann")), set())

    def check_answer_survives_a_reload(self):
        self.tab.one("[name=text]").send_keys("Why?\n")
        self.example.wait_until(lambda: "Why?" in "".join(self.tab.texts("#answer")))
        self.tab.driver.refresh()
        self.wait_for_texts("#answer", ANSWER)

    def check_job_reports_progress(self):
        self.tab.one("#export").click()
        self.wait_for_texts("#notifications li", "The export for ann is ready")
        self.example.wait_until(lambda: self.tab.one("#progress").get_property("value") == 100)

    def check_logout_reaches_another_tab(self):
        driver = self.tab.driver
        first_tab = driver.current_window_handle
        driver.switch_to.new_window("tab")
        driver.get(self.site)
        self.tab.one("#logout").click()

        driver.switch_to.window(first_tab)
        self.wait_for_texts("h1", "Log in")
