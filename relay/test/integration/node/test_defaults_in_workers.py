"""The permissions in a file reach a test's node, each of its workers, and their reloads."""

import asyncio
import json
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.client import connect
from relay.errors import Denied
from relay.test.support.polling import wait_until
from relay.testing import RelayServer

CONNECTION_COUNT = 30
"""Enough for the kernel to give each worker some."""


class WorkerDefaultsTests(SynchronousTestCase):
    def write(self, **issuer):
        issuer |= {"algorithms": ["HS256"], "secret": "s" * 32}
        self.file.write_text(json.dumps({"workers": 2, "auth": {"jwt": [issuer]}}))

    def count_denied(self, server):
        async def is_denied():
            async with await connect(server.url, token=server.token("ann")) as client:
                try:
                    await client.subscribe("payroll")
                except Denied:
                    return True
                return False

        return sum(asyncio.run(is_denied()) for _ in range(CONNECTION_COUNT))

    def test_every_worker_follows_the_file(self):
        self.file = Path(self.mktemp() + ".json")
        self.write()
        with RelayServer(config=self.file) as server:
            self.assertEqual(self.count_denied(server), CONNECTION_COUNT)
            self.write(permissions={"subscribe": ["payroll"]})
            server.backend.request("node.reload")
            wait_until(lambda: self.count_denied(server) == 0, "all workers to reload")
