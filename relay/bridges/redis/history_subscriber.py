"""What a node hears of the histories in a Redis, each publication once, also those that it could not hear.

    told by Redis ─▶ ``heard`` ─▶ the node's clients
    subscribed anew ─▶ ``hears`` ─▶ reads what each channel got meanwhile ─▶ the same clients, then what was told since

A client notices what it missed when the next event comes, and reads it. Where nothing comes, it would never know.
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
"""Of which it is known what was told last; of others Redis is asked what it stored since the connection was lost."""
HELD_MAX: Final = 1000
READS_MAX: Final = 32
PAGE: Final = 500
AGAIN_S: Final = 0.2
SLACK_MS: Final = 10_000
"""By which the clocks of nodes may differ."""


class ChannelCatchUp:
    """One channel that is behind: ``after`` which offset, and what is told of it meanwhile."""

    __slots__ = ("after", "epoch", "held", "more", "place", "since_ms")

    def __init__(self, place: Place, epoch: str, after: int, since_ms: int) -> None:
        self.place = place
        self.epoch = epoch
        self.after = after
        self.since_ms = since_ms
        self.held: list[tuple[str, Publication]] = []
        self.more = False


class RedisHistorySubscriber:
    """See the module. ``tell`` gives a publication to this node's clients. ``followed`` names the channels, kept in
    Redis, that they listen to now; it is given those that are known, as a pattern may stand for them."""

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
        self._hears = False
        self._deaf_ms = now_ms()

    def heard(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        """Redis tells of one, in the order of offsets."""
        place = realm, channel
        reading = self._behind.get(place) if self._behind else None
        if reading is None:
            self._give(place, epoch, publication)
        elif len(reading.held) < HELD_MAX:
            reading.held.append((epoch, publication))
        else:
            reading.more = True  # it is read, too

    def _give(self, place: Place, epoch: str, publication: Publication) -> None:
        newest = self._newest
        if place not in newest and len(newest) >= CHANNELS_MAX:
            del newest[next(iter(newest))]
        newest[place] = epoch, publication.offset
        self._tell(*place, epoch, publication)

    # --- after a time in which nothing was heard ----------------------------------------------------------------------

    def hears(self, so: bool) -> None:
        """The connection is subscribed, or lost. Then find out what each channel has got meanwhile."""
        self._hears = so
        if not so:
            self._deaf_ms = self._now_ms()
            return
        for reading in self._behind.values():
            reading.more = True  # its last page may be from before
        for place in set(self._followed(self._newest)):
            if place not in self._behind:
                epoch, after = self._newest.get(place, ("", 0))
                reading = ChannelCatchUp(place, epoch, after, 0 if epoch else self._deaf_ms - SLACK_MS)
                self._behind[place] = reading
                self._waiting.append(reading)
        self._go_on()

    def _go_on(self) -> None:
        while self._waiting and self._reads < READS_MAX:
            self._reads += 1
            self._read(self._waiting.popleft())

    def _read(self, reading: ChannelCatchUp) -> None:
        wanted = HistoryQuery(*reading.place, after=reading.after, since_ms=reading.since_ms, limit=PAGE)
        self._history.read(wanted, partial(self._found, reading))

    def _found(self, reading: ChannelCatchUp, page: HistoryResult) -> None:
        if page.error is not None:
            if self._hears:
                self._clock.callLater(AGAIN_S, self._read, reading)
            else:  # when it does again; never, where the node has stopped
                self._reads -= 1
                self._waiting.append(reading)
            return
        if reading.after and page.epoch and _log(page.epoch) != _log(reading.epoch):
            # Redis has forgotten the channel, and begun again.
            reading.after, reading.epoch = 0, page.epoch
            self._read(reading)
            return
        for each in page.publications:
            self._give(reading.place, page.epoch, each)
            reading.after, reading.epoch = each.offset, page.epoch
        if reading.more or (page.publications and reading.after < page.last):
            reading.more = False
            reading.held.clear()  # as it is read now
            self._read(reading)
            return
        del self._behind[reading.place]
        for epoch, publication in reading.held:
            if _log(epoch) != _log(page.epoch) or publication.offset > reading.after:
                self._give(reading.place, epoch, publication)
        self._reads -= 1
        self._go_on()


def _log(epoch: str) -> str:
    """What is the same while Redis has not forgotten the channel, also when it was started again."""
    return epoch.partition(".")[0]
