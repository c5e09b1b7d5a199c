"""Tests that the clients that read several pages of a history in one call end a long search by tags."""

from __future__ import annotations

import asyncio
import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.client import connect
from relay.errors import LimitExceeded
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import running
from relay.test.tools.check_vectors import BROWSER_MODULE

CONFIG = {
    "auth": {"anonymous": {"names": True}},
    "channels": [{"pattern": "log", "history": {"kind": "memory", "messages_max": 200_000, "bytes_max": 2**26}}],
}
TAGS = {"level": "error"}


class HistorySearchTests(SynchronousTestCase):
    def test_search_is_bounded(self):
        with running(CONFIG) as node:
            command = [require("node"), JS / "history_search.mjs", BROWSER_MODULE.parent, node.websocket]
            result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
            self.assertEqual((result.stdout.strip(), result.returncode), ("ok", 0), result.stderr)
            asyncio.run(self.search_with_python(node.websocket))

    async def search_with_python(self, url):
        async with await connect(url, user="bob") as client:
            for backwards in (False, True):
                with self.assertRaises(LimitExceeded):
                    await client.history("log", tags=TAGS, backwards=backwards)
                found = await client.history("log", tags=TAGS, backwards=backwards, after=4000)
                self.assertEqual([event.offset for event in found.events], [52_000])
