"""Writes channel histories to SQLite, assigning offsets in append order."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any, Final

from relay.config.store import Store
from relay.errors import Full, RelayError
from relay.interfaces.records import HistoryAppend
from relay.store.age_clock import AgeClock
from relay.store.idempotency import resolve_duplicate
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import INSERT, BulkStatement
from relay.store.sqlite.checksums import checksum
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.packing import FRAME_BYTES_MAX, ROW_BYTES_MAX, frames_per_row, pack
from relay.store.sqlite.retention import ROWS_MAX, PruneTarget, is_within_slack, prune
from relay.store.sqlite.row_cache import ChannelRow, RowCache

_INSERT_PUBLICATIONS: Final = BulkStatement(
    f"{INSERT} publications (realm, channel, offset, at_ms, expires_ms, frame, checksum, more) VALUES {{rows}}", 8
)
_REPLACE_LAST_VALUES: Final = BulkStatement("REPLACE INTO retained VALUES {rows}", 7)


class _Run:
    """Consecutive publications that have not been written yet, and to which further ones may be added.

    ``last`` is the offset of the last publication, and ``size`` is the total size of the frames.
    """

    __slots__ = ("at_ms", "channel", "expires_ms", "frames", "last", "size")

    def __init__(self, channel: ChannelRow, at_ms: int, expires_ms: int, frames: list[bytes], size: int) -> None:
        self.channel = channel
        self.at_ms = at_ms
        self.expires_ms = expires_ms
        self.last = channel.last_offset
        self.frames = frames
        self.size = size


class ChannelWriter:
    """Handles appends and purges in the writer thread. Rows are buffered until ``flush``."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        row_cache: RowCache,
        keys: IdempotencyKeys,
        free_space: FreeSpace,
        options: Store,
        age_clock: AgeClock,
    ) -> None:
        self._connection = connection
        self._row_cache = row_cache
        self._keys = keys
        self._free_space = free_space
        self._options = options
        self._age_clock = age_clock
        self._rows: list[tuple[Any, ...]] = []
        self._retained: dict[int, tuple[Any, ...]] = {}
        self._runs: list[_Run] = []  # ``flush`` packs them, so that a replica's reactor thread does not have to
        self.saved_rows = 0
        """The number of rows saved by packing several publications into one row.

        ``Trimmer.trim_before_writes`` reads this counter and resets it.
        """
        self.over_limit: dict[ChannelRow, None] = {}
        """Channels that exceed their retention limits and need trimming."""
        self.beyond_slack: dict[ChannelRow, None] = {}
        """The channels in ``over_limit`` that exceed their limits by too much to wait for the next tick."""

    def keys_of(self, batch: Iterable[HistoryAppend]) -> list[tuple[int, int, str]]:
        """Return the idempotency keys in ``batch``, for ``IdempotencyKeys.prefetch`` to load."""
        keys = []
        for append in batch:
            if append.key:
                channel = self._row_cache.get_channel(append.realm, append.channel)
                if channel is not None:
                    keys.append((channel.realm.number, channel.number, append.key))
        return keys

    def append(self, batch: Sequence[HistoryAppend]) -> None:
        """Append publications. Each item without an error is stored when the transaction commits."""
        realms = self._row_cache.realms
        quota = self._row_cache.quota
        free_space = self._free_space
        rows = self._rows
        for index, append in enumerate(batch):
            if append._follows and append._reject_after(batch[index - 1]):
                continue
            realm = realms.get(append.realm)
            channel = realm.channels.get(append.channel) if realm is not None else None
            frames = [append.frame, *append.more]
            frame_bytes = sum(map(len, frames))
            size = frame_bytes + OVERHEAD_BYTES * len(frames)

            # Most publications are far from any limit, and skip the detailed checks below.
            is_short_of_space = free_space.bytes - size < free_space.margin or (
                quota.realm_bytes_max and quota.refusal_for(append.realm, size)
            )
            if is_short_of_space and append.more:
                self._append_singly(append)
                continue
            if channel is None:
                channel = self._find_or_create_channel(append, size)
                if channel is None:
                    continue
            if append.key and self._detect_duplicate(channel, append):
                continue
            if (is_short_of_space or append.retained) and not self._check_space(channel, append, size):
                continue

            if not channel.is_dirty:
                self._row_cache.mark_channel_dirty(channel)
            append.offset = channel.last_offset + 1
            append.epoch = channel.epoch
            channel.last_offset += len(frames)
            channel.count += len(frames)
            channel.bytes += frame_bytes
            channel.used_ms = append.at_ms
            free_space.bytes -= size
            quota.add(append.realm, size)

            if append.more and frame_bytes <= FRAME_BYTES_MAX * len(frames):
                self._runs.append(_Run(channel, append.at_ms, append.expires_ms, frames, frame_bytes))
            else:
                number = channel.number
                at_ms = append.at_ms
                expires_ms = append.expires_ms
                for offset, frame in enumerate(frames, append.offset):
                    row_checksum = checksum(frame, number + offset + at_ms + expires_ms)
                    rows.append((channel.realm.number, number, offset, at_ms, expires_ms, frame, row_checksum, 0))

            retention = append.retention
            if retention is not channel.retention:
                channel.retention = retention
            has_too_many = retention.messages_max and channel.count > retention.messages_max
            if has_too_many or (retention.bytes_max and channel.bytes > retention.bytes_max):
                self.over_limit[channel] = None
                if not is_within_slack(channel):
                    self.beyond_slack[channel] = None

            if append.key:
                owner = channel.realm.number, channel.number
                self._keys.add(*owner, append.key, append.offset, append.key_until_ms, append.digest)
            if append.retained:
                self._set_last_value(channel, append)

    def _pack_runs(self) -> None:
        """Turn the buffered runs (consecutive publications that were appended together) into rows.

        A run joins the channel's previous one if it has the same timestamps, continues its offsets, and fits.
        """
        joined: list[_Run] = []
        latest: dict[ChannelRow, _Run] = {}
        for run in self._runs:
            previous = latest.get(run.channel)
            if (
                previous is not None
                and previous.at_ms == run.at_ms
                and previous.expires_ms == run.expires_ms
                and previous.last + len(run.frames) == run.last
                and previous.size + run.size <= ROW_BYTES_MAX
            ):
                previous.frames += run.frames
                previous.last = run.last
                previous.size += run.size
            else:
                latest[run.channel] = run
                joined.append(run)
        self._runs.clear()

        for run in joined:
            realm = run.channel.realm.number
            number = run.channel.number
            count = len(run.frames)
            first_offset = run.last - count + 1
            step = frames_per_row(count, run.size)
            for start in range(0, count, step):
                frames = run.frames[start : start + step]
                packed = pack(frames)
                more = len(frames) - 1
                last_offset = first_offset + start + more
                row_checksum = checksum(packed, number + last_offset + run.at_ms + run.expires_ms + more)
                self._rows.append((realm, number, last_offset, run.at_ms, run.expires_ms, packed, row_checksum, more))
                self.saved_rows += more

    def _append_singly(self, run: HistoryAppend) -> None:
        """Append the publications of ``run`` one at a time, stopping at the first that is rejected.

        This is used when the store may have space for only some of them.
        """
        for index, publication in enumerate(run.split()):
            self.append((publication,))
            if publication.error is not None:
                run.error = publication.error
                run.partly_stored = index
                return
            if index == 0:
                run.offset = publication.offset
                run.epoch = publication.epoch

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
        channel = self._row_cache.get_channel(realm, name, self._options.channels_max)
        if channel is None:
            return
        if not channel.last_offset:
            channel.epoch = epoch
        if not channel.is_dirty:
            self._row_cache.mark_channel_dirty(channel)

        for publication in publications:
            if publication.offset > channel.last_offset:
                channel.last_offset = publication.offset - 1
                self.append((publication,))
        if retained is not None:
            self._set_last_value(channel, retained)
        channel.last_offset = max(channel.last_offset, last)

    def purge(self, realm: str, name: str) -> RelayError | None:
        """Delete a channel and its history."""
        self.flush()
        channel = self._row_cache.get_channel(realm, name)
        if channel is not None:
            self._row_cache.delete_channel(channel, name)
            self.over_limit.pop(channel, None)
            self.beyond_slack.pop(channel, None)
        return None

    def flush(self) -> None:
        """Write the buffered rows."""
        if self._runs:
            self._pack_runs()
        if self._rows:
            _INSERT_PUBLICATIONS.run(self._connection, self._rows)
            self._rows.clear()
        if self._retained:
            _REPLACE_LAST_VALUES.run(self._connection, list(self._retained.values()))
            self._retained.clear()

    def rolled_back(self) -> None:
        """Discard the buffered rows after a rollback."""
        self._rows.clear()
        self._runs.clear()
        self._retained.clear()
        self.over_limit.clear()
        self.beyond_slack.clear()

    def _find_or_create_channel(self, append: HistoryAppend, size: int) -> ChannelRow | None:
        """Find or create the publication's channel. If a limit prevents that, set ``append.error`` and return None."""
        row_cache = self._row_cache
        channel = row_cache.get_channel(append.realm, append.channel)
        if channel is not None:
            return channel

        quota = row_cache.quota
        refusal = self._free_space.refusal_for(size, 0, quota.realms.get(append.realm, 0))
        refusal = refusal or quota.refusal_for(append.realm, size)
        if not refusal:
            channel = row_cache.get_channel(append.realm, append.channel, self._options.channels_max)
            if channel is not None:
                return channel
            refusal = f"the store has {row_cache.channel_count} channels, the maximum (store.channels_max)"
        append.error = Full(refusal)
        return None

    def _check_space(self, channel: ChannelRow, append: HistoryAppend, size: int) -> bool:
        """Return whether there is space for the publication. If there is not, set ``append.error``.

        To make space, this may first trim the older publications that the new one would displace.
        """
        if append.retained:
            size = 2 * size - channel.retained_bytes  # once in the history, once as the last value

        if channel.is_at_limit(append.retention, len(append.frame)):
            refusal = self._free_space.refusal_for(size)
        else:
            realm_bytes = self._row_cache.quota.realms.get(append.realm, 0)
            refusal = self._free_space.refusal_for(size, channel.size, realm_bytes)
        if not refusal:
            refusal = self._row_cache.quota.refusal_for(append.realm, size)
            if refusal:
                self.flush()
                now_ms = self._age_clock.safe_now_ms(append.retention.age_ms_max)
                target = PruneTarget(append.retention, incoming=1, incoming_bytes=len(append.frame), now_ms=now_ms)
                prune(self._connection, self._row_cache, channel, target, ROWS_MAX)
                refusal = self._row_cache.quota.refusal_for(append.realm, size)
        if refusal:
            append.error = Full(refusal)
        return not refusal

    def _detect_duplicate(self, channel: ChannelRow, append: HistoryAppend) -> bool:
        window_ms = append.key_until_ms - append.at_ms
        append.offset = resolve_duplicate(append, self._keys.find(channel.number, append.key, window_ms))
        append.epoch = channel.epoch
        return append.offset > 0

    def _set_last_value(self, channel: ChannelRow, append: HistoryAppend) -> None:
        size = len(append.frame) + OVERHEAD_BYTES
        self._row_cache.quota.add(channel.realm.name, size - channel.retained_bytes)
        self._free_space.bytes -= size
        channel.retained_bytes = size
        numbers = channel.number, append.offset, append.at_ms, append.expires_ms
        row_checksum = checksum(append.frame, sum(numbers))
        self._retained[channel.number] = (channel.realm.number, *numbers, append.frame, row_checksum)
