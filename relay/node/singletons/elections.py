"""The two kinds of election behind ``@singleton``. Both cancel the leader's block, and raise ``LeaseLost``.

The first worker process of each node is a candidate. The strict election is named ``singleton.PLUGIN.METHOD``, and its
leader's value is the node's ID. A node that has just started listens for ``handlers.light_election_timeout_s`` before
it can win a light one. With the Redis store, it joins neither kind until it has reached Redis. A takeover there can
take ``redis.silent_s`` plus ``election_ttl_s``, if the crashed node also led the keys.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay.client.api import Client
from relay.client.coordination.cancel_scope import CancelScope
from relay.client.coordination.elections import FencingToken, Lock
from relay.client.coordination.leases import LeaseLost
from relay.client.options import ClientOptions
from relay.client.tx import TwistedRuntime
from relay.config import Config
from relay.config.cluster import ClusterKeys
from relay.core.internode.interfaces import PeerRequests
from relay.interfaces import ICandidacy
from relay.keys.candidacy import ELECTED, Candidacy
from relay.keys.heartbeat_elections import INTERVAL_S, MISSED_HEARTBEATS_MAX, HeartbeatElections
from relay.util.reactor_interface import IReactor

HEARTBEAT: Final = "election heartbeat"


class Elections(Protocol):
    """Takes part in elections on behalf of this node."""

    def lead(self, election: str) -> AbstractAsyncContextManager[FencingToken | None]:
        """Return a context manager whose block runs while this node is the leader."""

    def leader(self, election: str) -> str:
        """Return the ID of the node that was last known to lead, or ""."""


class StrictElections:
    """Holds elections in the key-value store, through the client's locks."""

    def __init__(self, connect: Callable[[], Awaitable[Client]], node_id: str, config: Config) -> None:
        self._connect = connect
        self._node_id = node_id
        self._locks: dict[str, Lock] = {}
        store = config.cluster or config.redis
        self._ttl_s = (ClusterKeys() if store is None else store.keys).election_ttl_s

    @asynccontextmanager
    async def lead(self, election: str) -> AsyncIterator[FencingToken]:
        """Wait until this node is the leader, and yield its fencing token."""
        async with await self._connect() as client:
            lock = self._locks[election] = client.election(election).campaign(self._node_id, ttl_s=self._ttl_s)
            lock._reports_overrun = False
            try:
                async with lock:
                    yield lock.token
            finally:
                del self._locks[election]

    def leader(self, election: str) -> str:
        """Return the ID of the node that was last known to lead, or ""."""
        lock = self._locks.get(election)
        return "" if lock is None or lock.leader is None else lock.leader.value


class LightElections:
    """Holds heartbeat elections over the links between nodes, whatever carries those."""

    def __init__(self, requests: PeerRequests | None, node_id: str, reactor: IReactor, config: Config) -> None:
        self._requests = requests
        self._reactor = reactor
        self._runtime = TwistedRuntime(reactor, ClientOptions())
        self._candidacies: dict[str, Candidacy] = {}
        # Nodes whose data directory was copied have the same ID, and would ignore each other's heartbeats.
        candidate = f"{node_id}.{os.urandom(4).hex()}"
        timeout_s = config.handlers.light_election_timeout_s
        # A longer timeout does not slow the heartbeats, or nodes that still have the default would depose this one.
        interval_s = min(INTERVAL_S, timeout_s / MISSED_HEARTBEATS_MAX)
        self._elections = HeartbeatElections(candidate, reactor, self._broadcast, interval_s, timeout_s=timeout_s)
        if requests is not None:
            requests.register(HEARTBEAT, bytes, self._elections.receive)

    @asynccontextmanager
    async def lead(self, election: str) -> AsyncIterator[None]:
        """Wait until this node is the leader."""
        elected: Deferred[None] = Deferred()
        scope: CancelScope | None = None
        was_deposed = False

        def changed(candidacy: ICandidacy) -> None:
            nonlocal was_deposed
            if candidacy.state == ELECTED and not elected.called:
                elected.callback(None)
            elif candidacy.state != ELECTED and scope is not None:
                was_deposed = True
                scope.cancel()

        candidacy = self._candidacies[election] = self._elections.campaign(election, changed)
        try:
            await elected
            await deferLater(self._reactor, 0)  # See ``CancelScope``.
            if candidacy.state != ELECTED:
                raise LeaseLost("another node was elected at the same time")
            scope = CancelScope(self._runtime)
            try:
                yield
            except Exception as error:
                # The node may have been elected again while the block cleaned up.
                if not was_deposed:
                    raise
                raise LeaseLost("another node runs it too, and takes precedence") from error
            finally:
                scope.close(None)
                scope = None
        finally:
            del self._candidacies[election]
            candidacy.give_up()
            if not self._candidacies:
                self._elections.stop()

    def leader(self, election: str) -> str:
        """Return the ID of the node that was last known to lead, or ""."""
        candidacy = self._candidacies.get(election)
        return "" if candidacy is None else candidacy.duty.partition(".")[0]

    def _broadcast(self, heartbeat: bytes) -> None:
        if self._requests is not None:
            # Heartbeats may be lost. Processes that are not candidates ignore them.
            self._requests.notify_all(HEARTBEAT, heartbeat)
