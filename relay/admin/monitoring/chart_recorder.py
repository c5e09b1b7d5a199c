"""Records this process's figures for the console's charts, and exchanges them with the other processes.

Every process records its own runs (see ``chart_archive``). The primary process of each node also collects those of all
others: every second it asks its own workers, and one other node in turn, for the rows that it lacks.
The other node passes on all that it knows, so a new node learns the past of nodes that it has never met, and the number
of requests grows only in proportion to the number of nodes.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.admin.monitoring.chart_archive import ROW, SKEW_S_MAX, ChartArchive, Chunk, Cursors, Event, Run, Source
from relay.admin.monitoring.timeseries import COUNTER_FIELDS, Sample
from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError
from relay.util.node_ids import NodeId

log = Logger()

READ_ROWS: Final = "charts.read"
REPLY_ROWS_MAX: Final = 2000
"""The most rows in one reply. That is 114 KB, which takes a few milliseconds to add up."""
STALL_S_MAX: Final = 10
"""If the process was busy for up to this long, the missed slots get its average. A longer pause is a gap."""


class RowRequest(msgspec.Struct, array_like=True, frozen=True):
    """Asks for the rows after ``cursors``: with ``own_only``, just those that the receiver has recorded itself."""

    cursors: Cursors
    own_only: bool


class RowReply(msgspec.Struct, array_like=True, frozen=True):
    """The rows that were asked for, and the name of the run that the sender is recording."""

    chunks: list[Chunk]
    current_run: str


class Peers(NamedTuple):
    """The linked processes with which a primary process exchanges rows."""

    own_workers: list[NodeId]
    other_primaries: list[NodeId]


class _Reading(NamedTuple):
    second: int
    totals: Sample


def new_token() -> str:
    """Return a name for a run or an incarnation."""
    return os.urandom(6).hex()


class ChartRecorder:
    """Fills ``archive``.

    Args:
        classify: Finds the own workers and the other primary processes among the linked ones.
    """

    def __init__(
        self,
        source: Source,
        unix_time: Callable[[], float],
        requests: PeerRequests | None,
        classify: Callable[[list[NodeId]], Peers],
    ) -> None:
        self.source = source
        self.archive = ChartArchive(int(unix_time()))
        self._unix_time = unix_time
        self._requests = requests
        self._classify = classify
        self._run = new_token()
        self._previous: _Reading | None = None
        self._events = Event.START
        self._ticks = 0
        self._pending: set[NodeId] = set()
        if requests is not None:
            requests.register(READ_ROWS, RowRequest, self._serve)

    def note(self, event: Event) -> None:
        """Mark an event in the next row."""
        self._events |= event

    def tick(self, totals: Sample) -> None:
        """Record a sample, whose counters are cumulative, and exchange rows. Call this once a second."""
        self._record(_Reading(int(self._unix_time()), totals))
        self._ticks += 1
        if self.source.is_primary:
            self._start_exchange()

    def _record(self, reading: _Reading) -> None:
        previous = self._previous
        elapsed_s = 0 if previous is None else reading.second - previous.second
        if elapsed_s < -SKEW_S_MAX:  # The clock was set back, so the rows are dated in the future.
            self.archive = ChartArchive(reading.second)
        self.archive.advance(reading.second)

        if previous is None or not -SKEW_S_MAX <= elapsed_s <= STALL_S_MAX:
            self._run = new_token()
            self._previous = reading
            return
        if elapsed_s <= 0:  # The slot has its row already. What has happened since is counted in the next one.
            return

        counters = zip(reading.totals[:COUNTER_FIELDS], previous.totals, strict=False)
        sample = [(new - old) / elapsed_s for new, old in counters] + list(reading.totals[COUNTER_FIELDS:])
        rows = ROW.pack(*sample, self._events) + ROW.pack(*sample, 0) * (elapsed_s - 1)
        self.archive.add([Chunk(1, self._run, self.source, previous.second, rows)])
        self.archive.sum_up_minutes(self._run, before_s=reading.second)
        self._previous = reading
        self._events = Event(0)

    def _linked(self) -> list[NodeId]:
        return [] if self._requests is None else sorted(self._requests.peers())

    def _start_exchange(self) -> None:
        workers, primaries = self._classify(self._linked())
        chosen = [primaries[self._ticks % len(primaries)]] if primaries else []
        for peer in {*workers, *chosen} - self._pending:
            exchange = Deferred.fromCoroutine(self._catch_up_with(peer))
            exchange.addErrback(lambda failure: log.failure("fetching the charts' figures failed", failure))

    async def _catch_up_with(self, peer: NodeId) -> None:
        assert self._requests is not None
        self._pending.add(peer)
        try:
            while True:
                request = RowRequest(self.archive.cursors(), own_only=False)
                reply = await self._requests.call(peer, READ_ROWS, request, RowReply)
                self.archive.add(reply.chunks)
                if sum(len(chunk.rows) for chunk in reply.chunks) < REPLY_ROWS_MAX * ROW.size:
                    return
        except RelayError as error:  # The peer is lost. It is asked again in its next turn.
            log.debug("process {peer} did not send the charts' figures: {error}", peer=peer, error=str(error))
        finally:
            self._pending.discard(peer)

    def _serve(self, request: RowRequest) -> RowReply:
        def selects(source: Source) -> bool:
            return source == self.source or not request.own_only

        return RowReply(self.archive.read_after(request.cursors, REPLY_ROWS_MAX, selects), self._run)

    async def refresh(self) -> tuple[set[str], dict[NodeId, RelayError]]:
        """Fetch the newest rows from every linked process.

        Returns:
            The names of the runs that are still being recorded, and the error of each process that did not answer.
        """
        current_runs = {self._run}
        failures: dict[NodeId, RelayError] = {}
        if self._requests is None:
            return current_runs, failures

        peers = self._linked()
        request = RowRequest(self.archive.cursors(), own_only=True)
        replies = await self._requests.call_each(peers, READ_ROWS, request, RowReply)
        for peer, reply in zip(peers, replies, strict=True):
            if isinstance(reply, RelayError):
                failures[peer] = reply
            else:
                self.archive.add(reply.chunks)
                current_runs.add(reply.current_run)
        return current_runs, failures

    def departed_runs(self, step_s: int) -> list[Run]:
        """Return the runs of the processes that can no longer be asked for their own past.

        Only the linked primary process with the lowest number returns them, so that a sum over all counts them once.
        """
        linked = self._linked()
        _, primaries = self._classify(linked)
        if not self.source.is_primary or any(peer < self.source.process for peer in primaries):
            return []

        by_age = sorted(self.archive.seconds.runs.values(), key=lambda run: run.end)
        latest = {run.source.process: run.source for run in by_age if run.source.process in linked}
        present = {*latest.values(), self.source}
        resolution = self.archive.seconds if step_s == 1 else self.archive.minutes
        return [run for run in resolution.runs.values() if run.source not in present]
