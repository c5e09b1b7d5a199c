"""Three cores that share a queue store, and whose leader a test elects."""

from functools import partial

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay import errors
from relay.config.queues import QueueRule
from relay.core.queues.cluster.failover import QueueFailover
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.interfaces import IQueueRouting
from relay.internode.queue_transport import QueueTransport
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.queue import QueueCore

LEASE_S = 20
RULE = QueueRule(pattern="**", lease_s=LEASE_S, backoff_s_min=1000, backoff_s_max=1000)


@implementer(IQueueRouting)
class Routing(QueueTransport):
    """A node's belief about the leader. Only ``confirm_leadership`` consults the truth."""

    def __init__(self, cluster, node):
        super().__init__(node, cluster.messages[node])
        self.cluster = cluster
        self.believed_leader = 1
        self.confirmations = 0

    def leader(self, realm, queue):
        return self.believed_leader

    def leads(self, realm, queue):
        return self.believed_leader == self._node

    def members(self, realm, queue):
        return self.cluster.members

    def confirm_leadership(self, realm, queue):
        self.confirmations += 1
        result = Deferred()
        if self.cluster.leader == self._node:
            self.cluster.clock.callLater(self.cluster.confirmation_s, result.callback, None)
        else:
            result.errback(errors.Unavailable("another node leads"))
        return result


class Cluster(MessageCluster):
    """Three linked nodes that share a store. Node 1 leads at first."""

    def __init__(self):
        first = QueueCore(RULE, prefix="s1")
        others = [QueueCore(RULE, clock=first.clock, store=first.queue_store, prefix=f"s{node}") for node in (2, 3)]
        super().__init__(3, made=[first, *others])
        self.leader = 1
        self.term = 1
        self.members = ()
        self.confirmation_s = 0
        self.routing = {}
        self.failover = {}
        for node, core in self.cores.items():
            routing = self.routing[node] = Routing(self, node)
            proxy = QueueProxy(core.hub, routing, core.queues.hosted, core.router.sequencer, f"s{node}")
            leader = QueueLeader(core.hub, routing, core.queues)
            routing.attach(leader, proxy, core.hub.wheel)
            core.queues.join(proxy)
            self.failover[node] = QueueFailover(core.queues, proxy, leader)

    def elect(self, leader, unaware=()):
        self.leader = leader
        self.term += 1
        self.cores[leader].queue_store.states(partial(self.failover[leader].take_over, term=self.term))
        for node in self.cores.keys() - set(unaware):
            self.inform(node)
        self.settle(1)

    def inform(self, node):
        self.routing[node].believed_leader = self.leader
        if node != self.leader:
            self.failover[node].hand_over(lambda realm, name: True)
        self.failover[node].check_leaders()
