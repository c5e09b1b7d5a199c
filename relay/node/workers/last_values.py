"""Keeps the last values of the secondary workers in step with those of worker 0.

A secondary worker loads its table by copying worker 0's, and copies it again whenever it may have missed changes. It
stores the values that its clients publish through worker 0. Each deployment has a server and a client for this:

    OrderingServer, OrderedClient       Without a Raft log, worker 0 decides. Two workers that publish to one channel at
                                        once would each keep the other's value, so worker 0 repeats its changes to all.
    ReplicaServer, LoggedClient         In a replicated cluster, worker 0 passes on the log.
    ReplicaServer, UnloggedClient       With ``last_values.kind: memory``, that log has only the histories.

Nothing is repeated to a worker that counts as lost. When it returns, it first hands worker 0 the changes that its own
clients made in the meantime, and then fetches a copy. A replicated cluster needs no handover, because its log decides.

No request here has a deadline. Only worker 0 can answer, and the request fails when the link to it is lost.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.core.last_values.base import ChannelKey, record_of
from relay.core.last_values.copies import (
    VALUES_PER_ITERATION,
    Page,
    TablePages,
    TablePart,
    read_pages,
    wait_for_deliveries,
)
from relay.core.last_values.following import QUIET_MS, FollowingTable
from relay.errors import Unavailable
from relay.interfaces.records import LastValue
from relay.internode.remote_history import PIECE_BYTES
from relay.util.coroutines import defer_outcome, error_as_result

if TYPE_CHECKING:
    from relay.cluster.slots.last_values import ReplicaValues
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.last_values.table import LastValueTable
    from relay.core.last_values.writes import OnWritten

READ: Final = "committed last values"
"""The request for a page of worker 0's table.

It has the page's token, or None for a mere confirmation, and says whether a majority must confirm the values.
"""
KEEP: Final = "keep values"
COMMITTED: Final = "learn"
COPIED: Final = "last values were copied"
CHANGED: Final = "changed last values"
OUTDATED: Final = "last values are outdated"
ECHO_DELAY_S: Final = 0.05
"""How long worker 0 gathers changes. A channel that changes several times meanwhile is repeated once."""
IN_FLIGHT_MS: Final = 1000
"""The age up to which a change may have been sent into a link that was already dead.

It is shorter than the silence after which a worker counts as lost, so nothing from before a pause is repeated.
"""


def _split_into_batches(values: Iterable[LastValue]) -> Iterator[list[LastValue]]:
    """Yield ``values`` in order, in lists that are not empty."""
    batch: list[LastValue] = []
    size = 0
    for value in values:
        batch.append(value)
        size += len(value.frame)
        if len(batch) >= VALUES_PER_ITERATION or size >= PIECE_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def keep_through_primary(rpc: PeerRequests, batch: Sequence[LastValue], done: OnWritten) -> None:
    """Have worker 0 store ``batch``, and then call ``done`` with an error or None."""
    rpc.call(0, KEEP, batch, None).addErrback(error_as_result).addCallback(done)


class ValueServer(ABC):
    """Answers the other workers' requests for writes, confirmations and copies."""

    def __init__(self, hub: Hub, table: LastValueTable, rpc: PeerRequests) -> None:
        self._hub = hub
        self._table = table
        self._rpc = rpc
        self._pages = TablePages(hub, table)
        rpc.register(KEEP, list[LastValue], self._keep)
        rpc.register(READ, tuple[str | None, bool], lambda request: self._read(*request))

    @abstractmethod
    async def _catch_up(self, needs_majority: bool) -> None:
        """Bring the table up to date, and send what it has committed to the other workers. Raises ``RelayError``."""

    async def _keep(self, batch: list[LastValue]) -> None:
        if self._table.writer is not None:
            await defer_outcome(partial(self._table.writer.keep, batch))

    async def _read(self, token: str | None, needs_majority: bool) -> Page:
        await self._catch_up(needs_majority)
        return ([], "") if token is None else self._pages.next_page(token, lambda realm, channel: True)


