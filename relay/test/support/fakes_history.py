"""A minimal history store for tests, made of lists in a dict. With ``slow``, operations wait for ``complete``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zope.interface import implementer

from relay.errors import RelayError
from relay.interfaces import IRunHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication
from relay.store.idempotency import is_known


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
            count = None if count is None else count - 1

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
        self.appended.extend(each for run in singles for each in run)

        def write() -> None:
            for run, parts in zip(batch, singles, strict=True):
                for each in parts:
                    self._append(each)
                run.offset, run.epoch, run.error = parts[0].offset, parts[0].epoch, parts[0].error

        def work() -> None:
            if not early:
                write()
            done(batch)

        early = self.early
        if early:
            write()
        self._begin(work)

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        """Return ``runs``."""
        return self.runs

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read the publications that are stored at the time the read completes."""
        self.pages.append(wanted)
        self._begin(lambda: done(self._page(wanted)))

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the channel's history."""

        def work() -> None:
            self.lose(realm, channel)
            done(None)

        self._begin(work)

    # --- internals ------------------------------------------------------------------------------------------------

    def _begin(self, work: Callable[[], None]) -> None:
        if self.slow:
            self.waiting.append(work)
        else:
            work()

    def _append(self, each: HistoryAppend) -> None:
        if self.failing is not None:
            each.error = self.failing
            return
        place = (each.realm, each.channel)
        log = self.logs.get(place)
        if log is None:
            self.epochs += 1
            log = self.logs[place] = Log(f"e{self.epochs}")
        each.epoch = log.epoch
        known = log.keys.get(each.key) if each.key else None
        if known is not None and known[1] > self.now_ms():
            each.offset = is_known(each, (known[0], known[2]))
            return
        log.last += 1
        each.offset = log.last
        if each.key:
            log.keys[each.key] = (each.offset, each.key_until_ms, each.digest)
        found = Publication(each.offset, each.at_ms, each.expires_ms, each.frame)
        log.kept.append(found)
        if each.retained:
            log.retained = found
        if each.retention.messages_max:
            self.trim(*place, min(len(log.kept), each.retention.messages_max))

    def _page(self, wanted: HistoryQuery) -> HistoryResult:
        log = self.logs.get((wanted.realm, wanted.channel))
        if log is None:
            return HistoryResult("", 1, 0, forgotten=self.lost.get((wanted.realm, wanted.channel), 0))
        now = self.now_ms()
        kept = [each for each in log.kept if not each.expires_ms or each.expires_ms > now]
        first = kept[0].offset if kept else log.last + 1
        found = [
            each
            for each in kept
            if each.offset > wanted.after
            and (not wanted.before or each.offset < wanted.before)
            and each.at_ms >= wanted.since_ms
        ]
        if wanted.backwards:
            found.reverse()
        page: list[Publication] = []
        size = 0
        for each in found[: wanted.limit]:
            size += len(each.frame)
            if page and wanted.bytes_max and size > wanted.bytes_max:
                break
            page.append(each)
        retained = log.retained
        if retained is not None and retained.expires_ms and retained.expires_ms <= now:
            retained = None
        forgotten = self.lost.get((wanted.realm, wanted.channel), 0)
        return HistoryResult(log.epoch, first, log.last, tuple(page), retained, None, forgotten)
