"""Reports relay's own thread pools when they are full, and ends their threads with the node."""

from __future__ import annotations

from relay.interfaces.problems import Problem
from relay.node.service import NodeService
from relay.util.threads import SHARED_POOLS, OwnThreadPool


def thread_problems(*pools: OwnThreadPool) -> list[Problem]:
    """Return a problem for each of ``pools`` that is full."""
    backlogs = (pool.describe_backlog() for pool in pools)
    return [Problem("threads", backlog) for backlog in backlogs if backlog]


class ThreadService(NodeService):
    """Looks after the pools that the services share. It comes first, so that it stops after all their users."""

    def problems(self) -> list[Problem]:
        """Report the pools that are full."""
        return thread_problems(*SHARED_POOLS)

    def stopService(self) -> None:
        """End the threads."""
        super().stopService()
        for pool in SHARED_POOLS:
            pool.end_threads()
