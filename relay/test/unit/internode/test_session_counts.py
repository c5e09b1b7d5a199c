"""Tests the limit on a user's sessions when logins reach several nodes at once."""

import random

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits
from relay.core.sessions.remote_counts import RemoteSessionCounts
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.budgets import with_budget
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds

LIMIT = 2


class CountingCluster(MessageCluster):
    def __init__(self):
        super().__init__(config=Config(limits=Limits(sessions_per_user_max=LIMIT)))

    def begin(self, node):
        super().begin(node)
        core = self.cores[node]
        exchange = self.messages[node]
        requests = exchange.requests
        core.add_collaborators(session_counts=RemoteSessionCounts(core.hub, requests, exchange.announcer.hold_user))

    def start_login(self, node, **hello):
        FakeClient(self.cores[node]).send(kinds.HELLO, "", hello, seq=0)

    def hold_links(self):
        for transport in self.transports.values():
            transport.held.update(self.cores)

    def deliver_on_random_links(self, rng, count):
        for _ in range(count):
            source, destination = rng.sample(list(self.cores), 2)
            transport = self.transports[source]
            transport.held.remove(destination)
            transport.carry(destination)
            transport.held.add(destination)
            self.clock.advance(0)

    def count_sessions(self, user):
        return sum(session.user == user for core in self.cores.values() for session in core.hub.sessions.values())


class SimultaneousLoginTests(SynchronousTestCase):
    def test_exactly_the_limit_is_admitted_in_any_order(self):
        cluster = CountingCluster()
        cluster.hold_links()
        for seed in range(100):
            rng = random.Random(seed)
            user = f"user{seed}"
            for number in range(rng.randint(LIMIT, 6)):
                cluster.start_login(rng.randint(1, 3), user=user, device=rng.choice(["", f"device{number}"]))
                cluster.deliver_on_random_links(rng, rng.randrange(8))
            cluster.deliver_on_random_links(rng, 200)
            self.assertEqual(cluster.count_sessions(user), LIMIT, seed)

    def test_silent_node_does_not_block_a_login(self):
        cluster = CountingCluster()
        cluster.connect(1, "ann")
        cluster.hold_links()
        cluster.start_login(2, user="ann")
        cluster.settle(2)
        self.assertEqual(cluster.count_sessions("ann"), 2)


class BudgetTests(SynchronousTestCase):
    def test_sessions_on_other_nodes_count(self):
        cluster = CountingCluster()
        for node, core in cluster.cores.items():
            core.hub.reconfigure(with_budget(sessions_max=LIMIT))
            cluster.start_login(node, user="eve")
            cluster.settle(1)
        self.assertEqual(cluster.count_sessions("eve"), LIMIT)
