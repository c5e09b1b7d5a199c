"""Tests when a node with its own histories admits that it may have missed publications."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.clusters.reachability import ReachabilityCluster


class GapCluster(ReachabilityCluster):
    """Node 1 and its peer. All other numbers are incarnations of that peer."""

    def begin(self, node):
        super().begin(node)
        self.cores[node].hub.reachability.track_publishers(lambda prefix: "peer")


class LinkGapTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = GapCluster()
        self.cluster.settle(1)

    def can_recover_from_now(self):
        hub = self.cluster.cores[1].hub
        gaps = hub.reachability
        position_ms = int(hub.unix_time() * 1000)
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
        self.cluster.messages[2].peers.by_node[1].has_missed = True
        self.assertFalse(self.can_recover_from_now())
        self.assertTrue(self.can_recover_from_now())

    def test_stopped_peer_is_not_missed(self):
        self.cluster.cores[2].hub.reachability.announce_departure()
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
