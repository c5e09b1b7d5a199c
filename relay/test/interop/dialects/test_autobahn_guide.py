"""Runs the page of ``docs/guides/autobahn.md`` in Chromium, from another origin than the node's."""

import asyncio
import re
import subprocess
import sys
import time
from pathlib import Path

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.dialects.wamp.errors import uri_for
from relay.errors import Unavailable
from relay.test.support.doc_samples import DOCS, SECRET, node_for, samples
from relay.test.support.doubts import SHORT_TIMERS, node_down, outlast_autobahns_retries, sample_with
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.testing._process import responds_ok
from relay.util.ports import free_port

PASSWORD = "autobahn-demo"
HOLD = """
const [name] = arguments;
const method = autobahn.Session.prototype[name];
const released = new Promise((resolve) => { window.release = resolve; });
window.isHeld = false;
autobahn.Session.prototype[name] = async function (...parameters) {
  window.isHeld = true;
  await released;
  return method.apply(this, parameters);
};
"""
"""Makes a method of Autobahn's sessions wait, so that a test can publish at that point."""
FAIL_ONCE = """
const [name, uri] = arguments;
const method = autobahn.Session.prototype[name];
autobahn.Session.prototype[name] = async function () {
  autobahn.Session.prototype[name] = method;
  throw new autobahn.Error(uri, ["the store is down"]);
};
"""
"""Makes the next call of a method of Autobahn's sessions fail with an error URI."""
FETCH_ON_DEMAND = "window.fetches = []; window.fetch = () => new Promise((resolve) => window.fetches.push(resolve));"


