"""Holds the past figures of every process in a deployment, including those that have stopped.

Time is divided into *slots*, which are seconds or minutes of Unix time. A *run* is an unbroken sequence of rows, one
per slot, that one process has recorded. A restart or a long pause begins a new run. Runs only grow at their ends, so
two archives are merged by asking for the rows after each run's end, and no row is ever counted twice.

If there are too many rows or runs, the archive drops its oldest slots for all processes alike. The charts then become
shorter, but not wrong.

Each process takes about 120 KB, and the day's chart gets shorter beyond about 100 processes.
"""

from __future__ import annotations

import enum
import operator
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from relay.admin.monitoring.timeseries import MINUTE, MINUTES, SECONDS, Sample

ROWS_MAX: Final = 150_000
"""The limit for each resolution. That is 9 MB, or a whole day of a hundred processes."""
RUNS_MAX: Final = 1000
SPARE_SLOTS: Final = 10
"""Slots that are kept beyond a chart's width, because a chart ends a little before the present."""
SKEW_S_MAX: Final = 60
"""Rows that are dated further in the future are not accepted until their time has come."""
SILENCE_S: Final = 60
"""How long to wait for a process to sum up a minute, before doing it from the seconds that have arrived."""

ROW: Final = struct.Struct(f"<{len(Sample._fields)}fB")
"""A sample, followed by the ``Event`` flags."""
LAG: Final = Sample._fields.index("lag_ms")

Totals = dict[int, Sequence[float]]
"""The combined sample of several processes, by slot."""


class Event(enum.IntFlag):
    """What happened to a node during a slot."""

    START = 1
    RELOAD = 2
    FAILOVER = 4


class Source(msgspec.Struct, array_like=True, frozen=True):
    """The process that records a run.

    Attributes:
        incarnation: A token that differs each time that a process starts.
        process: Its number on the links between processes, or 0 if there are none.
        node: The number under which the admin API shows it, or "" on a standalone node.
        name: The name of its node, or "" if the API shows each worker as a node.
        is_primary: Whether it is the first or only process of its node.
    """

    incarnation: str
    process: int
    node: str
    name: str
    is_primary: bool