class ValueClient(ABC):
    """The ``Authority`` of a secondary worker, which copies a part of worker 0's table."""

    def __init__(self, hub: Hub, table: LastValueTable, rpc: PeerRequests) -> None:
        self._hub = hub
        self._table = table
        self._rpc = rpc
        self._part = TablePart(hub, table, self._covers, self._read_copy, self._adopt, self._copied)
        self._loaded: Deferred[None] | None = None
        self._has_missed_changes = False
        self._is_copy_confirmed = False
        table.completeness.add(self)
        rpc.register(COPIED, None, lambda _: self._fetch_copy())
        rpc.observe_peers(on_ready=partial(self._link_changed, True), on_lost=partial(self._link_changed, False))

    @abstractmethod
    def _covers(self, realm: str, channel: str) -> bool:
        """Return whether the copy includes a channel."""

    @abstractmethod
    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        """Apply the copied value or deletion of a channel without a history."""

    async def load(self) -> None:
        """Fetch the first copy, and wait until the table has it. That needs no majority of a cluster."""
        self._loaded = Deferred()
        self._fetch_copy()
        await self._loaded

    def invalidate(self) -> None:
        """Fetch another copy, because changes may have been missed."""
        self._has_missed_changes = self._part.has_loaded
        self._fetch_copy()

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the table has every value that worker 0 has committed so far."""
        await self._request(None, needs_majority=True)
        self._part.check()

    def _link_changed(self, is_up: bool, worker: int) -> None:
        if worker == 0:
            self.invalidate()

    def _fetch_copy(self) -> None:
        if self._loaded is not None:  # Otherwise the first copy is still to come, and covers whatever has happened.
            self._part.invalidate()

    async def _read_copy(self) -> list[LastValue]:
        self._is_copy_confirmed = self._has_missed_changes
        return await read_pages(partial(self._request, needs_majority=self._is_copy_confirmed))

    def _copied(self) -> None:
        self._has_missed_changes = False
        if self._loaded is not None and not self._loaded.called:
            self._loaded.callback(None)

    async def _request(self, token: str | None, needs_majority: bool) -> Page:
        # A buffered request would overtake the changes that this worker hands over when the link is back.
        if not self._rpc.is_linked(0):
            raise Unavailable("the node's first worker cannot be reached now")
        page: Page = await self._rpc.call(0, READ, (token, needs_majority), Page)
        return page


# --- without a Raft log -----------------------------------------------------------------------------------------------


class OrderingServer(ValueServer):
    """Sends worker 0's changes of channels without a history to the other workers, and takes over theirs."""

    def __init__(self, hub: Hub, table: LastValueTable, rpc: PeerRequests, worker_count: int) -> None:
        super().__init__(hub, table, rpc)
        self._worker_count = worker_count
        self._changed: dict[ChannelKey, None] = {}
        self._lost_workers: set[int] = set()
        table.on_committed.append(self._note_change)
        rpc.register(CHANGED, list[LastValue], self._apply_changes)
        rpc.observe_peers(on_ready=self._worker_ready, on_lost=self._lost_workers.add)

    async def _catch_up(self, needs_majority: bool) -> None:
        self._send_changes()

    def _note_change(self, realm: str, channel: str) -> None:
        if not self._changed:
            self._hub.wheel.call_later(ECHO_DELAY_S, self._send_changes)
        self._changed[realm, channel] = None

    def _send_changes(self) -> None:
        changed, self._changed = self._changed, {}
        # A worker without a link fetches a copy when it returns.
        workers = [worker for worker in range(1, self._worker_count) if self._rpc.is_linked(worker)]
        if not workers:
            return

        table = self._table
        values = [
            record_of(table.get_committed(realm, name)) for realm, name in changed if not table.history_kind(name)
        ]
        for batch in _split_into_batches(values):
            for worker in workers:
                self._rpc.notify(worker, COMMITTED, batch)

    def _worker_ready(self, worker: int) -> None:
        if worker in self._lost_workers:
            self._lost_workers.discard(worker)
            self._rpc.notify(worker, OUTDATED, None)

    def _apply_changes(self, values: list[LastValue]) -> None:
        for value in values:
            self._table.correct(value)


