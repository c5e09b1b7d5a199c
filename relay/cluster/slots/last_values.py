"""Replicates last values (retained messages) through the Raft group of each channel, and keeps a node's table complete.

The groups store the values of durable histories and of channels without a history. The table follows their logs, and is
replaced with a replica's values after a start, or when a snapshot has skipped a part of the log.

That copy needs no majority, so a node that is cut off still serves the values that it has stored. But the replica may
be behind, so the copy replaces no live value. If such a value does not appear in the log, the node catches up with the
cluster, and then reads the channel's value again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.cluster.slots.batching import COMMAND_BYTES_MAX, split_by_size
from relay.cluster.slots.interfaces import AppliedEntry
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.cluster.slots.supervision import REBUILDING
from relay.core.last_values.copies import RETRY_S_MIN, TablePart, wait_for_deliveries
from relay.errors import LimitExceeded, RelayError, Unavailable
from relay.interfaces.records import LastValue
from relay.interfaces.slot_commands import SetLastValues, ValueRow
from relay.util.coroutines import defer_outcome, start_coroutine

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.base import ChannelKey
    from relay.core.last_values.data_import import LastValueImport
    from relay.core.last_values.following import FollowingTable, Uncommitted
    from relay.core.last_values.table import LastValueTable

log = Logger()

ROW_BYTES: Final = 64
"""The maximum overhead in bytes of a value in a command, not counting the frame, realm name and channel name."""
CONFIRM_S: Final = 5.0
"""How long a published value may be missing from the log before the log's value is read instead."""
LEADER_SEARCH_S: Final = 2.0
"""After this time, a starting node that knows of no leader has nobody to catch up with."""


class SlotLastValues:
    """The replicated last value store. ``command_bytes_max`` is ``cluster.proposal_bytes_max``."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._bytes_max = command_bytes_max
        self._values_before_start: dict[ChannelKey, LastValue] | None = {}
        """The values that are waiting for the cluster to start. It is None once the cluster has started."""

    def start(self) -> None:
        """Write the values that have waited. Call this once the Raft groups serve requests."""
        early, self._values_before_start = self._values_before_start, None
        if early:
            self.keep(list(early.values()), _log_failure)

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Replicate a batch of values.

        The deletion of a value that has expired is skipped. Every replica expires values by itself, using the time
        recorded in the Raft log.
        """
        if self._values_before_start is not None:
            self._values_before_start.update({(value.realm, value.channel): value for value in batch})
            done(Unavailable("the cluster has not started yet: last values are stored when it has"))
            return

        writes_by_group: dict[int, tuple[SlotGroup, list[tuple[LastValue, int]]]] = {}
        batch_error: RelayError | None = None
        for value in batch:
            try:
                slot = self._slots.group_for(value.realm, value.channel)
                if not value.frame and value.expires_ms:
                    continue
                size = _size(value)
                if size > self._bytes_max:
                    raise LimitExceeded(
                        f"the last value has {len(value.frame)} bytes; the cluster replicates at most "
                        f"{self._bytes_max} at once (cluster.proposal_bytes_max)"
                    )
                slot.check_writable(value.realm, size if value.frame else 0)
            except RelayError as error:
                batch_error = error
                continue
            _, writes = writes_by_group.setdefault(slot.number, (slot, []))
            writes.append((value, size))

        limit = min(COMMAND_BYTES_MAX, self._bytes_max)
        pieces = [(slot, piece) for slot, writes in writes_by_group.values() for piece in split_by_size(writes, limit)]
        remaining = len(pieces)
        if not remaining:
            done(batch_error)
            return

        def stored(entry: AppliedEntry | None, error: RelayError | None) -> None:
            nonlocal remaining, batch_error
            batch_error = batch_error or error
            remaining -= 1
            if not remaining:
                done(batch_error)

        for slot, piece in pieces:
            slot.proposer.send(_build_command(piece), stored)


def _log_failure(error: RelayError | None) -> None:
    if error is not None:
        log.warn("last values are in memory, but not in the cluster's log: {error}", error=error)


def _build_command(piece: list[LastValue]) -> SetLastValues:
    return SetLastValues(
        [ValueRow(value.realm, value.channel, value.frame, value.at_ms, value.expires_ms) for value in piece]
    )


def _size(value: LastValue) -> int:
    return len(value.frame) + 4 * (len(value.realm) + len(value.channel)) + ROW_BYTES


