"""Writes channel histories to SQLite, assigning offsets in append order."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Any, Final

from crc32c import crc32c

from relay.config.store import Store
from relay.errors import Full, RelayError
from relay.interfaces.records import HistoryAppend
from relay.store.age_clock import AgeClock
from relay.store.idempotency import is_known
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import INSERT, BulkStatement
from relay.store.sqlite.checksums import MODULUS, checksum
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.retention import ROWS_MAX, PruneTarget, prune
from relay.store.sqlite.row_cache import ChannelRow, RowCache

_WRITE: Final = BulkStatement(
    f"{INSERT} publications (realm, channel, offset, at_ms, expires_ms, frame, checksum) VALUES {{rows}}", 7
)
_RETAIN: Final = BulkStatement("REPLACE INTO retained VALUES {rows}", 7)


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
        self.over: dict[ChannelRow, None] = {}
        """Channels that exceed their retention limits and need trimming."""

    def keys_of(self, batch: Iterable[HistoryAppend]) -> list[tuple[int, int, str]]:
        """Return the idempotency keys in ``batch``, for ``IdempotencyKeys.look_up`` to load."""
        wanted = []
        for each in batch:
            if each.key:
                channel = self._names.channel(each.realm, each.channel, 0)
                if channel is not None:
                    wanted.append((channel.realm.number, channel.number, each.key))
        return wanted

    def append(self, batch: Iterable[HistoryAppend]) -> None:
        """Append publications. Each item without an error is stored when the transaction commits."""
        realms = self._names.realms
        budget = self._names.budget
        room = self._room
        rows = self._rows
        for each in batch:
            realm = realms.get(each.realm)
            channel = realm.channels.get(each.channel) if realm is not None else None
            frame = each.frame
            size = len(frame) + OVERHEAD_BYTES
            if channel is None:
                channel = self._find(each, size)
                if channel is None:
                    continue
            if each.key and self._repeated(channel, each):
                continue
            # Fast path, here and below: most publications fit and are not retained.
            if room.bytes < size or budget.realm_bytes_max or each.retained:
                if not self._fits(channel, each, size):
                    continue
            if not channel.changed:
                self._names.touch_channel(channel)
            offset = each.offset = channel.last = channel.last + 1
            each.epoch = channel.epoch
            channel.kept += 1
            channel.bytes += len(frame)
            channel.used_ms = each.at_ms
            room.bytes -= size
            budget.add(each.realm, size)
            number = channel.number
            realm_number = channel.realm.number
            at_ms, expires_ms = each.at_ms, each.expires_ms
            summed = (crc32c(frame) + number + offset + at_ms + expires_ms) % MODULUS  # ``checksum``, inlined
            rows.append((realm_number, number, offset, at_ms, expires_ms, frame, summed))
            retention = each.retention
            if retention is not channel.retention:
                channel.retention = retention
            if (retention.messages_max and channel.kept > retention.messages_max) or (
                retention.bytes_max and channel.bytes > retention.bytes_max
            ):
                self.over[channel] = None
            if each.key:
                self._keys.add(realm_number, number, each.key, offset, each.key_until_ms, each.digest)
            if each.retained:
                self._retain(channel, each)

    def take_over(
        self, realm: str, name: str, epoch: str, last: int, publications: Iterable[HistoryAppend],
        retained: HistoryAppend | None
    ) -> None:  # fmt: skip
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
            self.over.pop(channel, None)
        return None

    def flush(self) -> None:
        """Write the buffered rows."""
        if self._rows:
            _WRITE.run(self._connection, self._rows)
            self._rows.clear()
        if self._retained:
            _RETAIN.run(self._connection, list(self._retained.values()))
            self._retained.clear()

    def rolled_back(self) -> None:
        """Discard the buffered rows after a rollback."""
        self._rows.clear()
        self._retained.clear()
        self.over.clear()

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
                coming = PruneTarget(append.retention, 1, len(append.frame), now_ms)
                prune(self._connection, self._names, channel, coming, ROWS_MAX)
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