class Chunk(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive rows of a run, starting at the slot ``first``."""

    step_s: int
    run: str
    source: Source
    first: int
    rows: bytes


class Cursor(msgspec.Struct, array_like=True, frozen=True):
    """Describes the rows that one resolution lacks: those from ``first`` to ``last`` that follow the runs' ``ends``."""

    first: int = 0
    last: int = 2**62
    ends: dict[str, int] = {}


Cursors = dict[int, Cursor]
"""The cursor of each resolution, by its step in seconds."""


def combine(one: Sequence[float], other: Sequence[float]) -> list[float]:
    """Add up the samples of two processes. Their lag is the greater one."""
    combined = list(map(operator.add, one, other, strict=False))
    combined[LAG] = max(one[LAG], other[LAG])
    return combined


def _add_rows(totals: Totals, first: int, rows: bytes | bytearray) -> None:
    for slot, row in enumerate(ROW.iter_unpack(rows), first):
        sample = row[:-1]
        totals[slot] = combine(totals[slot], sample) if slot in totals else sample


def add_up(runs: Iterable[Run]) -> Totals:
    """Return the combined samples of some runs."""
    totals: Totals = {}
    for run in runs:
        _add_rows(totals, run.first, run.rows)
    return totals


def to_columns(totals: Totals, slots: range) -> dict[str, tuple[float, ...]]:
    """Return a series for each field of ``Sample``, with 0 for the slots that have no sample."""
    nothing = (0.0,) * len(Sample._fields)
    samples = [totals.get(slot, nothing) for slot in slots]
    return {
        name: tuple([round(sample[position], 2) for sample in samples]) for position, name in enumerate(Sample._fields)
    }


class Run:
    """The rows that one process has recorded without a break, starting at the slot ``first``."""

    def __init__(self, source: Source, first: int) -> None:
        self.source = source
        self.first = first
        self.rows = bytearray()

    @property
    def end(self) -> int:
        """The slot after the last row."""
        return self.first + len(self.rows) // ROW.size

    def read(self, first: int, end: int) -> bytes:
        """Return the rows that the run has from the slot ``first`` up to, but excluding, ``end``."""
        start = max(0, first - self.first)
        stop = max(0, end - self.first)
        return bytes(self.rows[start * ROW.size : stop * ROW.size])

    def events(self) -> Iterator[tuple[int, Event]]:
        """Yield each event with its slot."""
        flags = self.rows[ROW.size - 1 :: ROW.size]
        for slot, value in enumerate(flags, self.first):
            if value:
                yield from ((slot, event) for event in Event(value))


class Resolution:
    """The runs of all processes at one step width.

    Attributes:
        width: The number of slots in a chart.
        totals: The combined samples of all runs. They are kept up to date, so that a request need not add them up.
    """

    def __init__(self, step_s: int, width: int) -> None:
        self.step_s = step_s
        self.width = width
        self.runs: dict[str, Run] = {}
        self.totals: Totals = {}
        self._first = 0
        self._last = 0

    def advance(self, now_s: int) -> None:
        """Drop the slots that are too old, or that exceed the limits."""
        now = now_s // self.step_s
        self._last = (now_s + SKEW_S_MAX) // self.step_s
        self._drop_before(now - self.width - SPARE_SLOTS)
        while self._first < now and self._is_too_large():
            self._drop_before(min(now, self._first + self.width // 20))

    def _is_too_large(self) -> bool:
        return len(self.runs) > RUNS_MAX or sum(run.end - run.first for run in self.runs.values()) > ROWS_MAX

    def _drop_before(self, first: int) -> None:
        # The first slot never moves back. Otherwise a dropped run could be fetched and dropped again forever.
        if first <= self._first:
            return
        self._first = first
        self.totals = {slot: sample for slot, sample in self.totals.items() if slot >= first}
        self.runs = {name: run for name, run in self.runs.items() if run.end > first}
        for run in self.runs.values():
            if run.first < first:
                del run.rows[: (first - run.first) * ROW.size]
                run.first = first

    def add(self, chunk: Chunk) -> None:
        """Add those rows of a chunk that are new and within the time that is kept."""
        run = self.runs.get(chunk.run)
        first = max(chunk.first, self._first, 0 if run is None else run.end)
        end = min(chunk.first + len(chunk.rows) // ROW.size, self._last + 1)
        if first >= end:
            return

        if run is None or run.end < first:  # In the second case, the sender has dropped the rows in between.
            run = self.runs[chunk.run] = Run(chunk.source, first)
        rows = chunk.rows[(first - chunk.first) * ROW.size : (end - chunk.first) * ROW.size]
        run.rows += rows
        _add_rows(self.totals, first, rows)

    def cursor(self) -> Cursor:
        """Describe the rows that this resolution lacks."""
        return Cursor(self._first, self._last, {name: run.end for name, run in self.runs.items()})


class ChartArchive:
    """Keeps ten minutes by the second and a day by the minute. Call ``advance`` once a second."""

    def __init__(self, now_s: int) -> None:
        self.minutes = Resolution(MINUTE, MINUTES)
        self.seconds = Resolution(1, SECONDS)
        # Minutes are sent first. Otherwise the receiver might sum up a minute from a part of its seconds.
        self._resolutions = {MINUTE: self.minutes, 1: self.seconds}
        self.advance(now_s)

    def advance(self, now_s: int) -> None:
        """Drop old rows, and sum up the last minute of each process that has fallen silent."""
        for resolution in self._resolutions.values():
            resolution.advance(now_s)
        for run in self.seconds.runs:
            self.sum_up_minutes(run, before_s=now_s - SILENCE_S)

    def sum_up_minutes(self, name: str, before_s: int) -> None:
        """Add a row for each of a run's minutes that ended before ``before_s``.

        It holds the means over the whole minute, so that a process and its successor add up to one process.
        """
        run = self.seconds.runs.get(name)
        if run is None:
            return
        summed = self.minutes.runs.get(name)
        first = max(run.first // MINUTE, 0 if summed is None else summed.end)
        end = min(before_s // MINUTE, (run.end - 1) // MINUTE + 1)
        for minute in range(first, end):
            rows = run.read(minute * MINUTE, (minute + 1) * MINUTE)
            *columns, flags = zip(*ROW.iter_unpack(rows), strict=True)
            sample = [sum(column) / MINUTE for column in columns]
            sample[LAG] = max(columns[LAG])
            events = sum(event for event in Event if any(event & value for value in flags if value))
            self.minutes.add(Chunk(MINUTE, name, run.source, minute, ROW.pack(*sample, events)))

    def add(self, chunks: Iterable[Chunk]) -> None:
        """Add the rows that are new."""
        for chunk in chunks:
            if chunk.step_s in self._resolutions:  # A damaged file may name any step.
                self._resolutions[chunk.step_s].add(chunk)

    def cursors(self) -> Cursors:
        """Describe the rows that this archive lacks."""
        return {step_s: resolution.cursor() for step_s, resolution in self._resolutions.items()}

    def read_after(
        self, cursors: Cursors, rows_max: int = 2 * ROWS_MAX, selects: Callable[[Source], bool] = lambda source: True
    ) -> list[Chunk]:
        """Return up to ``rows_max`` of the rows that another archive lacks, from the processes that are selected."""
        chunks = []
        for step_s, resolution in self._resolutions.items():
            cursor = cursors.get(step_s, Cursor())
            for name, run in resolution.runs.items():
                first = max(run.first, cursor.first, cursor.ends.get(name, 0))
                end = min(run.end, cursor.last + 1, first + rows_max)
                if first < end and selects(run.source):
                    chunks.append(Chunk(step_s, name, run.source, first, run.read(first, end)))
                    rows_max -= end - first
        return chunks
