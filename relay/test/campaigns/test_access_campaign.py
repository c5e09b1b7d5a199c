"""A short run of the ``access`` campaign on two nodes, between which sessions migrate."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.comparison import Search, run
from relay.test.support.access.machine import AccessMachine
from relay.test.support.access.nodes import ChannelNodes
from relay.test.support.access.sites.machine import SiteMachine
from relay.test.support.access.sites.nodes import SiteNodes
from relay.test.support.access.strategies import WIDE_HOOKS


class AccessCampaignTests(SynchronousTestCase):
    def test_nodes_on_redis_agree_with_the_model(self):
        nodes = ChannelNodes("redis")
        self.addCleanup(nodes.close)
        search = Search(nodes)
        run(AccessMachine, search, WIDE_HOOKS, seed=1, examples=10, steps=30)
        self.assertIn(("message", "delivered"), search.counts)

    def test_sites_on_redis_agree_with_the_model(self):
        nodes = SiteNodes("redis")
        self.addCleanup(nodes.close)
        search = Search(nodes)
        run(SiteMachine, search, seed=1, examples=6, steps=12)
        self.assertIn(("message", "delivered"), search.counts)
