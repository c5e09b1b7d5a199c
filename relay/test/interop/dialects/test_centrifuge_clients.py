"""Tests that real Centrifuge clients share channels with relay clients on a real node."""

from __future__ import annotations

import os
import subprocess
import sys
import time

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.run import build
from relay.test.support.fixtures.centrifuge import PATH
from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.check_vectors import BROWSER_MODULE

ALL = ["**"]
OPEN = ["news.**", "kept.**", "room.**", "delta.**"]
PERMISSIONS = {"publish": ALL, "subscribe": OPEN, "call": ALL, "register": ALL, "presence": ALL}
CONFIG = {
    "auth": {
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": PERMISSIONS}],
        "anonymous": {"names": True, "permissions": PERMISSIONS},
        "order": ["static", "jwt", "anonymous"],
    },
    "channels": [{"pattern": "kept.**", "history": {}}],
}
PROGRAM_S = 60


class CentrifugeClientTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = NodeProcess(CONFIG)
        self.node.config["listeners"][0]["centrifuge"] = {"delta": ["delta.**"]}
        self.addCleanup(self.node.close)
        self.node.start()
        self.ticket = jwt.encode({"sub": "joe", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))

    def assert_prints_ok(self, *command: str) -> None:
        result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(result.stdout.strip().splitlines()[-1:], ["ok"], result.stdout + result.stderr)

    def test_centrifuge_js_interoperates(self) -> None:
        """Runs over WebSocket, HTTP streaming and server-sent events."""
        require("npm")
        for transport in ("websocket", "http_stream", "sse"):
            self.assert_prints_ok(
                "node",
                str(JS / "centrifuge_node.mjs"),
                str(npm.packages(npm.CENTRIFUGE)),
                str(BROWSER_MODULE.parent),
                self.node.websocket,
                self.ticket,
                SECRET,
                transport,
                "restricted",
            )

    def test_centrifuge_python_interoperates(self) -> None:
        url = self.node.websocket.replace("/ws", PATH)
        self.assert_prints_ok(
            sys.executable,
            "-m",
            "relay.test.interop.peers.centrifuge_python",
            self.node.tcp,
            url,
            self.ticket,
            "json",
            "protobuf",
        )

    def test_centrifuge_go_interoperates(self) -> None:
        compiler = require("go")
        url = self.node.websocket.replace("/ws", PATH)
        self.assert_prints_ok(str(build(compiler, "centrifuge")), url, f"127.0.0.1:{self.node.stream}", self.ticket)
