"""Copies open lifecycle events to the other nodes. Two nodes exchange their whole tables whenever they meet.

Where names are looked up, an event is copied only to the two *keepers* of its subject, and the first of them audits it.
The node that has opened it holds it too, for as long as the subject is there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred

from relay.bridges.lifecycle.table import OpenEvent, OpenEventTable
from relay.core.internode.reporters import choose_reporters
from relay.core.lifecycle_subjects import Subject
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
        should_store: Whether the sender is about to delete its stored copies of these events.
        wants_audit: Whether the sender has passed on events from the store, whose subjects are probably gone.
    """

    sender: NodeId
    changes: list[Change]
    wants_table: bool = False
    ends_table: bool = False
    should_store: bool = False
    wants_audit: bool = False


class TableReplicator:
    """Sends this node's changes to the primary workers of the other nodes."""

    def __init__(self, hub: Hub, table: OpenEventTable, reporting_nodes: Callable[[], tuple[NodeId, ...]]) -> None:
        self._reporting_nodes = reporting_nodes
        self._hub = hub
        self._table = table
        self._linked_nodes: set[NodeId] = set()
        self._replicas: set[NodeId] = set()
        """The nodes that have been sent the table and all later changes."""
        self._unsent: dict[NodeId, list[Change]] = {}
        self._keeper_candidates: tuple[NodeId, ...] = ()
        self._met_nodes: set[NodeId] = set()
        """The nodes whose tables have arrived, or that cannot send one."""

    @property
    def is_awaiting_table(self) -> bool:
        """Whether a node has appeared whose open events are not known yet."""
        return not self._other_nodes() <= self._met_nodes

    @property
    def has_keepers(self) -> bool:
        """Whether events are copied only to their keepers."""
        return bool(self._keeper_candidates)

    def is_replica(self, node: NodeId) -> bool:
        """Return whether ``send_change`` currently reaches ``node``."""
        return node in self._replicas

    def keepers_of(self, subject: Subject) -> tuple[NodeId, ...]:
        """Return the keepers of a subject, or nothing if every node has all events."""
        if not self._keeper_candidates:
            return ()
        return choose_reporters(self._keeper_candidates, subject.session or subject.channel or subject.user)

    async def hand_over(self, events: list[OpenEvent]) -> list[OpenEvent]:
        """Ask the first keepers of some events to store them, and return the events that were accepted."""
        events_by_keeper: dict[NodeId, list[OpenEvent]] = {}
        for event in events:
            for keeper in self._replicas.intersection(self.keepers_of(event.subject)[:1]):
                events_by_keeper.setdefault(keeper, []).append(event)
        accepted = []
        for keeper, share in events_by_keeper.items():
            if await self._send_changes(keeper, list(share), should_store=True):
                accepted += share
        return accepted

    def _update_keepers(self) -> None:
        """Send the events to the nodes that have become their keepers."""
        candidates = self._reporting_nodes()
        if candidates == self._keeper_candidates:
            return
        events = list(self._table.by_id.values())
        previous_keepers = [self.keepers_of(event.subject) for event in events]
        self._keeper_candidates = candidates
        for event, previous in zip(events, previous_keepers, strict=True):
            self.send_change(event, set(self.keepers_of(event.subject)).difference(previous))

    def table_received(self, node: NodeId) -> None:
        """Record that all open events of ``node`` have arrived."""
        self._met_nodes.add(node)

    def stop_awaiting_tables(self) -> None:
        """Give up on the missing tables."""
        self._met_nodes = self._other_nodes()

    def _other_nodes(self) -> set[NodeId]:
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return set()
        return {process.node for process in remote_nodes.describe_peers() if not worker_of(process.node)}

    def peer_ready(self, process: NodeId) -> None:
        """Record that a process has appeared or returned. The next tick exchanges tables with its node."""
        if not worker_of(process):
            self._linked_nodes.add(process)

    def peer_lost(self, process: NodeId) -> None:
        """Stop sending changes to a process that is lost."""
        self._table.store_all()  # The lost node may never return with its store.
        self._linked_nodes.discard(process)
        self._replicas.discard(process)

    def tick(self) -> None:
        """Exchange tables with the nodes that are new, have returned or have missed a change."""
        self._met_nodes &= self._other_nodes()
        self._update_keepers()
        for node in self._linked_nodes - self._replicas:
            Deferred.fromCoroutine(self._meet(node))

    async def _meet(self, node: NodeId) -> None:
        # Before the wait, so that the next tick does not start a second exchange.
        self._replicas.add(node)
        if await self._send_batch(node, [], wants_table=True):
            self.send_table(node)
        else:
            self._met_nodes.add(node)  # It has no webhooks, or has been lost again.

    def send_table(self, node: NodeId) -> None:
        """Send ``node`` the open events that it should have, and from now on their changes."""
        self._update_keepers()
        self._replicas.add(node)
        Deferred.fromCoroutine(self._send_table(node))

    async def _send_table(self, node: NodeId) -> None:
        events = self._table.by_id.values()
        await self._send_changes(node, [event for event in events if node in self._receivers_of(event.subject)])
        await self._send_batch(node, [], ends_table=True)

    def _receivers_of(self, subject: Subject) -> Collection[NodeId]:
        return self.keepers_of(subject) or self._replicas

    def request_audits(self) -> None:
        """Ask the other nodes for an audit, because they are the keepers of events that this node has loaded."""
        for node in list(self._replicas):
            Deferred.fromCoroutine(self._send_batch(node, [], wants_audit=True))

    def replicate(self, change: Change, subject: Subject) -> None:
        """Send a change to the nodes that hold the events of its subject."""
        self.send_change(change, self._receivers_of(subject))

    def send_change(self, change: Change, nodes: Collection[NodeId]) -> None:
        """Send a change to some nodes in the next reactor iteration."""
        for node in self._replicas.intersection(nodes):
            if not self._unsent:
                self._hub.clock.callLater(0, self._flush)
            self._unsent.setdefault(node, []).append(change)

    def _flush(self) -> None:
        unsent = self._unsent
        self._unsent = {}
        for node, changes in unsent.items():
            Deferred.fromCoroutine(self._send_changes(node, changes))

    async def _send_changes(self, node: NodeId, changes: list[Change], *, should_store: bool = False) -> bool:
        for start in range(0, len(changes), CHANGES_PER_REQUEST):
            batch = changes[start : start + CHANGES_PER_REQUEST]
            if not await self._send_batch(node, batch, should_store=should_store):
                return False
        return True

    async def _send_batch(
        self,
        node: NodeId,
        changes: list[Change],
        *,
        wants_table: bool = False,
        ends_table: bool = False,
        should_store: bool = False,
        wants_audit: bool = False,
    ) -> bool:
        """Send one request, and return whether the node has accepted it."""
        requests = self._hub.peer_requests
        assert requests is not None
        batch = ChangeBatch(requests.node, changes, wants_table, ends_table, should_store, wants_audit)
        try:
            await requests.call(node, APPLY_CHANGES, batch, None)
        except RelayError:
            self._replicas.discard(node)  # The next tick starts again with the whole table.
            return False
        return True
