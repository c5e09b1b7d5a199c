"""A short run of the ``dialect_garbage`` campaign, which sends malformed third-party protocol packets to a node."""

from __future__ import annotations

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.dialect_garbage import CONFIG, DIALECTS, campaign
from relay.test.support.servers.node_process import NodeProcess


class Broken(SynchronousTestCase):
    """Behind valid logins."""

    def test_others_notice_nothing(self) -> None:
        """No mistake of ours in the log, no memory lost, and good clients go on."""
        node = NodeProcess(CONFIG)
        self.addCleanup(node.close)
        node.start()
        figures = asyncio.run(campaign(node, list(DIALECTS), 2000, 7))
        self.assertTrue(figures["ok"], f"{figures}\n{node.log[-3000:]}")
