"""Copies open lifecycle events to the other nodes. Two nodes exchange their whole tables whenever they meet."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred

from relay.bridges.lifecycle.table import OpenEvent, OpenEventTable
from relay.errors import RelayError
from relay.util.node_ids import NodeId
from relay.wire.internode import worker_of

if TYPE_CHECKING:
    from relay.core.hub import Hub

APPLY_CHANGES: Final = "lifecycle.apply_changes"
CHANGES_PER_REQUEST: Final = 100

Change = OpenEvent | str
"""An event that was opened, or the ID of one that was closed."""


class ChangeBatch(msgspec.Struct, array_like=True, frozen=True):
    """Changes from the node ``sender``.

    Attributes:
        wants_table: Asks the receiver to send all of its open events.
        ends_table: Whether the sender has now sent all of its own.
    """

    sender: NodeId
    changes: list[Change]
    wants_table: bool = False
    ends_table: bool = False


class TableReplicator:
    """Sends this node's changes to the primary workers of the other nodes."""

    def __init__(self, hub: Hub, table: OpenEventTable) -> None:
        self._hub = hub
        self._table = table
        self._processes: set[NodeId] = set()
        self._replicas: set[NodeId] = set()
        """The nodes that have been sent the table and all later changes."""
        self._unsent: list[Change] = []
        self._met_nodes: set[NodeId] = set()
        """The nodes whose tables have arrived, or that cannot send one."""

    @property
    def is_awaiting_table(self) -> bool:
        """Whether a node has appeared whose open events are not known yet."""
        return not self._other_nodes() <= self._met_nodes

    def table_received(self, node: NodeId) -> None:
        """Record that all open events of ``node`` have arrived."""
        self._met_nodes.add(node)

    def stop_awaiting_tables(self) -> None:
        """Give up on the missing tables. Nodes of version 0.3 or earlier never send one."""
        self._met_nodes = self._other_nodes()

    def _other_nodes(self) -> set[NodeId]:
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return set()
        return {process.node for process in remote_nodes.others() if not worker_of(process.node)}

    def poll_peers(self) -> bool:
        """Exchange tables with new nodes. Return whether any process has appeared or disappeared."""
        requests = self._hub.peer_requests
        previous = self._processes
        self._processes = set() if requests is None else set(requests.peers())
        if previous - self._processes:
            self._table.store_all()  # The lost node may never return with its store.

        self._met_nodes &= self._other_nodes()
        self._replicas &= self._processes
        for node in self._processes - self._replicas:
            if not worker_of(node):
                Deferred.fromCoroutine(self._meet(node))
        return previous != self._processes

    async def _meet(self, node: NodeId) -> None:
        self._replicas.add(node)
        if await self._send_batch(node, [], wants_table=True):
            self.send_table(node)
        else:
            self._met_nodes.add(node)  # It has no webhooks, or has been lost again.

    def send_table(self, node: NodeId) -> None:
        """Send all open events to ``node``, and from now on all changes."""
        self._replicas.add(node)
        Deferred.fromCoroutine(self._send_table(node))

    async def _send_table(self, node: NodeId) -> None:
        await self._send_changes(node, list(self._table.by_id.values()))
        await self._send_batch(node, [], ends_table=True)

    def broadcast(self, change: Change) -> None:
        """Send a change to all nodes in the next reactor iteration."""
        if not self._replicas:
            return
        if not self._unsent:
            self._hub.clock.callLater(0, self._flush)
        self._unsent.append(change)

    def _flush(self) -> None:
        changes = self._unsent
        self._unsent = []
        for node in list(self._replicas):
            Deferred.fromCoroutine(self._send_changes(node, changes))

    async def _send_changes(self, node: NodeId, changes: list[Change]) -> None:
        for start in range(0, len(changes), CHANGES_PER_REQUEST):
            if not await self._send_batch(node, changes[start : start + CHANGES_PER_REQUEST]):
                return

    async def _send_batch(
        self, node: NodeId, changes: list[Change], *, wants_table: bool = False, ends_table: bool = False
    ) -> bool:
        """Send one request, and return whether the node has accepted it."""
        requests = self._hub.peer_requests
        assert requests is not None
        try:
            await requests.call(node, APPLY_CHANGES, ChangeBatch(requests.node, changes, wants_table, ends_table), None)
        except RelayError:
            self._replicas.discard(node)  # The next poll starts again with the whole table.
            return False
        return True