class ReplicaValues:
    """The ``Authority`` for the last values of durable histories. ``LoggedValues`` adds the other channels.

    Attributes:
        on_committed: Called with the values of channels without a history that the log has committed.
        on_copied: Called when the table has been loaded, and after each later copy.
    """

    _covered_kinds: tuple[str, ...] = ("durable",)

    def __init__(self, hub: Hub, table: LastValueTable, slots: SlotManager) -> None:
        self.on_committed: list[Callable[[Sequence[LastValue]], object]] = []
        self.on_copied: list[Callable[[], object]] = []
        self._hub = hub
        self._table = table
        self._slots = slots
        self._parts: dict[SlotGroup, TablePart] = {}
        self._loading: set[SlotGroup] = set()
        self._starting: set[SlotGroup] = set()
        """The groups that the table has not caught up with since the start."""
        self._searching_until_s = 0.0
        table.completeness.add(self)
        table.completeness.delay_readers_while(self._is_catching_up)
        table.completeness.mark_stale_while(lambda: not self._parts or not all(slot.is_current for slot in self._parts))

    def start(self) -> None:
        """Load the table and follow the log. Call this once the groups serve requests."""
        self._searching_until_s = self._hub.clock.seconds() + LEADER_SEARCH_S
        self._loading = set(self._slots)
        self._starting = set(self._slots)
        for slot in self._slots:
            covers = partial(self._covers, slot)
            read = partial(self._read_copy, slot)
            part = TablePart(self._hub, self._table, covers, read, self._adopt, partial(self._copy_ended, slot))
            self._parts[slot] = part
            slot.watch_last_values(self._apply_committed, part.invalidate)
            part.invalidate()
            self._catch_up_after_start(slot)

    @property
    def is_loading(self) -> bool:
        """Whether the replicas are being read for the first time."""
        return bool(self._loading)

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the table has every value that any node has acknowledged so far."""
        if not self._parts:
            raise Unavailable("this node has not loaded its last values yet")
        for slot in self._parts:
            await _catch_up(slot)
        await wait_for_deliveries(self._hub)
        for part in self._parts.values():
            part.check()

    def _catch_up_after_start(self, slot: SlotGroup) -> None:
        def ended(error: RelayError | None) -> None:
            if error is None and self._parts[slot].is_complete:
                self._starting.discard(slot)
            else:
                self._hub.wheel.call_later(RETRY_S_MIN, partial(self._catch_up_after_start, slot))

        slot.catch_up(ended, flush=False)

    def _is_catching_up(self) -> bool:
        if not self._parts or self._loading:
            return True
        behind = [slot for slot in self._starting if not (slot.caught_up and self._parts[slot].is_complete)]
        is_searching = self._hub.clock.seconds() < self._searching_until_s
        return any(is_searching or slot.group.leader for slot in behind)

    def _covers(self, slot: SlotGroup, realm: str, channel: str) -> bool:
        is_in_log = self._table.history_kind(channel) in self._covered_kinds
        return is_in_log and self._slots.is_serving and self._slots.group_for(realm, channel) is slot

    async def _read_copy(self, slot: SlotGroup) -> Sequence[LastValue]:
        try:
            return await _read(slot)
        except RelayError:
            if slot in self._loading:  # A replica that cannot be read must not hold up the others.
                self._copy_ended(slot)
            raise

    def _copy_ended(self, slot: SlotGroup) -> None:
        self._loading.discard(slot)
        if not self._loading:
            for callback in self.on_copied:
                callback()

    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        """Do nothing, because the cluster does not store the values of channels without a history."""

    def _apply_committed(self, values: Sequence[LastValue]) -> None:
        """Ignore values that the log has from a time when the cluster did store them."""


class LoggedValues(ReplicaValues):
    """Also follows the log in the channels without a history. ``importer`` has the values of the node's own store."""

    _covered_kinds = ("durable", "")
    _table: FollowingTable

    def __init__(self, hub: Hub, table: FollowingTable, slots: SlotManager, importer: LastValueImport) -> None:
        super().__init__(hub, table, slots)
        self._importer = importer
        self._has_loaded = False
        self.on_copied.append(self._copied)

    def start(self) -> None:
        super().start()
        self._check_overdue({})

    def _adopt(self, value: LastValue, requested_ms: int) -> None:
        if not self._importer.is_waiting(value.realm, value.channel):
            self._table.adopt_unconfirmed(value)

    def _apply_committed(self, values: Sequence[LastValue]) -> None:
        self._importer.committed(values)
        self._table.apply_committed(values)
        for callback in self.on_committed:
            callback(values)

    def _copied(self) -> None:
        if self._has_loaded:
            self._reread(dict(self._table.uncommitted))  # Their commits may be in the part of the log that was skipped.
        else:
            self._has_loaded = True
            self._importer.start()

    def _check_overdue(self, earlier_marks: dict[ChannelKey, Uncommitted]) -> None:
        self._hub.wheel.call_later(CONFIRM_S, partial(self._check_overdue, dict(self._table.uncommitted)))
        self._reread(earlier_marks)

    def _reread(self, marks: dict[ChannelKey, Uncommitted]) -> None:
        """Read the committed values of the channels in ``marks`` that are still waiting for the log."""
        for slot in self._parts:
            rereading = start_coroutine(self._reread_group(slot, marks))
            rereading.addErrback(lambda failure: log.failure("checking last values has failed", failure))

    async def _reread_group(self, slot: SlotGroup, marks: dict[ChannelKey, Uncommitted]) -> None:
        def find_waiting() -> list[ChannelKey]:
            # A publication or a commit replaces or removes the mark, and may be newer than the value that is read.
            unchanged = [key for key, mark in marks.items() if self._table.uncommitted.get(key) is mark]
            return [key for key in unchanged if self._slots.group_for(*key) is slot]

        try:
            if not find_waiting():
                return
            await _catch_up(slot)
            values = await _read(slot)
            committed = {key: LastValue(*key, b"", 0) for key in find_waiting()}
        except RelayError:
            return  # The next check tries again.

        for value in values:
            if not value.epoch and (value.realm, value.channel) in committed:
                committed[value.realm, value.channel] = value
        self._apply_committed(list(committed.values()))


async def _catch_up(slot: SlotGroup) -> None:
    await defer_outcome(partial(slot.catch_up, flush=False))


async def _read(slot: SlotGroup) -> Sequence[LastValue]:
    values: Sequence[LastValue] = await defer_outcome(slot.store.last_values.read)
    if slot.store.damage:
        raise Unavailable(REBUILDING)
    return values