class GuideTests(SynchronousTestCase):
    def setUp(self):
        require("checkout", "npm", "chromium")
        (self.token_sample,) = (
            each for each in samples(DOCS / "guides" / "autobahn.md") if "/relay-token" in each.code
        )
        self.node = node_for(self.token_sample.setup)
        self.addCleanup(self.node.close)

        self.site = Path(self.node.folder, "site")
        self.site.mkdir()
        for name in ("index.html", "news.js"):
            (self.node.folder / name).rename(self.site / name)
        (self.site / "node_modules").symlink_to(npm.packages(npm.AUTOBAHN))
        port = free_port()
        command = [sys.executable, "-m", "http.server", str(port), "--bind", "127.0.0.1"]
        server = subprocess.Popen(command, cwd=self.site, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        wait_until(lambda: responds_ok(port, "/"), "the web server")

        self.origin = f"http://localhost:{port}"
        self.node.inside = lambda command: [*command, "--allow-origin", self.origin]
        self.tab = browsers.Tab()
        self.addCleanup(self.tab.close)

    def publish(self, text):
        async def run():
            async with await connect(self.node.tcp, user="ann", password=PASSWORD) as client:
                await client.publish("news", text)

        asyncio.run(run())

    def publish_while_held(self, text):
        wait_until(lambda: self.tab.driver.execute_script("return window.isHeld"), "the page", timeout_s=300)
        self.publish(text)
        self.tab.driver.execute_script("window.release()")

    def log_in(self, password):
        for name, text in (("user", "ann"), ("password", f"{password}\n")):
            field = self.tab.one(f"[name={name}]")
            field.clear()
            field.send_keys(text)

    def use_tokens(self):
        """Change the node and the page as the section about tokens says."""
        self.node.config["auth"]["jwt"] = [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}]
        script = self.site / "news.js"
        on_close = sample_with("guides/autobahn.md", "authentication_failed").code
        code = script.read_text()
        for pattern, replacement in (
            (r" +authid: .*\n +onchallenge: .*\n", self.token_sample.code),
            (r"(?s)  connection\.onclose = .*?\n  };\n", on_close),
        ):
            code, count = re.subn(pattern, replacement, code)
            self.assertEqual(count, 1)
        script.write_text(code)

    def log_in_with_token(self, **permissions):
        claims = {"sub": "bob", "exp": time.time() + 3600, "permissions": permissions}
        (self.site / "relay-token").write_text(jwt.encode(claims, jwt.Key.load(SECRET, "HS256")))
        self.tab.driver.execute_cdp_cmd("Network.clearBrowserCache", {})
        self.tab.driver.get(self.origin)
        self.tab.one("button").click()

    def assert_status(self, text):
        wait_until(lambda: text in self.tab.one("p").text, lambda: self.tab.texts("p"))

    def assert_events(self, *texts):
        wait_until(lambda: texts[-1] in self.tab.texts("li"), lambda: self.tab.texts("p, li"))
        self.assertEqual(self.tab.texts("li"), list(texts))

    def test_password_login_and_history(self):
        """This is one story, because starting the node and the browser takes most of the time."""
        self.node.start()
        self.publish("first")
        self.publish("second")
        driver = self.tab.driver

        driver.get(self.origin.replace("localhost", "127.0.0.1"))
        self.log_in(PASSWORD)
        self.assert_status("The connection is unreachable.")
        self.node.wait_until(lambda: "--allow-origin" in self.node.log)

        driver.get(self.origin)
        self.log_in("wrong")
        self.assert_status("password")

        driver.execute_script(HOLD, "call")
        self.log_in(PASSWORD)
        self.publish_while_held("live and stored")
        self.assert_status("Connected.")
        self.publish("live")
        self.assert_events("first", "second", "live and stored", "live")

        driver.execute_script(HOLD, "subscribe")
        self.node.stop()
        self.node.start()
        self.publish_while_held("missed")
        self.assert_events("first", "second", "live and stored", "live", "missed")

    def test_page_recovers_from_an_outage_of_the_store(self):
        self.node.start()
        self.publish("first")
        self.tab.driver.get(self.origin)
        for method in ("subscribe", "call"):
            self.tab.driver.execute_script(FAIL_ONCE, method, uri_for(Unavailable.code))

        self.log_in(PASSWORD)
        self.assert_status("Connected.")
        self.publish("live")
        self.assert_events("first", "live")

    def test_reconnecting_replaces_the_events_of_an_earlier_epoch(self):
        self.node.config["channels"][0]["history"]["kind"] = "memory"
        self.node.start()
        self.publish("earlier epoch")
        self.tab.driver.get(self.origin)
        self.log_in(PASSWORD)
        self.assert_events("earlier epoch")

        self.node.stop()
        self.node.start()
        self.publish("new epoch")
        self.assert_events("new epoch")

    def test_token_login(self):
        self.use_tokens()
        self.node.start()
        self.publish("first")

        self.log_in_with_token(subscribe=[])
        self.assert_status("permission `subscribe`")

        self.log_in_with_token(subscribe=["news"])
        self.assert_events("first")

    def test_page_outlives_its_first_token(self):
        """The back end's first answer after the expiry is an error page."""
        self.use_tokens()
        self.node.start()
        driver = self.tab.driver
        driver.get(self.origin)
        driver.execute_script(SHORT_TIMERS)
        driver.execute_script(FETCH_ON_DEMAND)
        self.tab.one("button").click()

        def answer_fetch(text):
            wait_until(lambda: driver.execute_script("return window.fetches.length"), lambda: self.tab.texts("p"))
            driver.execute_script("window.fetches.shift()(new Response(arguments[0]))", text)

        def token(lifetime_s):
            claims = {"sub": "bob", "exp": time.time() + lifetime_s, "permissions": {"subscribe": ["news"]}}
            return jwt.encode(claims, jwt.Key.load(SECRET, "HS256"))

        answer_fetch(token(2))
        self.assert_status("expired")
        answer_fetch("<h1>502 Bad Gateway</h1>")
        answer_fetch(token(3600))
        self.publish("later")
        self.assert_events("later")

    def test_page_outlasts_a_long_outage_and_an_odd_event(self):
        self.node.start()
        self.publish({"toString": "is not a function"})
        self.publish("first")
        driver = self.tab.driver
        driver.get(self.origin)
        driver.execute_script(SHORT_TIMERS)
        self.log_in(PASSWORD)
        self.assert_events("first")

        with node_down(self.node):
            outlast_autobahns_retries(self.tab)
        self.publish("later")
        self.assert_events("first", "later")
