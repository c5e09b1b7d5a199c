"""Tests for a real node's ``/events`` endpoint with curl and EventSource."""

from __future__ import annotations

import atexit
import functools
import json
import os
import subprocess
import time
import urllib.request

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS

CONFIG = {
    "auth": {
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": {"subscribe": ["room.**"]}}],
        "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
        "order": ["jwt", "anonymous"],
    },
    "api": {"this_machine": "operate"},
    "channels": [{"pattern": "kept.**", "history": {}}],
}


@functools.cache
def node() -> NodeProcess:
    """Return the node that the tests share."""
    server = NodeProcess(CONFIG)
    atexit.register(server.close)
    return server.start()


class ClientTests(SynchronousTestCase):
    def test_curl_streams_and_polls(self) -> None:
        curl = require("curl")
        page = node().page
        command = [curl, "-sN", "--max-time", "20", f"{page}events?channel=lobby"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            self.assertEqual(process.stdout.readline(), ":\n")
            urllib.request.urlopen(f"{page}api/v1/publish/lobby", b'{"text":"hi"}', 20).close()
            self.assertEqual(process.stdout.readline(), "\n")
            self.assertEqual(process.stdout.readline(), 'data: {"channel":"lobby","body":{"text":"hi"}}\n')
            process.terminate()
        urllib.request.urlopen(f"{page}api/v1/publish/kept.curl", b"1", 20).close()
        poll = f"{page}events?channel=kept.curl&format=poll&last=1"
        result = subprocess.run([curl, "-s", poll], capture_output=True, timeout=20)
        self.assertEqual([event["body"] for event in json.loads(result.stdout)["events"]], [1])

    def test_event_source(self) -> None:
        """EventSource reconnects by itself, and misses nothing."""
        require("npm")
        program = str(JS / "events_node.mjs")
        token = jwt.encode({"sub": "joe", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
        command = ("node", program, str(npm.packages(npm.CENTRIFUGE)), node().page, token)
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, env=os.environ)
        self.assertEqual(result.stdout.strip(), "ok", result.stdout + result.stderr)
