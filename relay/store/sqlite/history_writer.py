"""Writes channel histories to SQLite, assigning offsets in append order."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Any, Final

from relay.config.store import Store
from relay.errors import Full, RelayError
from relay.interfaces.records import HistoryAppend
from relay.store.age_clock import AgeClock
from relay.store.idempotency import is_known
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import INSERT, BulkStatement
from relay.store.sqlite.checksums import checksum
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.packing import FRAME_BYTES_MAX, ROW_BYTES_MAX, frames_per_row, pack
from relay.store.sqlite.retention import ROWS_MAX, PruneTarget, prune
from relay.store.sqlite.row_cache import ChannelRow, RowCache

_WRITE: Final = BulkStatement(
    f"{INSERT} publications (realm, channel, offset, at_ms, expires_ms, frame, checksum, more) VALUES {{rows}}", 8
)
_RETAIN: Final = BulkStatement("REPLACE INTO retained VALUES {rows}", 7)


class _Run:
    """Consecutive publications that have not been written yet, and to which further ones may be added.

    ``last`` is the offset of the last publication, and ``size`` is the total size of the frames.
    """

    __slots__ = ("at_ms", "channel", "expires_ms", "frames", "last", "size")

    def __init__(self, channel: ChannelRow, at_ms: int, expires_ms: int, frames: list[bytes], size: int) -> None:
        self.channel = channel
        self.at_ms = at_ms
        self.expires_ms = expires_ms
        self.last = channel.last
        self.frames = frames
        self.size = size


class ChannelWriter:
    """Handles appends and purges in the writer thread. Rows are buffered until ``flush``."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        names: RowCache,
        keys: IdempotencyKeys,
        room: FreeSpace,
        options: Store,
        past: AgeClock,
    ) -> None:
        self._connection = connection
        self._names = names
        self._keys = keys
        self._room = room
        self._options = options
        self._age_clock = past
        self._rows: list[tuple[Any, ...]] = []
        self._retained: dict[int, tuple[Any, ...]] = {}
        self._runs: list[_Run] = []  # ``flush`` packs them, so that a replica's reactor thread does not have to
        self.saved_rows = 0
        """The number of rows saved by packing several publications into one row.

        ``Trimmer.keep_pace`` reads this counter and resets it.
        """
        self.over_limit: dict[ChannelRow, None] = {}
        """Channels that exceed their retention limits and need trimming."""

    def keys_of(self, batch: Iterable[HistoryAppend]) -> list[tuple[int, int, str]]:
        """Return the idempotency keys in ``batch``, for ``IdempotencyKeys.look_up`` to load."""
        keys = []
        for append in batch:
            if append.key:
                channel = self._names.channel(append.realm, append.channel, 0)
                if channel is not None:
                    keys.append((channel.realm.number, channel.number, append.key))
        return keys

    def append(self, batch: Iterable[HistoryAppend]) -> None:
        """Append publications. Each item without an error is stored when the transaction commits."""
        realms = self._names.realms
        budget = self._names.budget
        room = self._room
        rows = self._rows
        for append in batch:
            realm = realms.get(append.realm)
            channel = realm.channels.get(append.channel) if realm is not None else None
            frames = [append.frame, *append.more]
            frame_bytes = sum(map(len, frames))
            size = frame_bytes + OVERHEAD_BYTES * len(frames)
            # Most publications are far from any limit, and skip the detailed checks below.
            tight = room.bytes < size or (budget.realm_bytes_max and budget.refuses(append.realm, size))
            if tight and append.more:
                self._append_singly(append)
                continue
            if channel is None:
                channel = self._find(append, size)
                if channel is None:
                    continue
            if append.key and self._repeated(channel, append):
                continue
            if (tight or append.retained) and not self._fits(channel, append, size):
                continue
            if not channel.changed:
                self._names.touch_channel(channel)
            append.offset, append.epoch = channel.last + 1, channel.epoch
            channel.last += len(frames)
            channel.count += len(frames)
            channel.bytes += frame_bytes
            channel.used_ms = append.at_ms
            room.bytes -= size
            budget.add(append.realm, size)
            if append.more and frame_bytes <= FRAME_BYTES_MAX * len(frames):
                self._runs.append(_Run(channel, append.at_ms, append.expires_ms, frames, frame_bytes))
            else:
                number, at_ms, expires_ms = channel.number, append.at_ms, append.expires_ms
                for offset, frame in enumerate(frames, append.offset):
                    summed = checksum(frame, number + offset + at_ms + expires_ms)
                    rows.append((channel.realm.number, number, offset, at_ms, expires_ms, frame, summed, 0))
            retention = append.retention
            if retention is not channel.retention:
                channel.retention = retention
            if (retention.messages_max and channel.count > retention.messages_max) or (
                retention.bytes_max and channel.bytes > retention.bytes_max
            ):
                self.over_limit[channel] = None
            if append.key:
                owner = channel.realm.number, channel.number
                self._keys.add(*owner, append.key, append.offset, append.key_until_ms, append.digest)
            if append.retained:
                self._retain(channel, append)

    def _pack(self) -> None:
        """Turn the buffered runs (consecutive publications that were appended together) into rows.

        A run joins the channel's previous one if it has the same timestamps, continues its offsets, and fits.
        """
        joined: list[_Run] = []
        latest: dict[ChannelRow, _Run] = {}
        for run in self._runs:
            row = latest.get(run.channel)
            if (
                row is not None
                and row.at_ms == run.at_ms
                and row.expires_ms == run.expires_ms
                and row.last + len(run.frames) == run.last
                and row.size + run.size <= ROW_BYTES_MAX
            ):
                row.frames += run.frames
                row.last = run.last
                row.size += run.size
            else:
                latest[run.channel] = run
                joined.append(run)
        self._runs.clear()
        for row in joined:
            realm, number, at_ms, expires_ms = row.channel.realm.number, row.channel.number, row.at_ms, row.expires_ms
            count = len(row.frames)
            step = frames_per_row(count, row.size)
            for start in range(0, count, step):
                frames = row.frames[start : start + step]
                packed, more = pack(frames), len(frames) - 1
                last = row.last - count + start + 1 + more
                summed = checksum(packed, number + last + at_ms + expires_ms + more)
                self._rows.append((realm, number, last, at_ms, expires_ms, packed, summed, more))
                self.saved_rows += more

    def _append_singly(self, run: HistoryAppend) -> None:
        """Append the publications of ``run`` one at a time, stopping at the first that is rejected.

        This is used when the store may have space for only some of them.
        """
        for index, each in enumerate(run.split()):
            self.append((each,))
            if each.error is not None:
                run.error, run.partly_stored = each.error, index
                return
            if not index:
                run.offset, run.epoch = each.offset, each.epoch

    def import_channel(
        self,
        realm: str,
        name: str,
        epoch: str,
        last: int,
        publications: Iterable[HistoryAppend],
        retained: HistoryAppend | None,
    ) -> None:
        """Import a channel's publications and its last value (retained message).

        The publications must be ordered oldest first, and they keep their offsets. The channel must be new or already
        have this ``epoch``. Offsets that the channel already has are skipped, and new publications continue after
        ``last``.
        """
        channel = self._names.channel(realm, name, self._options.channels_max)
        if channel is None:
            return
        if not channel.last:
            channel.epoch = epoch
        if not channel.changed:
            self._names.touch_channel(channel)
        for each in publications:
            if each.offset > channel.last:
                channel.last = each.offset - 1
                self.append((each,))
        if retained is not None:
            self._retain(channel, retained)
        channel.last = max(channel.last, last)

    def purge(self, realm: str, name: str) -> RelayError | None:
        """Delete a channel and its history."""
        self.flush()
        channel = self._names.channel(realm, name, 0)
        if channel is not None:
            self._names.forget_channel(channel, name)
            self.over_limit.pop(channel, None)
        return None

    def flush(self) -> None:
        """Write the buffered rows."""
        if self._runs:
            self._pack()
        if self._rows:
            _WRITE.run(self._connection, self._rows)
            self._rows.clear()
        if self._retained:
            _RETAIN.run(self._connection, list(self._retained.values()))
            self._retained.clear()

    def rolled_back(self) -> None:
        """Discard the buffered rows after a rollback."""
        self._rows.clear()
        self._runs.clear()
        self._retained.clear()
        self.over_limit.clear()

    def _find(self, append: HistoryAppend, size: int) -> ChannelRow | None:
        """Find or create the publication's channel. If a limit prevents that, set ``append.error`` and return None."""
        names = self._names
        channel = names.channel(append.realm, append.channel, 0)
        if channel is not None:
            return channel
        refused = self._room.refuses(size) or names.budget.refuses(append.realm, size)
        if not refused:
            channel = names.channel(append.realm, append.channel, self._options.channels_max)
            if channel is not None:
                return channel
            refused = f"the store has {names.channels} channels, the maximum (store.channels_max)"
        append.error = Full(refused)
        return None

    def _fits(self, channel: ChannelRow, append: HistoryAppend, size: int) -> bool:
        """Return whether there is space for the publication. If there is not, set ``append.error``.

        To make space, this may first trim the older publications that the new one would displace.
        """
        if append.retained:
            size = 2 * size - channel.retained_bytes  # once in the history, once as the last value
        refused = self._room.refuses(size)
        if not refused:
            refused = self._names.budget.refuses(append.realm, size)
            if refused:
                self.flush()
                now_ms = self._age_clock.end_ms(append.retention.age_ms_max)
                target = PruneTarget(append.retention, 1, len(append.frame), now_ms)
                prune(self._connection, self._names, channel, target, ROWS_MAX)
                refused = self._names.budget.refuses(append.realm, size)
        if refused:
            append.error = Full(refused)
        return not refused

    def _repeated(self, channel: ChannelRow, append: HistoryAppend) -> bool:
        window_ms = append.key_until_ms - append.at_ms
        append.offset = is_known(append, self._keys.find(channel.number, append.key, window_ms))
        append.epoch = channel.epoch
        return append.offset > 0

    def _retain(self, channel: ChannelRow, append: HistoryAppend) -> None:
        size = len(append.frame) + OVERHEAD_BYTES
        self._names.budget.add(channel.realm.name, size - channel.retained_bytes)
        self._room.bytes -= size
        channel.retained_bytes = size
        numbers = channel.number, append.offset, append.at_ms, append.expires_ms
        summed = checksum(append.frame, sum(numbers))
        self._retained[channel.number] = (channel.realm.number, *numbers, append.frame, summed)
