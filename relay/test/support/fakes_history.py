"""A minimal history store for tests, made of lists in a dict. With ``slow``, operations wait for ``complete``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zope.interface import implementer

from relay.errors import RelayError
from relay.interfaces import IRunHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication
from relay.store.idempotency import resolve_duplicate


class Log:
    """One channel's publications."""

    def __init__(self, epoch: str) -> None:
        self.epoch = epoch
        self.last = 0
        self.kept: list[Publication] = []
        self.retained: Publication | None = None
        self.keys: dict[str, tuple[int, int, int]] = {}


@implementer(IRunHistory)
class FakeHistory:
    """An in-memory ``IHistory`` whose timing and failures the test controls.

    Attributes:
        slow: Appends and reads wait for ``complete``, as they would for a disk.
        early: With ``slow``, appends are written immediately and only their callbacks wait.
        runs: Whether it accepts runs.
        failing: The error with which appends fail, if any.
        batches: The size of each appended batch.
        appended: Every append that was requested.
        pages: Every read that was requested.
    """

    def __init__(self, now_ms: Callable[[], int], slow: bool = False) -> None:
        self.now_ms = now_ms
        self.slow = slow
        self.failing: RelayError | None = None
        self.logs: dict[tuple[str, str], Log] = {}
        self.waiting: list[Callable[[], None]] = []
        self.early = False
        self.runs = True
        self.batches: list[int] = []
        self.appended: list[HistoryAppend] = []
        self.pages: list[HistoryQuery] = []
        self.epochs = 0
        self.lost: dict[tuple[str, str], int] = {}

    def complete(self, count: int | None = None) -> None:
        """Complete the pending operations in order, or only the first ``count``."""
        while self.waiting and count != 0:
            self.waiting.pop(0)()
            if count is not None:
                count -= 1

    def lose(self, realm: str, channel: str) -> None:
        """Delete the channel's log."""
        if self.logs.pop((realm, channel), None) is not None:
            self.lost[realm, channel] = self.lost.get((realm, channel), 0) + 1

    def trim(self, realm: str, channel: str, keep: int) -> None:
        """Delete all but the newest ``keep`` publications."""
        log = self.logs.get((realm, channel))
        if log is not None:
            log.kept = log.kept[len(log.kept) - keep :] if keep else []

    # --- IHistory -------------------------------------------------------------------------------------------------

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Append the batch in order."""
        singles = [run.split() for run in batch]
        self.batches.append(sum(map(len, singles)))
        self.appended.extend(append for run in singles for append in run)

        def write() -> None:
            for run, parts in zip(batch, singles, strict=True):
                for append in parts:
                    self._append(append)
                run.offset = parts[0].offset
                run.epoch = parts[0].epoch
                run.error = parts[0].error

        def work() -> None:
            if not early:
                write()
            done(batch)

        early = self.early
        if early:
            write()
        self._schedule(work)

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Return ``runs``."""
        return self.runs

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read the publications that are stored at the time the read completes."""
        self.pages.append(wanted)
        self._schedule(lambda: done(self._read_page(wanted)))

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the channel's history."""

        def work() -> None:
            self.lose(realm, channel)
            done(None)

        self._schedule(work)

    # --- internals ------------------------------------------------------------------------------------------------

    def _schedule(self, work: Callable[[], None]) -> None:
        if self.slow:
            self.waiting.append(work)
        else:
            work()

    def _append(self, append: HistoryAppend) -> None:
        if self.failing is not None:
            append.error = self.failing
            return

        log_key = (append.realm, append.channel)
        log = self.logs.get(log_key)
        if log is None:
            self.epochs += 1
            log = self.logs[log_key] = Log(f"e{self.epochs}")
        append.epoch = log.epoch

        earlier = log.keys.get(append.key) if append.key else None
        if earlier is not None:
            offset, key_until_ms, digest = earlier
            if key_until_ms > self.now_ms():
                append.offset = resolve_duplicate(append, (offset, digest))
                return

        log.last += 1
        append.offset = log.last
        if append.key:
            log.keys[append.key] = (append.offset, append.key_until_ms, append.digest)
        publication = Publication(append.offset, append.at_ms, append.expires_ms, append.frame)
        log.kept.append(publication)
        if append.retained:
            log.retained = publication
        if append.retention.messages_max:
            self.trim(*log_key, min(len(log.kept), append.retention.messages_max))

    def _read_page(self, query: HistoryQuery) -> HistoryResult:
        log = self.logs.get((query.realm, query.channel))
        if log is None:
            return HistoryResult("", 1, 0, forgotten=self.lost.get((query.realm, query.channel), 0))

        now = self.now_ms()
        unexpired = [
            publication for publication in log.kept if not publication.expires_ms or publication.expires_ms > now
        ]
        first = unexpired[0].offset if unexpired else log.last + 1
        matching = [
            publication
            for publication in unexpired
            if publication.offset > query.after
            and (not query.before or publication.offset < query.before)
            and publication.at_ms >= query.since_ms
        ]
        if query.backwards:
            matching.reverse()

        page: list[Publication] = []
        size = 0
        for publication in matching[: query.limit]:
            size += len(publication.frame)
            if page and query.bytes_max and size > query.bytes_max:
                break
            page.append(publication)

        retained = log.retained
        if retained is not None and retained.expires_ms and retained.expires_ms <= now:
            retained = None
        forgotten = self.lost.get((query.realm, query.channel), 0)
        return HistoryResult(log.epoch, first, log.last, tuple(page), retained, None, forgotten)
