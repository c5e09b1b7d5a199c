"""Sends admin requests to the nodes of a ``MessageCluster``."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.python.failure import Failure

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.fanout.coordinator import FanoutCoordinator
from relay.admin.fanout.remote_requests import RemoteRequestHandler
from relay.admin.handlers.channels import ChannelOperations
from relay.admin.handlers.messages import MessageOperations
from relay.admin.handlers.procedures import ProcedureOperations
from relay.admin.handlers.revocations import RevocationOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.handlers.sessions import SessionOperations
from relay.admin.handlers.traces import TraceOperations
from relay.admin.handlers.users import UserOperations
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.traces import TraceShown
from relay.config.api import Api
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.auth.revocations import Revocations
from relay.test.support.clusters.message_cluster import MessageCluster

OPERATOR = Caller(name="test", realm="default")


def build_dispatcher(cluster: MessageCluster, node: int, config: Api) -> AdminDispatcher:
    """Build a node's admin dispatcher, which also handles requests from other nodes."""
    core = cluster.cores[node]
    hub = core.hub
    dispatcher = AdminDispatcher(cluster.clock)
    fanout = FanoutCoordinator(hub, config, lambda: cluster.cores)
    dispatcher.set_remote_dispatcher(fanout)
    core.add_collaborators(remote_admin=RemoteRequestHandler(dispatcher))

    requester = RouterRequester(hub)
    memberships = core.sessions.memberships
    revocations = Revocations(Path(tempfile.mkdtemp(prefix="relay")), hub.unix_time, maybeDeferred)
    SessionOperations(dispatcher, hub, core.sessions)
    revocation_sync = RevocationSync(hub, core.sessions, revocations)
    RevocationOperations(dispatcher, hub, core.sessions, revocation_sync)
    UserOperations(dispatcher, hub, core.router, memberships)
    ChannelOperations(dispatcher, hub, core.router, memberships, requester)
    ProcedureOperations(dispatcher, hub)
    MessageOperations(dispatcher, hub, core.router, requester)
    TraceOperations(dispatcher, hub, config, fanout, cluster.clock.seconds)
    return dispatcher


class ClusterDispatchers:
    """An admin dispatcher for each node of ``cluster``."""

    def __init__(self, cluster: MessageCluster, config: Api | None = None) -> None:
        self.cluster = cluster
        self.config = config or Api(nodes_timeout_s=2)
        self.by_node = {node: build_dispatcher(cluster, node, self.config) for node in cluster.cores}

    def begin(self, at: int, operation: str, /, caller: Caller = OPERATOR, **fields: Any) -> Deferred[Any]:
        """Start an operation on node ``at``, and return a Deferred of its reply."""
        row = OPERATIONS[operation]
        return Deferred.fromCoroutine(self.by_node[at].execute(row, row.request(**fields), caller))

    def ask(self, at: int, operation: str, /, caller: Caller = OPERATOR, wait_s: float = 0.0, **fields: Any) -> Any:
        """Run an operation on node ``at``, and return its reply."""
        results: list[Any] = []
        self.begin(at, operation, caller, **fields).addBoth(results.append)
        self.until(lambda: results, wait_s)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def until(self, wanted: Callable[[], object], wait_s: float = 0.0) -> None:
        """Advance the clock by ``wait_s``, then run reactor iterations until ``wanted()`` is true."""
        self.cluster.settle(wait_s)
        for _ in range(10_000):
            if wanted():
                return
            self.cluster.clock.advance(0)
        raise AssertionError("no answer")

    def follow(self, at: int, /, caller: Caller = OPERATOR, **fields: str) -> tuple[list[TraceShown], Deferred[None]]:
        """Follow traces on node ``at``. Return a list that grows as they arrive, and a Deferred to cancel to stop."""
        received: list[TraceShown] = []
        operation = OPERATIONS["trace"]

        async def read() -> None:
            async with aclosing(
                self.by_node[at].start_stream(operation, operation.request(**fields), caller)
            ) as traces:
                async for trace in traces:
                    received.append(trace)  # noqa: PERF401 - the caller reads the list while it grows

        following = Deferred.fromCoroutine(read())
        self.cluster.settle()
        return received, following.addErrback(lambda failure: failure.trap(CancelledError))