class OrderedClient(ValueClient):
    """Follows the changes that worker 0 repeats, and hands over those that it may have missed."""

    _table: FollowingTable

    def __init__(self, hub: Hub, table: FollowingTable, rpc: PeerRequests) -> None:
        super().__init__(hub, table, rpc)
        self._is_cut_off = False
        self._own_changes: OrderedDict[ChannelKey, LastValue] = OrderedDict()
        """The changes by this worker's clients that worker 0 may have missed, oldest first."""
        self._needs_handover = False
        table.on_published.append(self._record_change)
        rpc.register(COMMITTED, list[LastValue], table.apply_committed)
        rpc.register(OUTDATED, None, lambda _: self._repair())

    def _covers(self, realm: str, channel: str) -> bool:
        return True

    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        # The first copy must not be written back. Before it, this worker has written only what is still uncommitted.
        may_have_written = self._part.has_loaded or (value.realm, value.channel) in self._table.uncommitted
        # The link keeps the order, so the copy already reflects what this worker had published when it asked.
        if self._table.adopt(value, requested_ms) and may_have_written:
            self._table.store_again(value)

    def _link_changed(self, is_up: bool, worker: int) -> None:
        super()._link_changed(is_up, worker)
        if worker == 0 and not is_up:
            self._forget_delivered_changes(int(self._hub.unix_time() * 1000))
            self._is_cut_off = True
            self._needs_handover = True
        elif worker == 0 and self._is_cut_off:
            self._is_cut_off = False
            self._repair()

    def _record_change(self, value: LastValue, arrived: bool) -> None:
        key = value.realm, value.channel
        self._own_changes.pop(key, None)
        if arrived:
            return
        self._own_changes[key] = value
        self._forget_delivered_changes(value.at_ms)
        # The table limits the values, but not the deletions.
        if len(self._own_changes) > 2 * self._hub.config.last_values.values_max:
            self._own_changes.popitem(last=False)

    def _forget_delivered_changes(self, now_ms: int) -> None:
        if self._needs_handover:
            return
        changes = self._own_changes
        while changes and next(iter(changes.values())).at_ms < now_ms - IN_FLIGHT_MS:
            changes.popitem(last=False)

    def _repair(self) -> None:
        if self._is_cut_off:
            return

        self._forget_delivered_changes(int(self._hub.unix_time() * 1000))
        for batch in _split_into_batches(self._own_changes.values()):
            self._rpc.notify(0, CHANGED, batch)
        # The link keeps the order, so this answer confirms the changes, and the copy includes them.
        handover = self._rpc.call(0, CHANGED, [], None)
        # If the link is down, its return starts another repair.
        handover.addCallbacks(self._handover_ended, lambda failure: failure.trap(Unavailable))
        self.invalidate()

    def _handover_ended(self, result: None) -> None:
        self._needs_handover = False


# --- in a replicated cluster ------------------------------------------------------------------------------------------


class ReplicaServer(ValueServer):
    """Passes the log's values on to the other workers, and tells them when worker 0 has copied a replica."""

    def __init__(self, hub: Hub, table: LastValueTable, rpc: PeerRequests, replicas: ReplicaValues) -> None:
        super().__init__(hub, table, rpc)
        self._replicas = replicas
        replicas.on_committed.append(self._send_committed)
        replicas.on_copied.append(partial(rpc.notify_all, COPIED, None))

    async def _catch_up(self, needs_majority: bool) -> None:
        if needs_majority:
            await self._replicas.confirm()
        else:
            await wait_for_deliveries(self._hub)  # The other workers have been sent those publications already.

    def _send_committed(self, values: Sequence[LastValue]) -> None:
        for batch in _split_into_batches(values):
            self._rpc.notify_all(COMMITTED, batch)


class LoggedClient(ValueClient):
    """Follows the cluster's log. The leaders of the in-memory histories send their values to every process."""

    _table: FollowingTable

    def __init__(self, hub: Hub, table: FollowingTable, rpc: PeerRequests) -> None:
        super().__init__(hub, table, rpc)
        self._linked_ms = 0
        rpc.register(COMMITTED, list[LastValue], table.apply_committed)

    def _covers(self, realm: str, channel: str) -> bool:
        return self._table.history_kind(channel) in ("durable", "")

    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        if self._is_copy_confirmed:
            self._table.adopt(value, requested_ms - QUIET_MS)
        else:
            # This worker may have missed the commit of a value that had arrived from another before the link was up.
            self._table.adopt_unconfirmed(value, self._linked_ms)

    def _link_changed(self, is_up: bool, worker: int) -> None:
        super()._link_changed(is_up, worker)
        if worker == 0 and is_up:
            self._linked_ms = int(self._hub.unix_time() * 1000)


class UnloggedClient(ValueClient):
    """Copies the values of durable histories. Nothing orders those without a history, so it takes them only once."""

    async def load(self) -> None:
        # The table commits each live value or deletion itself, and the copy must not undo that.
        self._table.on_committed.append(self._table.note_commit)
        await super().load()
        self._table.on_committed.remove(self._table.note_commit)

    def _covers(self, realm: str, channel: str) -> bool:
        kind = self._table.history_kind(channel)
        return kind == "durable" or (not kind and not self._part.has_loaded)

    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        cached = self._table.get(value.realm, value.channel)
        if cached is None or cached.at_ms < value.at_ms:
            self._table.load_value(value)
