"""The Raft storage of one group: an index of its durable entries in the write-ahead log.

The terms, positions and sizes of all entries are held in flat arrays (20 bytes per entry). The newest entries are
cached, and older ones are read from their segment. A record is applied by the same method whether it has just become
durable or is being replayed at start-up. Replay therefore reproduces the state exactly.

Records have these effects, where ``base`` is the index up to which entries have been dropped::

    entry       Replaces all entries from its index on (Raft paper, section 5.3). Ignored if index <= base.
    copy        Moves the entry with this index and term to a new position in the log's files.
    compact     Drops the entries up to its index, and remembers the term at that index.
    restore     Drops all entries, and takes the base, term and membership from a snapshot (Raft paper, figure 13).
    snapshot    Notes that a newer snapshot exists. No entries are dropped.
    hard state  Replaces the current term, the vote and the commit index.

Once old segments have been deleted, replay starts in the middle of the log. The first entries that it finds for a group
may then follow a gap, in which case ``GroupLog.has_gap`` is set. The flag is cleared when a later compact record covers
the gap, or when copy records fill it. A gap that remains at the end of replay means that the log is corrupt.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from relay.cluster.raft.errors import Compacted, RaftInvariantError, Unavailable
from relay.cluster.raft.types import ENTRY_OVERHEAD_BYTES, NO_LIMIT, ConfState, Entry, HardState, Snapshot
from relay.store.wal.format import SEQUENCE_SHIFT, Record

_encode_conf_state = msgspec.msgpack.Encoder().encode
_decode_conf_state = msgspec.msgpack.Decoder(ConfState).decode

ReadRecord = Callable[[int, int], Record]  # (place, payload bytes) -> the record there
SnapshotSource = Callable[[Snapshot], Snapshot]  # fills in the data; may raise SnapshotUnavailable


def encode_conf_state(state: ConfState) -> bytes:
    """Encode the payload of a snapshot or restore record."""
    return _encode_conf_state(state)


def decode_conf_state(payload: bytes) -> ConfState:
    """Decode the configuration in a snapshot or restore record. Raises ValueError."""
    try:
        return _decode_conf_state(payload)
    except msgspec.DecodeError as error:
        raise ValueError(f"no configuration state: {error}") from None


def without_data(snapshot: Snapshot) -> Snapshot:
    """Return ``snapshot`` without its data. The log stores only a snapshot's index, term and configuration."""
    return Snapshot(b"", snapshot.index, snapshot.term, snapshot.conf_state)


class EntryCache:
    """The memory budget for cached entries, shared by all groups.

    It also tracks which group's entries to evict first.
    """

    __slots__ = ("bytes", "bytes_max", "group_bytes_max", "holders")

    def __init__(self, bytes_max: int, group_bytes_max: int) -> None:
        self.bytes = 0
        self.bytes_max = bytes_max
        self.group_bytes_max = group_bytes_max
        self.holders: dict[CachedEntries, None] = {}  # in the order of their last append

    def evict_stale(self) -> None:
        """Evict the entries that were already cached when this method was last called.

        Such old entries are needed only by nodes that lag behind, and can be read from disk in that case.
        """
        for holder in list(self.holders):
            holder.trim(holder.recent_count)
            holder.recent_count = 0


class CachedEntries:
    """A contiguous cache of one group's newest entries. Callers must not modify ``entries``."""

    __slots__ = ("_bytes", "_shared", "entries", "recent_count")

    def __init__(self, shared: EntryCache) -> None:
        self.entries: deque[Entry] = deque()
        self.recent_count = 0  # entries added since the last EntryCache.age
        self._bytes = 0
        self._shared = shared

    def extend(self, entries: Sequence[Entry], size: int) -> None:
        """Add entries whose total size is ``size`` bytes.

        If this group then exceeds its own limit, evict its oldest entries. If all groups together exceed the shared
        limit, evict the entries of the groups that were least recently active.
        """
        shared = self._shared
        self.entries.extend(entries)
        self.recent_count += len(entries)
        self._bytes += size
        shared.bytes += size
        while self._bytes > shared.group_bytes_max:
            self._release_bytes(self.entries.popleft())

        holders = shared.holders
        holders.pop(self, None)
        holders[self] = None
        while shared.bytes > shared.bytes_max:
            least_recent = next(iter(holders))
            if least_recent is self:
                self._release_bytes(self.entries.popleft())
            else:
                least_recent.trim(0)

    def drop_newest(self, count: int) -> None:
        """Evict the newest ``count`` entries, or all of them if there are fewer."""
        for _ in range(min(count, len(self.entries))):
            self._release_bytes(self.entries.pop())
        self.trim(len(self.entries))

    def trim(self, count: int) -> None:
        """Evict all but the newest ``count`` entries."""
        while len(self.entries) > count:
            self._release_bytes(self.entries.popleft())
        if not self.entries:
            self._shared.holders.pop(self, None)

    def _release_bytes(self, entry: Entry) -> None:
        size = ENTRY_OVERHEAD_BYTES + len(entry.data)
        self._bytes -= size
        self._shared.bytes -= size


