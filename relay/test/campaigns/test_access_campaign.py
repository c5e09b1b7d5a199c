"""A short run of the ``access`` campaign on two nodes, between which sessions migrate."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.comparison import Search
from relay.test.support.access.machine import AccessMachine, run
from relay.test.support.access.nodes import Nodes
from relay.test.support.access.strategies import WIDE_HOOKS


class AccessCampaignTests(SynchronousTestCase):
    def test_nodes_on_redis_agree_with_the_model(self):
        nodes = Nodes("redis")
        self.addCleanup(nodes.close)
        search = Search(nodes)
        run(AccessMachine, search, WIDE_HOOKS, seed=1, examples=10, steps=30)
        self.assertIn(("message", "delivered"), search.counts)
