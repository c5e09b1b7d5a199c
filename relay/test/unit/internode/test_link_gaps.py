"""Tests when a node with its own histories admits that it may have missed publications."""

from twisted.trial.unittest import SynchronousTestCase

from relay.internode.link_gaps import LinkGaps
from relay.internode.reachability import PeerReachability
from relay.test.support.clusters.message_cluster import MessageCluster


class GapCluster(MessageCluster):
    """Node 1 and its peer. All other numbers are incarnations of that peer."""

    def __init__(self):
        self.gaps = {}
        self.reachability = {}
        super().__init__(nodes=2)

    def begin(self, node):
        super().begin(node)
        requests = self.messages[node].requests
        self.gaps[node] = LinkGaps(self.messages[node], requests, self.clock.seconds, lambda prefix: "peer")
        self.reachability[node] = PeerReachability(
            self.messages[node], requests, self.clock, lambda: False, self.gaps[node].peer_departing
        )


class LinkGapTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = GapCluster()
        self.cluster.settle(1)

    def can_recover_from_now(self):
        gaps = self.cluster.gaps[1]
        position_ms = int(self.cluster.clock.seconds() * 1000)
        answers = []
        gaps.check_links(lambda: answers.append(gaps.complete_since_ms() < position_ms))
        self.cluster.settle(2)
        (answer,) = answers
        return answer

    def test_linked_peer_causes_no_gap(self):
        self.assertTrue(self.can_recover_from_now())

    def test_partition_counts_until_it_ends(self):
        self.cluster.partition(2)
        self.cluster.settle(60)
        self.assertFalse(self.can_recover_from_now())

        self.cluster.join(2)
        self.cluster.settle(1)
        self.assertTrue(self.can_recover_from_now())

    def test_stalled_link_counts_before_the_peer_is_lost(self):
        self.cluster.transports[2].held.add(1)
        self.assertFalse(self.can_recover_from_now())

    def test_dropped_message_counts_once(self):
        self.cluster.messages[2].peers.by_node[1].dropped += 1
        self.assertFalse(self.can_recover_from_now())
        self.assertTrue(self.can_recover_from_now())

    def test_stopped_peer_is_not_missed(self):
        self.cluster.reachability[2].announce_departure()
        self.cluster.settle()
        self.cluster.kill(2)
        self.cluster.settle(60)
        self.assertTrue(self.can_recover_from_now())

    def test_crashed_peer_returns_under_another_number(self):
        self.cluster.kill(2)
        del self.cluster.cores[2]
        self.cluster.begin(3)
        self.cluster.join(3)
        self.cluster.settle(60)
        self.assertTrue(self.can_recover_from_now())
