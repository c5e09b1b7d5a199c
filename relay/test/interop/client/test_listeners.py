"""Tests that a client shows no part of a member list as the whole, and that JavaScript keeps each listener's rate."""

from __future__ import annotations

import asyncio
import subprocess

from twisted.trial.unittest import SynchronousTestCase

from relay.client import connect
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import running
from relay.test.tools.check_vectors import BROWSER_MODULE
from relay.wire import kinds

CONFIG = {"auth": {"anonymous": {"names": True}}, "limits": {"presence_list_max": 2}}


class ListenerTests(SynchronousTestCase):
    def test_javascript(self):
        with running(CONFIG) as node:
            command = [require("node"), JS / "listeners.mjs", BROWSER_MODULE.parent, node.websocket]
            result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual((result.stdout.strip(), result.returncode), ("ok", 0), result.stderr)

    def test_python(self):
        with running(CONFIG) as node:
            asyncio.run(asyncio.wait_for(self.watch_with_python(node.websocket), 300))

    async def watch_with_python(self, url):
        async with await connect(url, user="ann") as ann:
            async with await connect(url, user="bob") as bob, await connect(url, user="cy") as cy:
                await bob.subscribe("hall")
                small = await cy.subscribe("hall", presence=True)
                self.assertEqual((len(small.members), small.member_count), (2, 2))
                large = await ann.subscribe("hall", presence=True)
                self.assertEqual((large.members, large.member_count), (None, 3))
            for _ in range(2):
                self.assertEqual((await anext(large)).message.kind, kinds.LEFT)
            self.assertEqual(large.member_count, 1)