class GroupLog:
    """The durable state of one Raft group.

    The Raft algorithm reads it and the write-ahead log updates it. Both do so in the same thread.
    """

    __slots__ = (
        "_base",
        "_base_term",
        "_cached",
        "_compacted",
        "_compacted_term",
        "_positions",
        "_read",
        "_sizes",
        "_terms",
        "group",
        "hard_state",
        "has_gap",
        "known_snapshot",
        "pending_writes",
        "pinned_segment",
        "snapshot_source",
        "submitted_index",
        "was_truncated",
    )

    def __init__(self, group: int, cache: EntryCache, read: ReadRecord) -> None:
        self.group = group
        self.hard_state = HardState()
        self.snapshot_source: SnapshotSource | None = None
        self.has_gap = False
        self.was_truncated = False  # set where entries are dropped from the end, cleared by GroupTable
        # Maintained by GroupTable: writes in flight, the last index after them, and the oldest segment needed.
        self.pending_writes = 0
        self.submitted_index = 0
        self.pinned_segment: int | None = None
        self._read = read
        self.known_snapshot = Snapshot()  # index, term and configuration of the newest snapshot
        self._base = 0
        self._base_term = 0
        # From the last compact or restore record. This equals the base unless a hole follows it.
        self._compacted = 0
        self._compacted_term = 0
        # One element for each entry from base + 1 on.
        self._terms = array("Q")
        self._positions = array("Q")
        self._sizes = array("I")
        self._cached = CachedEntries(cache)

    # --- the storage interface of the Raft core -------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state (term, vote and commit index), and the membership in the newest snapshot."""
        return self.hard_state, self.known_snapshot.conf_state

    def first_index(self) -> int:
        """Return the index of the oldest available entry, or of the next entry if the log is empty."""
        return self._base + 1

    def last_index(self) -> int:
        """Return the index of the newest entry, or of the last dropped entry if the log is empty."""
        return self._base + len(self._terms)

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``. Raises Compacted or Unavailable.

        The term of the last compacted entry, at ``first_index() - 1``, is also available.
        """
        array_index = index - self._base - 1
        if array_index < 0:
            if array_index == -1:
                return self._base_term
            raise Compacted
        if array_index >= len(self._terms):
            raise Unavailable
        return self._terms[array_index]

    def entries(self, low: int, high: int, size_max: int = NO_LIMIT) -> tuple[Entry, ...]:
        """Return the entries from ``low`` to ``high - 1``.

        The result is limited to ``size_max`` bytes, but always includes the first entry. Uncached entries are read from
        disk.

        Raises Compacted, Unavailable or RaftInvariantError in the same cases as the Raft core's in-memory storage.
        Raises LogDamaged if the data on disk is corrupt.
        """
        base = self._base
        last = base + len(self._terms)
        if low <= base:
            raise Compacted
        if high > last + 1:
            raise RaftInvariantError(f"entries' hi({high}) is out of bound lastindex({last})")
        if not self._terms:
            raise Unavailable

        if size_max < NO_LIMIT:
            high = low + _count_fitting(self._sizes, low - base - 1, high - base - 1, size_max)
        cached = self._cached.entries
        cached_from = last + 1 - len(cached)
        entries = [self._read_entry(index) for index in range(low, min(high, cached_from))]
        entries.extend([cached[index - cached_from] for index in range(max(low, cached_from), high)])
        return tuple(entries)

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot. May raise SnapshotUnavailable.

        The result includes the snapshot's data only if the ``snapshot_source`` attribute has been set.
        """
        if self.snapshot_source is None:
            return self.known_snapshot
        return self.snapshot_source(self.known_snapshot)

    # --- what records do ------------------------------------------------------------------------------------------

    def append(self, entry: Entry, position: int) -> None:
        """Apply an entry record."""
        index = entry.index
        array_index = index - self._base - 1
        if array_index != len(self._terms):
            if array_index < 0 and not self.has_gap:
                return
            if array_index < 0:
                self._start_after(index - 1)
                if index - 1 == self._compacted:
                    self._base_term = self._compacted_term
                    self.has_gap = False
            elif array_index > len(self._terms):
                self.has_gap = True
                self._start_after(index - 1)
            else:
                self._truncate(array_index)

        self._terms.append(entry.term)
        self._positions.append(position)
        self._sizes.append(len(entry.data))
        self._cached.extend((entry,), ENTRY_OVERHEAD_BYTES + len(entry.data))

    def extend(self, entries: Sequence[Entry], positions: array[int]) -> None:
        """Apply consecutive entry records. This is like :meth:`append` for each, but faster at the end of the log."""
        if entries[0].index != self._base + 1 + len(self._terms):
            for entry, position in zip(entries, positions, strict=True):
                self.append(entry, position)
            return
        sizes = [len(entry.data) for entry in entries]
        self._terms.extend([entry.term for entry in entries])
        self._positions.extend(positions)
        self._sizes.extend(sizes)
        self._cached.extend(entries, sum(sizes) + ENTRY_OVERHEAD_BYTES * len(sizes))

    def copy(self, entry: Entry, position: int) -> None:
        """Apply a copy record. Raises ValueError if the log has a different entry at that index."""
        array_index = entry.index - self._base - 1
        if array_index >= len(self._terms) or (array_index < 0 and self.has_gap):
            self.append(entry, position)
        elif array_index >= 0:
            if self._terms[array_index] != entry.term:
                raise ValueError(f"a copy of entry {entry.index} has term {entry.term}, not {self._terms[array_index]}")
            self._positions[array_index] = position

    def compact(self, index: int, term: int) -> None:
        """Apply a compact record, dropping the entries up to ``index``."""
        self._compacted = index
        self._compacted_term = term
        if index < self._base:
            return

        count = index - self._base
        if count >= len(self._terms):
            self._start_after(index)
        else:
            del self._terms[:count]
            del self._positions[:count]
            del self._sizes[:count]
            self._base = index
            self._cached.trim(len(self._terms))
        self._base_term = term
        self.has_gap = False

    def restore(self, snapshot: Snapshot) -> None:
        """Apply a restore record, replacing the whole log with ``snapshot``."""
        self._start_after(snapshot.index)
        self._base_term = self._compacted_term = snapshot.term
        self._compacted = snapshot.index
        self.has_gap = False
        self.known_snapshot = without_data(snapshot)

    def note_snapshot(self, snapshot: Snapshot) -> None:
        """Apply a snapshot record."""
        self.known_snapshot = without_data(snapshot)

    # --- used by the write-ahead log ------------------------------------------------------------------------------

    def oldest_segment(self) -> int | None:
        """Return the oldest segment that holds one of this group's entries, or None if it has none."""
        # Positions ascend unless a crash interrupted a copy, so check them all; min() on an array is fast.
        return min(self._positions) >> SEQUENCE_SHIFT if self._positions else None

    def last_index_before(self, sequence: int) -> int:
        """Return the index of the last entry in the segments before ``sequence``. There must be such an entry."""
        # A copy that a crash interrupted has moved only the first entries, so positions ascend from the lowest one on.
        lowest = self._positions.index(min(self._positions))
        return self._base + bisect_left(self._positions, sequence << SEQUENCE_SHIFT, lowest)

    def positions(self) -> array[int]:
        """Return the positions of the entries, oldest first."""
        return self._positions[:]

    def live_bytes(self) -> int:
        """Return the approximate number of bytes needed to copy all entries."""
        return sum(self._sizes) + ENTRY_OVERHEAD_BYTES * len(self._sizes)

    def clear(self) -> None:
        """Clear all state after the group has been removed."""
        self._start_after(0)
        self._compacted = self._compacted_term = 0
        self.has_gap = False
        self.hard_state = HardState()
        self.known_snapshot = Snapshot()

    # --- inside ---------------------------------------------------------------------------------------------------

    def _read_entry(self, index: int) -> Entry:
        array_index = index - self._base - 1
        record = self._read(self._positions[array_index], self._sizes[array_index])
        entry_type = (record.kind - 1) & 3  # the same for an ENTRY record and its COPY
        return Entry(entry_type, record.term, record.index, record.payload)

    def _truncate(self, array_index: int) -> None:
        """Drop the entries from ``array_index`` on, which is not a Raft log index."""
        removed = len(self._terms) - array_index
        self.was_truncated = True
        del self._terms[array_index:]
        del self._positions[array_index:]
        del self._sizes[array_index:]
        self._cached.drop_newest(removed)

    def _start_after(self, index: int) -> None:
        """Drop all entries, so that the next index is ``index + 1``."""
        self._truncate(0)
        self._base = index
        self._base_term = 0


def _count_fitting(sizes: array[int], low: int, high: int, size_max: int) -> int:
    """Count the entries in ``[low, high)`` that fit in ``size_max`` bytes. The first one always counts."""
    total = 0
    for array_index in range(low, high):
        total += ENTRY_OVERHEAD_BYTES + sizes[array_index]
        if total > size_max and array_index > low:
            return array_index - low
    return high - low
