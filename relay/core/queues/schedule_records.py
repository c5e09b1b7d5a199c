"""Records since when each schedule has existed, so that a node catches up only on runs that it really missed.

Every node keeps the times in a file of its data directory. The nodes of a cluster, or on the Redis store, also keep
them in a shared table, which a node with an empty data directory learns them from. The earliest known time counts.

Stored by relay 0.6: data without such times. A node that finds it assumes that
its schedules are as old as that data.

A schedule without a record counts as new. It still makes up for a very recent run if ``schedules.json`` is
missing from a used data directory or is unreadable, or if the directory is empty and the Redis store existed at the
cron time but has no record of any schedule.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from relay.config.schedules import Schedule
from relay.core.internode.interfaces import ISynchronizedTables
from relay.util.atomic_write import atomic_write

FILE_NAME: Final = "schedules.json"
TABLE: Final = "schedules"

log = Logger()


class ScheduleRecord(msgspec.Struct, frozen=True):
    """The schedule ``name`` has had the definition with this ``digest`` since the Unix time ``since_s``.

    Attributes:
        runs_stored_since_s: The time since which its last run has been stored with each job. Stored by relay 1.1: None.
    """

    name: str
    digest: str
    since_s: float
    runs_stored_since_s: float | None = None

    def merged(self, other: ScheduleRecord) -> ScheduleRecord:
        """Return a record with the earlier of both records' times."""
        stored = [each.runs_stored_since_s for each in (self, other) if each.runs_stored_since_s is not None]
        return ScheduleRecord(self.name, self.digest, min(self.since_s, other.since_s), min(stored, default=None))


class ScheduleRecords:
    """One node's records.

    Attributes:
        store_created_s: Returns the Unix time at which a store that outlasts the nodes' directories was created, or
            None if there is no such store.
    """

    def __init__(self) -> None:
        self.store_created_s: Callable[[], float | None] = lambda: None
        self._file: Path | None = None
        self._saved: dict[str, ScheduleRecord] | None = None
        self._own: dict[str, ScheduleRecord] = {}
        self._shared: dict[str, ScheduleRecord] = {}
        self._removed: dict[str, ScheduleRecord] = {}
        self._has_unrecorded_past = False
        self._is_first_start = False

    def load(self, directory: Path, is_new: bool) -> None:
        """Read the file. ``is_new`` says whether this is the first start with this data directory."""
        self._file = directory / FILE_NAME
        self._is_first_start = is_new
        try:
            records = msgspec.json.decode(self._file.read_bytes(), type=list[ScheduleRecord])
        except FileNotFoundError:
            self._has_unrecorded_past = not is_new
            if is_new:
                self._save()  # This start may fail before it gets to the schedules.
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log.warn("{file} is unreadable, so all schedules catch up: {error}", file=self._file, error=str(error))
            self._has_unrecorded_past = True
        else:
            self._own = {record.name: record for record in records}
            self._saved = dict(self._own)

    def since_s(self, name: str) -> float:
        """Return the Unix time since which a configured schedule has existed."""
        return self._own[name].since_s

    def runs_stored_since_s(self, name: str) -> float:
        """Return the Unix time after which the store knows whether a configured schedule has run."""
        since_s = self._own[name].runs_stored_since_s
        assert since_s is not None
        return since_s

    def update(self, schedules: Sequence[Schedule], now_s: float) -> None:
        """Record that the node has exactly these schedules from now on."""
        previous = self._own
        self._own = {}
        for schedule in schedules:
            digest = _digest_of(schedule)
            record = previous.pop(schedule.name, None)
            if record is None or record.digest != digest:
                record = ScheduleRecord(schedule.name, digest, 0.0 if self._has_unrecorded_past else now_s)
            # This supplies a missing time, and corrects those of a clock that was ahead.
            self._own[schedule.name] = record.merged(ScheduleRecord(schedule.name, digest, now_s, now_s))
            self._removed.pop(schedule.name, None)

        self._removed |= previous
        self._has_unrecorded_past = False
        self._save()

    @property
    def has_rows_to_share(self) -> bool:
        """Whether ``share`` may have something to do."""
        return bool(self._own or self._removed)

    def share(self, tables: ISynchronizedTables, started: Sequence[Schedule]) -> None:
        """Merge the records with the shared table, which must be up to date. Raises ``Full``.

        Args:
            started: The schedules with which the node has started.
        """
        created_s = self.store_created_s()
        if self._is_first_start and not self._shared and created_s is not None:
            # Stored by relay 0.6: a shared store without records, whose nodes may have left no directory behind.
            for schedule in started:
                self._backdate(ScheduleRecord(schedule.name, _digest_of(schedule), created_s))
        self._is_first_start = False
        for row in self._shared.values():
            self._backdate(row)
        self._save()

        for record in self._own.values():
            if self._shared.get(record.name) != record:
                tables.want(TABLE, record.name, msgspec.json.encode(record))
        for record in self._removed.values():
            if record.name in self._shared and self._shared[record.name].digest == record.digest:
                tables.want(TABLE, record.name, None)
        self.forget_removed()

    def forget_removed(self) -> None:
        """Drop the records of removed schedules, which are kept only until the shared table has been updated."""
        self._removed.clear()

    def row_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Follow a change of the shared table."""
        if value is not None:
            row = msgspec.json.decode(value, type=ScheduleRecord)
            self._shared[row.name] = row
        elif before is not None:
            self._shared.pop(msgspec.json.decode(before, type=ScheduleRecord).name, None)

    def _backdate(self, other: ScheduleRecord) -> None:
        own = self._own.get(other.name)
        if own is not None and own.digest == other.digest:
            self._own[other.name] = own.merged(other)

    def _save(self) -> None:
        # Stored by relay 0.6: a directory without the file. To tell the two apart, even an empty list is written.
        if self._file is None or self._saved == self._own:
            return
        try:
            atomic_write(self._file, msgspec.json.encode(list(self._own.values())))
        except OSError as error:
            log.error("new schedules may not catch up after the next restart: {error}", error=str(error))
        else:
            self._saved = dict(self._own)


def _digest_of(schedule: Schedule) -> str:
    """Identify what a schedule enqueues, and when. A change of ``missed_s`` does not make it a new schedule."""
    definition = (schedule.cron, schedule.timezone, schedule.realm, schedule.queue, schedule.value)
    return hashlib.blake2b(msgspec.json.encode(definition), digest_size=16).hexdigest()
