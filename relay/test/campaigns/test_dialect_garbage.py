"""A short run of the ``dialect_garbage`` campaign, which sends malformed third-party protocol packets to a node."""

from __future__ import annotations

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.dialect_garbage import CONFIG, DIALECTS, campaign
from relay.test.support.servers.node_process import NodeProcess


class MalformedInputTests(SynchronousTestCase):
    """Tests for malformed packets that follow a valid login."""

    def test_garbage_does_not_affect_other_clients(self) -> None:
        """The node logs no traceback and leaks no memory, and well-behaved clients keep working."""
        node = NodeProcess(CONFIG)
        self.addCleanup(node.close)
        node.start()
        figures = asyncio.run(campaign(node, list(DIALECTS), 2000, 7))
        self.assertTrue(figures["ok"], f"{figures}\n{node.log[-3000:]}")
