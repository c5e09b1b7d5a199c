"""Pairs lifecycle events with their counterparts, and sends the counterparts that a lost process could not send."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.bridges.lifecycle.replication import APPLY_CHANGES, ChangeBatch, TableReplicator
from relay.bridges.lifecycle.table import CLOSED_QUEUE, OpenEvent, OpenEventTable
from relay.core.lifecycle_events import MESSAGES_DROPPED, LifecycleEvent, with_current_trace
from relay.core.lifecycle_subjects import SubjectFinder, subject_of
from relay.errors import NotFound, RelayError
from relay.util.bounded_table import BoundedTable
from relay.util.node_ids import NodeId

if TYPE_CHECKING:
    from relay.bridges.webhooks import WebhookDispatcher
    from relay.core.hub import Hub

log = Logger()

COUNTERPARTS: Final = {
    "session_started": "session_ended",
    "user_online": "user_offline",
    "joined": "left",
    "occupied": "vacated",
}
SHARED_OPENINGS: Final = ("occupied", "user_online")
"""The events that a node also reports about the clients of other nodes."""
CLOSE_EVENTS: Final = "lifecycle.close_events"
CLOSE_EVENTS_FOR_SINKS: Final = "lifecycle.close_events_for_sinks"
"""The same request, which a node serves only if it has sinks, to which it passes the counterpart too."""
COUNTERPART_ID_SUFFIX: Final = "-end"
LOST_SESSION_REASON: Final = "its node stopped or was lost"
TICK_S: Final = 0.5
AUDIT_S: Final = 60.0
"""The time between audits, in which the subjects of all open events are looked up."""
AUDIT_DELAY_S: Final = 1.5
"""The time until the next audit if a subject may be gone."""
SUBJECTS_PER_REQUEST: Final = 500
CLOSED_IDS_MAX: Final = 100_000
PARTITION_S_MAX: Final = 86_400.0
"""How long the events that an audit has closed stay in the store."""
TABLE_WAIT_S: Final = 5.0
"""The longest time for which events wait for the table of a new node."""
WAITING_EVENTS_MAX: Final = 500_000


class LifecycleTracker:
    """Passes a node's lifecycle events to its webhooks, and to the brokers' sinks that forward them.

    Args:
        reporting_nodes: Returns the nodes among which open events are divided, or nothing if each node holds them all.
    """

    def __init__(
        self,
        hub: Hub,
        finder: SubjectFinder,
        webhooks: WebhookDispatcher,
        reporting_nodes: Callable[[], tuple[NodeId, ...]] = tuple,
    ) -> None:
        self._hub = hub
        self._finder = finder
        self._webhooks = webhooks
        self._table = OpenEventTable(hub, webhooks.store, self._event_loaded)
        self._closed_by_audits = OpenEventTable(hub, webhooks.store, self._closed_event_loaded, CLOSED_QUEUE)
        """The events whose subjects may only be cut off, and must be announced again even after a restart."""
        self._replicator = TableReplicator(hub, self._table, reporting_nodes)
        self._closed_ids: BoundedTable[str, NodeId | None] = BoundedTable(CLOSED_IDS_MAX)
        """For each recently closed event, the node that first reported that, or None if this node closed it."""
        self._disputed: dict[str, OpenEvent] = {}
        """The closed events that another node had open afterwards, and that this node may have to reopen."""
        self._absent_at_last_audit: set[str] = set()
        self._loaded_ids: set[str] = set()
        """The open events that are known only from the store, and not from a running node."""
        self._has_loaded_events = False
        """Whether events have come from the store since their keepers were last asked to audit them."""
        self._waiting_events: list[LifecycleEvent] = []
        self._wait_until_s = 0.0
        self._next_audit_s = 0.0
        self._is_auditing = False
        self._is_running = False

    def start(self) -> None:
        """Load the open events, and start exchanging and auditing them."""
        self._is_running = True
        self._next_audit_s = self._hub.clock.seconds() + AUDIT_S
        requests = self._hub.peer_requests
        if requests is not None:
            requests.register(APPLY_CHANGES, ChangeBatch, self._apply_changes)
            requests.register(CLOSE_EVENTS, LifecycleEvent, self._close_for_peer)
            if self._webhooks.sinks:
                requests.register(CLOSE_EVENTS_FOR_SINKS, LifecycleEvent, self._close_for_peer)
            requests.observe_peers(on_ready=self._peer_ready, on_lost=self._peer_lost)
            for process in requests.peers():
                self._peer_ready(process)
        self._closed_by_audits.start()
        self._table.start()
        self._hub.wheel.call_later(0, self._tick)

    def stop(self) -> None:
        """Stop. The open events are left to the other nodes, or to the next run."""
        self._is_running = False
        self._closed_by_audits.stop()
        self._table.stop()

    def report(self, event: LifecycleEvent) -> None:
        """Send an event of this node to the webhooks.

        When two nodes meet, each sees the other's channels and users as new. Events then wait for the other node's
        table, which shows what has already been announced.
        """
        if event.event == MESSAGES_DROPPED:
            # It has no counterpart, and must not close the user's ``user_online``.
            self._webhooks.enqueue(event)
        elif self._waiting_events:
            self._waiting_events.append(with_current_trace(event))
            if len(self._waiting_events) >= WAITING_EVENTS_MAX:
                self.send_waiting_events()
        elif event.event in SHARED_OPENINGS and self._replicator.is_awaiting_table:
            self._waiting_events.append(with_current_trace(event))
            self._wait_until_s = self._hub.clock.seconds() + TABLE_WAIT_S
        else:
            self._pair_and_send(event)

    def send_waiting_events(self) -> None:
        """Send the events that are waiting for the table of another node."""
        self._replicator.stop_awaiting_tables()
        events = self._waiting_events
        self._waiting_events = []
        for event in events:
            self._pair_and_send(event)

    def _pair_and_send(self, event: LifecycleEvent) -> None:
        open_events = list(self._table.by_subject.get(subject_of(event), ()))
        if event.event in SHARED_OPENINGS and any(earlier.id not in self._loaded_ids for earlier in open_events):
            return  # Another node has already announced it.

        if event.event in COUNTERPARTS:
            for earlier in open_events:  # The subject has returned before an audit noticed its absence.
                self._close(earlier, _counterpart_of(earlier.decode(), event.at))
            self._open(self._webhooks.new_event_id(), event)
        elif not self._close_with(event):
            Deferred.fromCoroutine(self._close_at_keeper(event))

    def _close_for_peer(self, counterpart: LifecycleEvent) -> bool:
        return self._is_running and self._close_with(counterpart)

    def _close_with(self, counterpart: LifecycleEvent) -> bool:
        """Close the open events of a counterpart's subject, and return whether there were any."""
        open_events = list(self._table.by_subject.get(subject_of(counterpart), ()))
        for event in open_events:
            self._close(event, counterpart)
        return bool(open_events)

    async def _close_at_keeper(self, counterpart: LifecycleEvent) -> None:
        """Pass on a counterpart whose event another node has opened. If no keeper has that event, send it unpaired."""
        keepers = self._replicator.keepers_of(subject_of(counterpart))
        if keepers and self._is_subscribed(counterpart):
            requests = self._hub.peer_requests
            assert requests is not None
            counterpart = with_current_trace(counterpart)
            for keeper in keepers:
                try:
                    if keeper != requests.node and await self._ask_to_close(keeper, counterpart):
                        return
                except RelayError as error:
                    log.debug("a node did not take a webhook event: {error}", error=str(error))
        self._webhooks.enqueue(counterpart)

    async def _ask_to_close(self, keeper: NodeId, counterpart: LifecycleEvent) -> bool:
        """Return whether a keeper has closed an event with ``counterpart``. Raises ``RelayError``."""
        requests = self._hub.peer_requests
        assert requests is not None
        sinks = [sink for sink in self._webhooks.sinks if sink.subscribes_to(counterpart)]
        if sinks:
            with suppress(NotFound):  # That keeper tells only its webhooks, so this node tells the sinks below.
                return bool(await requests.call(keeper, CLOSE_EVENTS_FOR_SINKS, counterpart, bool))

        is_closed: bool = await requests.call(keeper, CLOSE_EVENTS, counterpart, bool)
        if is_closed:
            for sink in sinks:
                sink.enqueue(counterpart, self._webhooks.new_event_id())
        return is_closed

    def _is_subscribed(self, event: LifecycleEvent) -> bool:
        return bool(self._webhooks.subscribers_of(event))

    def _open(self, event_id: str, event: LifecycleEvent) -> None:
        counterpart = _counterpart_of(event, event.at)
        if self._is_subscribed(counterpart):
            open_event = OpenEvent.of(event_id, event)
            self._table.add(open_event)
            self._table.store(open_event)
            self._replicator.replicate(open_event, open_event.subject)
        self._webhooks.enqueue(event, event_id)

    def _close(self, event: OpenEvent, counterpart: LifecycleEvent) -> None:
        self._webhooks.enqueue(counterpart, event.id + COUNTERPART_ID_SUFFIX)
        self._record_closed(event.id, reported_by=None)
        self._replicator.replicate(event.id, event.subject)

    def _record_closed(self, event_id: str, *, reported_by: NodeId | None) -> None:
        self._table.remove(event_id)
        self._loaded_ids.discard(event_id)
        self._closed_ids.setdefault(event_id, reported_by)

    # --- events of other nodes and earlier runs -----------------------------------------------------------------------

    def _peer_ready(self, process: NodeId) -> None:
        self._replicator.peer_ready(process)
        self._request_audit()

    def _peer_lost(self, process: NodeId) -> None:
        self._replicator.peer_lost(process)
        self._request_audit()

    def _event_loaded(self, event: OpenEvent) -> None:
        # Race with a peer's table, which can arrive before the store has been read, and is newer.
        if event.id not in self._closed_ids and event.id not in self._table.by_id:
            self._loaded_ids.add(event.id)
            self._table.add(event)
            self._replicator.replicate(event, event.subject)
            self._has_loaded_events = True
            self._request_audit()

    def _closed_event_loaded(self, closed: OpenEvent) -> None:
        self._closed_by_audits.add(closed)
        event = self._table.by_id.get(closed.id)
        self._record_closed(closed.id, reported_by=None)
        if event is not None:  # Race with a peer's table, as above.
            self._replicator.replicate(event.id, event.subject)
            self._disputed[event.id] = event
            self._request_audit()

    def _apply_changes(self, batch: ChangeBatch) -> None:
        if batch.wants_table:
            self._replicator.send_table(batch.sender)
        for change in batch.changes:
            if isinstance(change, str):
                self._record_closed(change, reported_by=batch.sender)
            elif change.id in self._closed_ids:
                self._correct_peer(batch.sender, change)
            else:
                self._table.add(change)
                self._loaded_ids.discard(change.id)
                if batch.should_store:
                    self._table.store(change)
        if batch.wants_audit:
            self._request_audit()
        if batch.ends_table:
            self._replicator.table_received(batch.sender)
            self._request_audit()
            self._check_waiting_events()

    def _check_waiting_events(self) -> None:
        has_timed_out = self._hub.clock.seconds() >= self._wait_until_s
        if self._waiting_events and (has_timed_out or not self._replicator.is_awaiting_table):
            self.send_waiting_events()

    def _correct_peer(self, peer: NodeId, event: OpenEvent) -> None:
        """Handle a closed event that another node still has open, because that node was stopped or cut off.

        The node that closed the event decides whether to reopen it. Once corrected, the peer will not show the event to
        that node, so this one passes it on.
        """
        reported_by = self._closed_ids[event.id]
        if reported_by is not None and self._replicator.is_replica(reported_by):
            if reported_by != peer:
                self._replicator.send_change(event, [reported_by])
                self._replicator.send_change(event.id, [reported_by])  # It may have restarted since.
        elif len(self._disputed) < CLOSED_IDS_MAX:
            self._disputed[event.id] = event
            self._request_audit()

        self._replicator.replicate(event.id, event.subject)
        self._replicator.send_change(event.id, [peer])

    # --- audits -------------------------------------------------------------------------------------------------------

    def _request_audit(self) -> None:
        self._next_audit_s = min(self._next_audit_s, self._hub.clock.seconds() + AUDIT_DELAY_S)

    def _tick(self) -> None:
        if not self._is_running:
            return
        self._hub.wheel.call_later(TICK_S, self._tick)
        self._closed_by_audits.tick()
        self._table.tick()
        self._replicator.tick()
        self._check_waiting_events()
        if not (self._is_auditing or self._waiting_events) and self._hub.clock.seconds() >= self._next_audit_s:
            Deferred.fromCoroutine(self._audit())

    async def _audit(self) -> None:
        self._is_auditing = True
        self._next_audit_s = self._hub.clock.seconds() + AUDIT_S
        self._forget_old_closed_events()
        if self._has_loaded_events and self._replicator.has_keepers:
            self._has_loaded_events = False
            self._replicator.request_audits()
        try:
            await self._reopen_disputed_events()
            await self._hand_over_events()
            await self._close_events_of_absent_subjects()
        except RelayError as error:
            log.debug("the audit of open webhook events is postponed: {error}", error=str(error))
            self._request_audit()
        finally:
            self._is_auditing = False

    async def _hand_over_events(self) -> None:
        """Drop the events that this node no longer has a reason to hold, once their keepers have them."""
        requests = self._hub.peer_requests
        if requests is None or not self._replicator.has_keepers:
            return
        events = list(self._table.by_id.values())
        for start in range(0, len(events), SUBJECTS_PER_REQUEST):
            page = events[start : start + SUBJECTS_PER_REQUEST]
            foreign = [event for event in page if requests.node not in self._replicator.keepers_of(event.subject)]
            # A session's events end on its own node, but those of a channel or user end on their keeper.
            sessions = [event.subject for event in foreign if event.subject.session]
            local = await self._finder.find_on_this_node(sessions, requests)
            unneeded = [event for event in foreign if event.subject not in local and event.id in self._table.by_id]
            for event in await self._replicator.hand_over(unneeded):
                self._table.remove(event.id)
                self._loaded_ids.discard(event.id)
            await deferLater(self._hub.clock, 0)

    def _events_to_audit(self) -> list[OpenEvent]:
        remote_nodes = self._hub.remote_nodes
        events = self._table.by_id.values()
        if remote_nodes is not None and self._replicator.has_keepers:
            return [event for event in events if remote_nodes.node_id in self._replicator.keepers_of(event.subject)[:1]]
        return list(events) if remote_nodes is None or remote_nodes.reports_shared_events else []

    async def _close_events_of_absent_subjects(self) -> None:
        """Close events after two audits in a row, because one can miss a migrating session or a late counterpart."""
        previous = self._absent_at_last_audit
        self._absent_at_last_audit = set()
        newest_first = list(reversed(self._events_to_audit()))  # so that ``left`` precedes ``vacated``
        for start in range(0, len(newest_first), SUBJECTS_PER_REQUEST):
            events = newest_first[start : start + SUBJECTS_PER_REQUEST]
            absent = await self._finder.find_absent({event.subject for event in events})
            if any(event.subject in absent and event.id in self._loaded_ids for event in events):
                await self._require_majority()
            # The node may have begun to stop during the wait, which leaves its open events to the others.
            if not self._is_running:
                return
            for event in events:
                # The real counterpart may have closed the event while the other processes were being asked.
                if event.subject in absent and event.id in self._table.by_id:
                    self._subject_absent(event, is_confirmed=event.id in previous)
            await deferLater(self._hub.clock, 0)

    async def _require_majority(self) -> None:
        """Raise ``RelayError`` if this node is cut off from its cluster, whose clients would all seem to be gone."""
        tables = self._hub.shared_tables
        if tables is not None:
            await tables.synchronize()

    def _subject_absent(self, event: OpenEvent, *, is_confirmed: bool) -> None:
        counterpart = _counterpart_of(event.decode(), int(self._hub.unix_time() * 1000))
        if is_confirmed and self._webhooks.has_capacity_for(counterpart):
            self._close(event, counterpart)
            self._remember_closed(OpenEvent.of(event.id, counterpart))
        else:
            self._absent_at_last_audit.add(event.id)
            self._request_audit()

    def _remember_closed(self, closed: OpenEvent) -> None:
        if self._hub.remote_nodes is not None and len(self._closed_by_audits.by_id) < CLOSED_IDS_MAX:
            self._closed_by_audits.add(closed)
            self._closed_by_audits.store(closed)

    def _forget_old_closed_events(self) -> None:
        oldest_ms = (self._hub.unix_time() - PARTITION_S_MAX) * 1000
        for closed in list(takewhile(lambda each: each.decode().at < oldest_ms, self._closed_by_audits.by_id.values())):
            self._closed_by_audits.remove(closed.id)

    async def _reopen_disputed_events(self) -> None:
        """Announce the subjects again that were only cut off by a partition."""
        disputed = list(self._disputed.values())
        for start in range(0, len(disputed), SUBJECTS_PER_REQUEST):
            events = disputed[start : start + SUBJECTS_PER_REQUEST]
            absent = await self._finder.find_absent({event.subject for event in events})
            for event in events:
                del self._disputed[event.id]
                # Several nodes may reopen the event, so they must derive the same ID.
                new_id = blake2b(event.id.encode(), digest_size=12).hexdigest()
                is_announced = event.subject in self._table.by_subject or new_id in self._closed_ids
                if event.subject not in absent and not is_announced:
                    self._open(new_id, structs.replace(event.decode(), at=int(self._hub.unix_time() * 1000)))


def _counterpart_of(event: LifecycleEvent, at_ms: int) -> LifecycleEvent:
    reason = LOST_SESSION_REASON if event.event == "session_started" else ""
    return structs.replace(event, event=COUNTERPARTS[event.event], at=at_ms, reason=reason, traceparent="")
