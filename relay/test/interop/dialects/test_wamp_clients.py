"""Tests that autobahn-js (Node.js and Chromium) and autobahn-python interoperate with relay clients on a real node."""

from __future__ import annotations

import http.server
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import EXAMPLES, JS
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.test.tools.check_vectors import BROWSER_MODULE

EXAMPLE = EXAMPLES / "wamp"
AUTH = {
    "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
    "order": ["static", "jwt", "anonymous"],
    "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
}
PROGRAM_S = 60


class WampClientTests(SynchronousTestCase):
    def setUp(self) -> None:
        require("npm")
        self.node = NodeProcess({"auth": AUTH})
        self.addCleanup(self.node.close)
        self.node.start()
        self.ticket = jwt.encode({"sub": "joe", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))

    def assert_prints_ok(self, *command: str) -> None:
        result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(result.stdout.strip().splitlines()[-1:], ["ok"], result.stdout + result.stderr)

    def run_node_script(self, script: str, packages: dict[str, str], *more: str) -> None:
        self.assert_prints_ok(
            "node",
            str(JS / script),
            str(npm.packages(packages)),
            str(BROWSER_MODULE.parent),
            self.node.websocket,
            self.ticket,
            *more,
        )

    def test_autobahn_js_in_node(self) -> None:
        self.run_node_script("wamp_node.mjs", npm.AUTOBAHN, str(self.node.stream))

    def test_wampy_interoperates(self) -> None:
        self.run_node_script("wamp_wampy.mjs", npm.WAMPY)

    def test_autobahn_python_interoperates(self) -> None:
        raw = self.node.tcp.replace("tcp:", "rs:")
        urls = [self.node.websocket, f"{self.node.websocket}#msgpack", f"{self.node.websocket}#json.batched"]
        urls += [f"{self.node.websocket}#cbor.batched", f"{raw}#json", f"{raw}#cbor", f"{raw}#msgpack"]
        self.assert_prints_ok(
            sys.executable, "-m", "relay.test.interop.peers.wamp_python", self.node.tcp, self.ticket, *urls
        )

    def test_autobahn_js_in_a_browser(self) -> None:
        require("chromium")
        packages = npm.packages(npm.AUTOBAHN)
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(self.node.page)
        tab.driver.set_script_timeout(PROGRAM_S)
        library = (packages / "autobahn-browser" / "autobahn.min.js").read_text("utf-8")
        tab.driver.execute_script(f"{library}\nwindow.autobahn = window.autobahn ?? autobahn;")
        scenario = (JS / "wamp_scenario.mjs").read_text("utf-8").replace("export async", "async")
        result: Any = tab.driver.execute_async_script(
            f"""{scenario}
            const [url, ticket, done] = arguments;
            import("/relay.js").then(({{ connect }}) => scenario(window.autobahn, connect, url, ticket))
              .then(done, (error) => done(String(error.stack || error)));""",
            self.node.websocket,
            self.ticket,
        )
        self.assertEqual(result, "ok")

    def test_documented_example_works(self) -> None:
        require("chromium")
        folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, folder)
        shutil.copy(EXAMPLE / "index.html", folder)
        (folder / "node_modules").symlink_to(npm.packages(npm.AUTOBAHN))
        pages = http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=str(folder)))
        self.addCleanup(pages.server_close)
        self.addCleanup(pages.shutdown)
        threading.Thread(target=pages.serve_forever, daemon=True).start()
        page = f"http://127.0.0.1:{pages.server_port}"
        self.node.stop()
        self.node.config["listeners"][0]["websocket"] = {"origins": [page]}
        self.node.start()
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(f"{page}/?url={self.node.websocket}")
        tab.wait(lambda: tab.one("#state").text.startswith("connected as "))
        tab.one("#text").send_keys("hello\n")
        tab.wait(lambda: tab.texts("#events li") == ["hello"])
        self.assertEqual([complaint for complaint in tab.complaints() if "favicon" not in complaint], [])


class Quiet(http.server.SimpleHTTPRequestHandler):
    """Serves files without logging each request."""

    def log_message(self, *_: object) -> None:
        pass
