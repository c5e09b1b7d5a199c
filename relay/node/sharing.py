"""Connects the core's queues and sessions to other processes, in the same way for workers, a cluster and Redis."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from relay.core.queues.cluster.failover import QueueFailover
from relay.core.queues.cluster.leader import QueueLeader
from relay.core.queues.cluster.proxy import QueueProxy
from relay.core.sessions.stored.owed_events import FindChannels
from relay.core.sessions.stored.replication import ReplicatedSessions
from relay.interfaces import IQueueRouting
from relay.interfaces.storage import ISharedSessions
from relay.internode.queue_transport import QueueTransport
from relay.node.core import CoreService


class SharedSessionStore(Protocol):
    """A provider of ``ISharedSessions``."""

    def serve(self, core: ReplicatedSessions) -> None:
        """Report the sessions that this process adopts or loses to ``core``."""


def share_queues(
    core: CoreService, transport: QueueTransport, describe_outage: Callable[[str, str], str] = lambda realm, queue: ""
) -> QueueFailover:
    """Make every queue available to the clients of every process.

    Args:
        transport: Provides ``IQueueRouting``, and so decides which process runs a queue.
        describe_outage: Returns why this process cannot use the store of a queue, or "".

    Returns:
        The object to tell when a queue's leader changes.
    """
    routing = IQueueRouting(transport)
    queues = core.router.queues
    proxy = QueueProxy(core.hub, routing, queues.hosted, core.router.sequencer, core.prefix)
    leader = QueueLeader(core.hub, routing, queues, describe_outage)
    transport.attach(leader, proxy, core.hub.wheel)
    queues.join(proxy)
    return QueueFailover(queues, proxy, leader)


def share_sessions(core: CoreService, store: SharedSessionStore, find_channels: FindChannels) -> ReplicatedSessions:
    """Keep persistent sessions and wills in ``store``. The caller starts the result once the store can be used."""
    sessions = ReplicatedSessions(core.hub, core.sessions, ISharedSessions(store), find_channels)
    store.serve(sessions)
    assert core.router.queues.proxy is not None  # The queues are shared first.
    core.router.channels.use_shared_store(core.router.queues.proxy)
    return sessions
