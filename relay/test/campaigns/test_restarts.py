"""A short run of the restart campaign."""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.restarts import campaign, create_node


class RestartTests(SynchronousTestCase):
    def test_restarts_refuse_no_connection_and_lose_no_call(self):
        node = create_node()
        self.addCleanup(node.close)
        node.start()
        figures = asyncio.run(campaign(node, restarts=2))
        self.assertTrue(figures["ok"], (figures, node.log))
