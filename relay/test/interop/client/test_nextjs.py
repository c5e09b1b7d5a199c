"""Builds a Next.js application with the packed npm package, and runs it in Chromium."""

import atexit
import functools
import json
import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import TESTS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.testing import RelayServer
from relay.util.ports import free_port

BUILD_TIMEOUT_S = 300
PACKAGES = npm.NEXT | npm.REACT


@functools.cache
def start_application():
    """Build and start the application, and return its port and its relay node."""
    require("checkout", "chromium")
    stack = ExitStack()
    atexit.register(stack.close)

    # Turbopack follows no link out of its root, so the project lives beside the shared packages.
    root = npm.packages(PACKAGES).resolve().parent
    server = ServerProcess("next", Path(tempfile.mkdtemp(dir=root)))
    stack.callback(server.close)
    project = server.folder
    npm.install(project, PACKAGES)
    shutil.copytree(TESTS / "support/js/nextjs", project / "app")
    (project / "package.json").write_text("{}")
    (project / "next.config.mjs").write_text(f"export default {json.dumps({'turbopack': {'root': str(root)}})};")

    port = free_port()
    listener = {"name": "web", "websocket": {"origins": [f"http://127.0.0.1:{port}"]}}
    node = stack.enter_context(RelayServer({"listeners": [listener], "channels": [{"pattern": "news", "history": {}}]}))

    program = project / "node_modules/.bin/next"
    environment = os.environ | {"NEXT_TELEMETRY_DISABLED": "1", "RELAY_URL": node.url}
    build = subprocess.run(
        [program, "build"], cwd=project, env=environment, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S
    )
    assert build.returncode == 0, build.stdout + build.stderr
    server.launch([program, "start", "--hostname=127.0.0.1", f"--port={port}"], lambda: is_listening(port), environment)
    return port, node


class NextJsTests(SynchronousTestCase):
    def setUp(self):
        self.port, self.node = start_application()

    def find_sessions(self, token_id):
        return [entry["session"] for entry in self.node.backend.request("session.list", token=token_id)["sessions"]]

    def set_token_cookie(self, tab, token_id):
        cookie = {"name": "token", "value": self.node.token("ann", jti=token_id), "domain": "127.0.0.1"}
        tab.driver.execute_cdp_cmd("Network.setCookie", cookie)

    def test_children_are_rendered_on_the_server(self):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            connection.request("GET", "/")
            self.assertIn(b"<h1>connecting</h1>", connection.getresponse().read())

    def test_new_token_keeps_the_session(self):
        tab = Tab()
        self.addCleanup(tab.close)
        self.node.backend.publish("news", "before")
        self.set_token_cookie(tab, "first")
        tab.driver.get(f"http://127.0.0.1:{self.port}/")
        tab.wait(lambda: tab.texts("li") == ["before"])
        [session] = self.find_sessions("first")

        self.set_token_cookie(tab, "second")
        tab.one("button").click()
        tab.wait(lambda: self.find_sessions("second"))
        self.node.backend.publish("news", "after")

        tab.wait(lambda: tab.texts("li") == ["before", "after"])
        self.assertEqual(self.find_sessions("second"), [session])
        self.assertEqual(tab.complaints(), [])
