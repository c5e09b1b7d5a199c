"""Replicates last values (retained messages) through the Raft group of each channel. Every node caches them all.

``keep`` turns a batch of values into commands for each group. Every node applies those commands to its store, and
reports the values to its cache. At start-up, and after a snapshot has been restored, a node reads all values from its
store and reports them too.

Published events also travel directly between nodes, without waiting for the Raft log. The cache has therefore often
seen a value, or a newer one, by the time that this module reports it. The cache decides which value to keep.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

from twisted.logger import Logger
from zope.interface import implementer

from relay.cluster.slots.batching import COMMAND_BYTES_MAX, split_by_size
from relay.cluster.slots.interfaces import AppliedEntry
from relay.cluster.slots.manager import SlotGroup, SlotManager
from relay.errors import LimitExceeded, RelayError, Unavailable
from relay.interfaces.records import LastValue
from relay.interfaces.slot_commands import SetLastValues, ValueRow
from relay.interfaces.storage import ILastValues

ROW_BYTES: Final = 64
"""The maximum overhead in bytes of a value in a command, not counting the frame, realm name and channel name."""

log = Logger()

OnValues = Callable[[Sequence[LastValue]], None]
OnFound = Callable[[Sequence[LastValue], Callable[[], None]], None]
Key = tuple[str, str]


@implementer(ILastValues)
class SlotLastValues:
    """The replicated last value store. ``command_bytes_max`` is ``cluster.proposal_bytes_max``."""

    def __init__(self, slots: SlotManager, command_bytes_max: int) -> None:
        self._slots = slots
        self._bytes_max = command_bytes_max
        self._values_before_start: dict[Key, LastValue] | None = {}
        """The values that are waiting for the cluster to start. It is None once the cluster has started."""

    def start_reporting(self, learn: OnValues, on_stored: OnFound, on_loaded: Callable[[], object]) -> None:
        """Start reporting the values of all Raft groups. Call this before the groups apply any entries.

        Args:
            learn: Called with values as they are replicated.
            on_stored: Called with two arguments: the values in one group's store, and a function that it must call once
                it has processed them.
            on_loaded: Called when the stored values of all groups have been processed.
        """
        slots = list(self._slots)
        remaining = len(slots)

        def processed() -> None:
            nonlocal remaining
            remaining -= 1
            if not remaining:
                on_loaded()

        for slot in slots:
            read = slot.store.last_values.read
            slot.watch_last_values(learn, partial(read, lambda values: on_stored(values, _noop)))
            read(lambda values: on_stored(values, processed))

        early, self._values_before_start = self._values_before_start, None
        if early:
            self.keep(list(early.values()), _log_failure)

    def reread(self, learn: OnValues, get_keys: Callable[[], Collection[Key]]) -> None:
        """Pass the committed values of some channels to ``learn``, with a deletion for each channel that has none.

        ``get_keys`` returns the channels. It is called first to find out which Raft groups to read, and then once more
        after each group has been read. A newer value may be replicated for a channel during the read. The later call
        can omit that channel, so that ``learn`` does not receive its outdated value.

        If this node cannot catch up with a Raft group, the channels of that group are skipped.
        """

        def values_read(slot: SlotGroup, values: Sequence[LastValue]) -> None:
            keys = [key for key in get_keys() if self._slots.group_for(*key) is slot]
            committed = {key: LastValue(*key, b"", 0) for key in keys}  # an empty frame is a deletion
            for value in values:
                if (value.realm, value.channel) in committed:
                    committed[value.realm, value.channel] = value
            learn(list(committed.values()))

        def caught_up(slot: SlotGroup, error: RelayError | None) -> None:
            if error is None:
                slot.store.last_values.read(partial(values_read, slot))

        for slot in dict.fromkeys(self._slots.group_for(*key) for key in get_keys()):
            slot.catch_up(partial(caught_up, slot))

    def take(self) -> Sequence[LastValue]:
        """Return an empty sequence.

        Stored values are reported to the callbacks that are passed to ``start_reporting``.
        """
        return ()

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Replicate a batch of values.

        If an entry of ``batch`` deletes a value because that value has expired, the entry goes only to the local
        replica. It need not be replicated: every replica expires values by itself, using the time recorded in the Raft
        log.
        """
        if self._values_before_start is not None:
            self._values_before_start.update({(value.realm, value.channel): value for value in batch})
            done(Unavailable("the cluster has not started yet: last values are stored when it has"))
            return

        writes_by_group: dict[int, tuple[SlotGroup, list[tuple[LastValue, int]]]] = {}
        expired_by_group: dict[int, tuple[SlotGroup, list[LastValue]]] = {}
        batch_error: RelayError | None = None
        for value in batch:
            try:
                slot = self._slots.group_for(value.realm, value.channel)
                if not value.frame and value.expires_ms:
                    _, expired = expired_by_group.setdefault(slot.number, (slot, []))
                    expired.append(value)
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

        for slot, values in expired_by_group.values():
            slot.store.last_values.keep(values, _log_failure)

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


def _noop() -> None:
    """Do nothing."""


def _log_failure(error: RelayError | None) -> None:
    if error is not None:
        log.warn("last values are in memory, but not in the cluster's log: {error}", error=error)


def _build_command(piece: list[LastValue]) -> SetLastValues:
    return SetLastValues(
        [ValueRow(value.realm, value.channel, value.frame, value.at_ms, value.expires_ms) for value in piece]
    )


def _size(value: LastValue) -> int:
    return len(value.frame) + 4 * (len(value.realm) + len(value.channel)) + ROW_BYTES
