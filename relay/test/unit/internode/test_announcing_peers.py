"""The contract of ``Peers``, for processes that announce all their names."""

from twisted.trial.unittest import TestCase

from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.peers_contract import PeersContract


class AnnouncingPeersTests(PeersContract, TestCase):
    async def create_cluster(self):
        return MessageCluster()

    async def settle(self):
        self.cluster.settle()
