"""Delivers publications from Redis-backed histories to local subscribers, once each.

After a reconnect, it fetches the publications that each channel missed, and then delivers those that arrived in the
meantime. This cannot be left to the clients: they detect a gap only when the next event arrives, which may never happen
on a quiet channel.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.interfaces import IHistory
from relay.interfaces.records import HistoryQuery, HistoryResult, Publication

Tell = Callable[[str, str, str, Publication], object]
Place = tuple[str, str]
"""A realm and a channel."""

CHANNELS_MAX: Final = 10_000
"""The maximum number of channels whose last delivered offset is remembered.

After a reconnect, a channel without a remembered offset is caught up by time, starting from the disconnect.
"""
HELD_MAX: Final = 1000
READS_MAX: Final = 32
PAGE: Final = 500
AGAIN_S: Final = 0.2
SLACK_MS: Final = 10_000
"""Allowance for clock skew between nodes."""


class ChannelCatchUp:
    """The state of one channel while its missed publications are fetched.

    ``after`` is the offset after which to read. ``held`` buffers the live publications that arrive in the meantime.
    """

    __slots__ = ("after", "epoch", "held", "more", "place", "since_ms")

    def __init__(self, place: Place, epoch: str, after: int, since_ms: int) -> None:
        self.place = place
        self.epoch = epoch
        self.after = after
        self.since_ms = since_ms
        self.held: list[tuple[str, Publication]] = []
        self.more = False


class RedisHistorySubscriber:
    """Forwards Redis publications to this node's clients, and fills gaps after a reconnect.

    Args:
        tell: Delivers a publication to the local subscribers.
        followed: Returns the Redis-backed channels that have local subscribers. It is passed the channels seen
            so far, to match them against pattern subscriptions.
    """

    def __init__(
        self, history: IHistory, tell: Tell, followed: Callable[[Iterable[Place]], Iterable[Place]],
        clock: IReactorTime, now_ms: Callable[[], int],
    ) -> None:  # fmt: skip
        self._history = history
        self._tell = tell
        self._followed = followed
        self._clock = clock
        self._now_ms = now_ms
        self._newest: dict[Place, tuple[str, int]] = {}
        self._behind: dict[Place, ChannelCatchUp] = {}
        self._waiting: deque[ChannelCatchUp] = deque()
        self._reads = 0
        self._subscribed = False
        self._disconnected_at_ms = now_ms()

    def heard(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        """Handle a live publication. Redis sends them in offset order."""
        place = realm, channel
        reading = self._behind.get(place) if self._behind else None
        if reading is None:
            self._deliver(place, epoch, publication)
        elif len(reading.held) < HELD_MAX:
            reading.held.append((epoch, publication))
        else:
            reading.more = True  # the catch-up will read it instead

    def _deliver(self, place: Place, epoch: str, publication: Publication) -> None:
        newest = self._newest
        if place not in newest and len(newest) >= CHANNELS_MAX:
            del newest[next(iter(newest))]
        newest[place] = epoch, publication.offset
        self._tell(*place, epoch, publication)

    # --- catching up after a disconnect -------------------------------------------------------------------------------

    def hears(self, so: bool) -> None:
        """Record whether the connection is subscribed. On resubscribing, fetch what each channel missed."""
        self._subscribed = so
        if not so:
            self._disconnected_at_ms = self._now_ms()
            return
        for reading in self._behind.values():
            reading.more = True  # its last page may predate this outage
        for place in set(self._followed(self._newest)):
            if place not in self._behind:
                epoch, after = self._newest.get(place, ("", 0))
                reading = ChannelCatchUp(place, epoch, after, 0 if epoch else self._disconnected_at_ms - SLACK_MS)
                self._behind[place] = reading
                self._waiting.append(reading)
        self._start_reads()

    def _start_reads(self) -> None:
        while self._waiting and self._reads < READS_MAX:
            self._reads += 1
            self._read(self._waiting.popleft())

    def _read(self, reading: ChannelCatchUp) -> None:
        wanted = HistoryQuery(*reading.place, after=reading.after, since_ms=reading.since_ms, limit=PAGE)
        self._history.read(wanted, partial(self._found, reading))

    def _found(self, reading: ChannelCatchUp, page: HistoryResult) -> None:
        if page.error is not None:
            if self._subscribed:
                self._clock.callLater(AGAIN_S, self._read, reading)
            else:  # retry after the next resubscribe, if there is one
                self._reads -= 1
                self._waiting.append(reading)
            return
        if reading.after and page.epoch and _log(page.epoch) != _log(reading.epoch):
            # Redis deleted the channel and has started a new log.
            reading.after, reading.epoch = 0, page.epoch
            self._read(reading)
            return
        for each in page.publications:
            self._deliver(reading.place, page.epoch, each)
            reading.after, reading.epoch = each.offset, page.epoch
        if reading.more or (page.publications and reading.after < page.last):
            reading.more = False
            reading.held.clear()  # the next read includes them
            self._read(reading)
            return
        del self._behind[reading.place]
        for epoch, publication in reading.held:
            if _log(epoch) != _log(page.epoch) or publication.offset > reading.after:
                self._deliver(reading.place, epoch, publication)
        self._reads -= 1
        self._start_reads()


def _log(epoch: str) -> str:
    """Return the part of an epoch that identifies the channel's log. This part stays the same when Redis restarts."""
    return epoch.partition(".")[0]
