"""Remembers the long runs of publications that were read last, because returning clients all read the same ones.

Within an epoch, a history changes only at its ends and by expiry. A remembered run therefore stays correct, as long as
the reader drops what has been trimmed or has expired, and reads whatever follows it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from relay.interfaces.records import HistoryQuery, Publication

PUBLICATIONS_MIN: Final = 32
"""A shorter run is cheap enough to read again."""
PUBLICATIONS_MAX: Final = 2000
BYTES_MAX: Final = 8 << 20
PUBLICATION_OVERHEAD_BYTES: Final = 200


class Run(NamedTuple):
    """All live publications of a channel with offsets above ``after``, up to ``end``."""

    after: int
    publications: tuple[Publication, ...] = ()
    size: int = 0

    @property
    def end(self) -> int:
        """The offset after which the store has to be read."""
        return self.publications[-1].offset if self.publications else self.after

    def extended(self, publications: tuple[Publication, ...]) -> Run:
        """Return a run that also has the publications which follow this one."""
        added_bytes = sum(len(publication.frame) + PUBLICATION_OVERHEAD_BYTES for publication in publications)
        return Run(self.after, self.publications + publications, self.size + added_bytes)


class RecentPages:
    """One run for each of the most recently read channels."""

    def __init__(self) -> None:
        self._runs: dict[tuple[str, str, str], Run] = {}
        self._bytes = 0

    def pop(self, query: HistoryQuery, epoch: str, after: int) -> Run:
        """Remove the channel's run, and return it if it covers what follows ``after``. If not, return an empty one."""
        run = self._runs.pop((query.realm, query.channel, epoch), Run(after))
        self._bytes -= run.size
        return run if run.after <= after < run.end else Run(after)

    def put(self, query: HistoryQuery, epoch: str, run: Run) -> None:
        """Remember a run, after ``pop`` for the same channel."""
        if not PUBLICATIONS_MIN <= len(run.publications) <= PUBLICATIONS_MAX:
            return
        self._runs[query.realm, query.channel, epoch] = run
        self._bytes += run.size
        while self._bytes > BYTES_MAX:
            oldest_key = next(iter(self._runs))
            self._bytes -= self._runs.pop(oldest_key).size
