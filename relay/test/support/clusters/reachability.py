"""An in-process cluster whose nodes track their peers and tell their subscribers of gaps, as real nodes do."""

from twisted.internet.task import LoopingCall

from relay.core.internode.missed_messages import MissedMessages
from relay.internode.reachability import PeerReachability
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.wire import kinds

FORGET_S = 10


def add_reachability(core, exchange, is_cut_off=lambda: False, is_mesh=False, may_be_cut_off=lambda: False):
    """Give a core a ``PeerReachability``, and return it. Nothing polls it."""
    missed_messages = MissedMessages(core.hub, core.router)
    reachability = PeerReachability(
        exchange, core.clock, core.hub.unix_time, is_cut_off, missed_messages.report, is_mesh, may_be_cut_off
    )
    core.add_collaborators(reachability=reachability)
    return reachability


def count_notices(client):
    """Return how many frames a ``FakeClient`` has been told that it has missed."""
    return sum(message.get(kinds.SKIPPED, 0) for message in client.inbox)


class ReachabilityCluster(MessageCluster):
    """``cut_off`` has the nodes that know that they are cut off, and ``leaderless`` those that suspect it."""

    def __init__(self, nodes=2, is_mesh=False, **options):
        self.cut_off = set()
        self.leaderless = set()
        self.is_mesh = is_mesh
        super().__init__(nodes, forget_s=FORGET_S, queue_bytes_max=10_000, **options)

    def begin(self, node):
        super().begin(node)
        reachability = add_reachability(
            self.cores[node],
            self.messages[node],
            lambda: node in self.cut_off,
            self.is_mesh,
            lambda: node in self.leaderless,
        )
        polls = LoopingCall(reachability.poll)
        polls.clock = self.clock
        polls.start(1)
