"""One client takes all that its limits allow, and the requests of other realms and users must still succeed.

``python -m relay.test.campaigns.neighbours`` does the same with workers, in a cluster and on Redis.
"""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.neighbours.all_at_once import WAIT_CPU_S_MAX, GreedyUser
from relay.test.support.neighbours.holdings import HOLDINGS
from relay.test.support.neighbours.one_realm import STORED_BYTES, USER_HOLDINGS, NewSite
from relay.test.support.neighbours.protocols import PROTOCOLS
from relay.test.support.neighbours.site import Site, checklist_settings


class NeighbourTests(SynchronousTestCase):
    """Each test uses one node for many holdings, because starting a node takes longer than most of them."""

    timeout = 600

    def start(self, settings):
        site = Site("one", settings)
        self.addCleanup(site.close)
        site.start()
        return site

    def test_defaults_serve_the_neighbour_or_report_a_problem(self):
        site = self.start({})
        for holding in HOLDINGS:
            site.check_with_defaults(holding)

    def test_checklist_leaves_a_share_for_the_neighbour(self):
        site = self.start(checklist_settings())
        for holding in HOLDINGS:
            if holding.has_share:
                site.check(holding)


class OneRealmTests(SynchronousTestCase):
    timeout = 600

    def start(self, topology, has_budget=True):
        site = NewSite(topology, has_budget)
        self.addCleanup(site.close)
        site.start()
        return site

    def test_no_user_of_a_new_project_blocks_the_others(self):
        site = self.start("one")
        for holding in USER_HOLDINGS:
            site.check(holding)

    def test_budget_holds_when_queues_and_services_are_on_other_nodes(self):
        site = self.start("redis")
        for holding in USER_HOLDINGS:
            site.check(holding)

    def test_flood_of_histories_blocks_no_other_user_even_without_the_budget(self):
        """Only the back end's job is refused, which is as large as each flooded channel."""
        (refusal,) = self.start("one", has_budget=False).refusals_after(STORED_BYTES)
        self.assertIn(STORED_BYTES.blocks_with, refusal["detail"])

    def test_each_holding_blocks_the_others_without_the_budget(self):
        site = self.start("one", has_budget=False)
        for holding in USER_HOLDINGS:
            if holding is STORED_BYTES:
                continue  # The others have used up the names, so it has a test of its own.
            if holding.blocks_with:
                self.assertIn(holding.blocks_with, str(site.refusals_after(holding)))
            else:
                site.check(holding)


class AllAtOnceTests(SynchronousTestCase):
    timeout = 600

    def test_node_serves_others_beside_a_user_with_sessions_in_every_protocol(self):
        """Each step fails if the neighbour is refused or memory runs out."""
        user = GreedyUser(PROTOCOLS)
        self.addCleanup(user.close)
        waits_s = dict(user.run())
        self.assertLess(max(waits_s.values()), WAIT_CPU_S_MAX, waits_s)
        self.assertIsNone(user.node.process.poll())
        self.assertNotIn("Traceback", user.node.log)
