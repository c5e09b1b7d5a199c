"""Delivers publications from Redis-backed histories to local subscribers, once each.

After reconnecting to Redis, the node fetches the publications that each channel missed. This is called a catch-up. Live
publications that arrive during the catch-up are delivered afterwards. Filling the gap cannot be left to the clients.
They notice a gap only when the next publication arrives, and on a quiet channel that may never happen.

A pattern can also match channels that the node has never seen. Their partition has an *open gap* until a search has
found them. Meanwhile, the first publication of an unknown channel starts a catch-up too.

In a Redis Cluster, channels are divided into partitions. Each partition has its own pub/sub subscription, which can be
lost and restored independently.

A pattern cannot be caught up if such a new channel was trimmed, purged or deleted, or may have been because the missed
publications fill its history. Nor can it be if Redis's record of purged channels has overflowed, or if there are too
many channels to follow. Its subscribers are then told of a gap.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace
from twisted.internet.interfaces import IReactorTime

from relay.interfaces import IHistory
from relay.interfaces.records import HistoryQuery, HistoryResult, Publication
from relay.util.bounded_table import BoundedTable

if TYPE_CHECKING:
    from relay.redis.history_confirmer import HistoryConfirmer

Deliver = Callable[[str, str, str, Publication], object]
ChannelKey = tuple[str, str]
"""A realm and a channel."""

CHANNELS_MAX: Final = 100_000
"""The maximum number of channels whose last delivered offset is remembered.

If a channel's offset is not remembered, its catch-up fetches the publications since the time of the disconnection.
"""
CHANNELS_IDLE_MAX: Final = 10_000
"""The number of remembered channels at which the offsets of idle channels start to be evicted.

A channel is idle if it has had no publication in the last ``SLACK_MS`` milliseconds.
"""
BUFFERED_MAX: Final = 1000
READS_MAX: Final = 32
PAGE: Final = 500
REWRITTEN_MAX: Final = 1000
"""The number of recent offsets to check after a failover.

The new primary may have reused them for other publications.
"""
FIRST_READ_MS: Final = 100
"""A read that starts this soon after a channel is followed is taken to be that of its first subscriber."""
RETRY_S: Final = 0.2
SLACK_MS: Final = 10_000
"""Allowance for clock skew between nodes."""


class Subscribers(Protocol):
    """The local subscribers, as far as gaps concern them."""

    def subscribed_since_ms(self, key: ChannelKey) -> int | None:
        """Return when the oldest subscription that matches a channel began, or None if there is none."""

    def search_channels(self) -> None:
        """Call ``catch_up_unseen`` for the channels that were active in the open gaps, and then ``close_gaps``."""

    def report_trimmed(self, key: ChannelKey) -> None:
        """Report that a known channel no longer has all the publications that were missed."""

    def check_first_page(self, key: ChannelKey, page: HistoryResult) -> None:
        """Report a loss if the catch-up of an unknown channel may have come too late."""

    def report_abandoned_search(self) -> None:
        """Report that the open gaps were closed, although some of their channels may not have been found."""


class _Position:
    """The position up to which one channel's publications have been delivered.

    Attributes:
        latest_ms: The latest time among the delivered publications.
        retired: The channel's previous epoch. An epoch is the ID of a channel's log on one primary.
        stale: Whether the channel was not caught up after an outage, because it had no subscribers.
    """

    __slots__ = ("epoch", "latest_ms", "offset", "retired", "stale")

    def __init__(self, epoch: str) -> None:
        self.epoch = epoch
        self.offset = 0
        self.latest_ms = 0
        self.retired = ""
        self.stale = False

    def move(self, epoch: str, offset: int) -> None:
        if epoch != self.epoch:
            self.retired = self.epoch
            self.epoch = epoch
        self.offset = offset


class _Start:
    """When the process began to follow a channel, and the channel's end just afterwards, if it was read."""

    __slots__ = ("at_ms", "end")

    def __init__(self, at_ms: int) -> None:
        self.at_ms = at_ms
        self.end: tuple[str, int] | None = None


class ChannelCatchUp:
    """The state of one channel while its missed publications are fetched.

    The next read starts after the offset ``after``. ``buffered`` holds the live publications that arrive in the
    meantime.
    """

    __slots__ = ("after", "buffered", "epoch", "is_failing", "key", "needs_another_read", "partition", "since_ms")

    def __init__(self, key: ChannelKey, partition: int, epoch: str, after: int, since_ms: int) -> None:
        self.key = key
        self.partition = partition
        self.epoch = epoch
        self.after = after
        self.since_ms = since_ms
        self.buffered: list[tuple[str, Publication]] = []
        self.needs_another_read = False
        self.is_failing = False


class RedisHistorySubscriber:
    """Forwards Redis publications to this node's clients, and fills gaps after a reconnect.

    Args:
        on_publication: Delivers a publication to the local subscribers.
        followed: Returns the Redis-backed channels that have local subscribers. Its argument lists the channels that
            have had publications, from which it selects those that match a pattern subscription.
        partition: Returns the partition of a realm's channel.
        silent_s: The longest time that it can take to notice a dead pub/sub subscription. An outage is assumed to have
            started this long before it was reported.
        subscribers: If None, only the channels from ``followed`` are caught up.
        confirmer: If None, publications are delivered without waiting until they are durable.
    """

    def __init__(
        self,
        history: IHistory,
        on_publication: Deliver,
        followed: Callable[[Iterable[ChannelKey]], Iterable[ChannelKey]],
        clock: IReactorTime,
        now_ms: Callable[[], int],
        partition: Callable[[str, str], int] = lambda realm, name: 0,
        silent_s: float = 0.0,
        subscribers: Subscribers | None = None,
        confirmer: HistoryConfirmer | None = None,
    ) -> None:
        self._confirmer = confirmer
        self._history = history
        self._on_publication = on_publication
        self._followed = followed
        self._clock = clock
        self._now_ms = now_ms
        self._partition = partition
        self._silent_ms = int(silent_s * 1000)
        self._positions: OrderedDict[ChannelKey, _Position] = OrderedDict()
        """The channels' positions, least recently used first."""
        self._starts: dict[ChannelKey, _Start] = {}
        """The channels that are followed individually."""
        self._evicted_ms: dict[int, int] = {}
        """For each partition, the time of the latest publication whose channel's position has been evicted."""
        self._catching_up: dict[ChannelKey, ChannelCatchUp] = {}
        self._waiting: deque[ChannelCatchUp] = deque()
        self._reads = 0
        self._parked: list[ChannelCatchUp] = []
        """The catch-ups that cannot start until the subscription to their partition is restored."""
        self._subscribed: set[int] = set()
        self._started_at_ms = now_ms()
        self._lost_at_ms: dict[int, int] = {}
        self._subscribers = subscribers
        self.open_gaps: dict[int, int] = {}
        """For each partition that has yet to be searched, when its subscription was restored."""
        self._searched_until_ms: dict[int, int] = {}
        self._missed_since_ms: BoundedTable[ChannelKey, int] = BoundedTable(CHANNELS_MAX)
        """For the channels that have caught up in an open gap, the time from which they had missed publications."""
        self._receiving_since_ms = self._started_at_ms
        self.on_subscribed: list[Callable[[], object]] = []
        """Called when the subscription to any partition has started or been restored."""

    @property
    def backlog(self) -> int:
        """The number of channels that are catching up."""
        return len(self._catching_up)

    @property
    def is_subscribed(self) -> bool:
        """Whether the subscriptions have started, and none is lost."""
        return bool(self._subscribed) and not self._lost_at_ms

    @property
    def is_live(self) -> bool:
        """Whether no subscription is lost and no channel is catching up."""
        return not self._lost_at_ms and not self._catching_up

    def publication_received(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        """Handle a live publication. Redis sends them in offset order."""
        key = realm, channel
        if self.open_gaps and publication.offset > 1:
            self.catch_up_unseen(key)
        if self._confirmer is None or not self._confirmer.applies_to(key):
            self.accept(key, epoch, publication)
        elif key in self._catching_up and self._catching_up[key].is_failing:
            self._catching_up[key].needs_another_read = True  # Holding it would only delay other messages.
        else:
            self._confirmer.hold(key, epoch, publication)

    def accept(self, key: ChannelKey, epoch: str, publication: Publication) -> None:
        """Deliver a live publication that needs no further confirmation, now or after its channel's catch-up."""
        catch_up = self._catching_up.get(key) if self._catching_up else None
        if catch_up is None:
            last = self._positions.get(key)
            if last is not None and epoch == last.retired:
                # A replaced primary that wakes up still broadcasts the commands it had buffered. But a slot can also
                # return to its earlier shard, so let the current primary decide.
                self._catch_up(key, 0)
                self._start_reads()
            else:
                self._deliver(key, epoch, publication)
        elif len(catch_up.buffered) < BUFFERED_MAX:
            catch_up.buffered.append((epoch, publication))
        else:
            catch_up.needs_another_read = True  # the catch-up will read it instead

    def _deliver(self, key: ChannelKey, epoch: str, publication: Publication) -> None:
        positions = self._positions
        last = positions.get(key)
        if last is None:
            self._evict()
            last = positions[key] = _Position(epoch)
        elif publication.offset <= last.offset and epoch == last.epoch:
            return  # a catch-up read it before it arrived on the subscription

        positions.move_to_end(key)
        last.move(epoch, publication.offset)
        last.stale = False
        if publication.at_ms > last.latest_ms:
            last.latest_ms = publication.at_ms
        realm, channel = key
        if self._confirmer is None or not self._confirmer.deliver_in_turn(key, epoch, publication):
            self._on_publication(realm, channel, epoch, publication)

    def _evict(self) -> None:
        """Make room for another position.

        Recent positions are kept if possible. Once a channel's position is evicted, its catch-up must select the missed
        publications by timestamp, which depends on the accuracy of the nodes' clocks.
        """
        positions = self._positions
        while len(positions) >= min(CHANNELS_IDLE_MAX, CHANNELS_MAX):
            key, last = next(iter(positions.items()))
            # In an open gap, a channel without its position would be taken for one that was missed.
            if len(positions) < CHANNELS_MAX and (self.open_gaps or last.latest_ms >= self._now_ms() - SLACK_MS):
                return
            if self.open_gaps and self._subscribers is not None:
                self.close_gaps(dict(self.open_gaps))
                self._subscribers.report_abandoned_search()
            del positions[key]
            if key in self._starts:
                self._starts[key].at_ms = last.latest_ms
                self._starts[key].end = last.epoch, last.offset
            partition = self._partition(*key)
            delivered_ms = min(last.latest_ms, self._now_ms())  # the publishing node's clock may be far ahead
            self._evicted_ms[partition] = max(self._evicted_ms.get(partition, 0), delivered_ms)

    # --- channels that are followed individually ----------------------------------------------------------------------

    def begin_following(self, key: ChannelKey, *, was_receiving: bool) -> None:
        """Keep catch-ups from delivering what the channel has had before now."""
        self._starts[key] = _Start(self._now_ms())
        if not was_receiving:
            self._positions.pop(key, None)

    def end_following(self, key: ChannelKey) -> None:
        """Undo ``begin_following``."""
        del self._starts[key]

    def forget_unfollowed(self) -> None:
        """Discard the positions that are out of date because the process has not been receiving their channels."""
        self._receiving_since_ms = self._now_ms()
        for key in self._positions.keys() - self._starts.keys():
            del self._positions[key]

    def expect_page(self, key: ChannelKey) -> Callable[[HistoryResult], None]:
        """Return a callback for a read that starts now. A new subscriber's read shows where a catch-up begins."""
        start = self._starts.get(key)
        is_new = start is not None and self._now_ms() - start.at_ms < FIRST_READ_MS

        def record_end(page: HistoryResult) -> None:
            if start is not None and is_new and start.end is None and page.error is None:
                start.end = page.epoch, page.last

        return record_end

    # --- catching up after a disconnect -------------------------------------------------------------------------------

    def set_subscribed(self, subscribed: bool, partitions: Collection[int] = (0,)) -> None:
        """Record whether the node is subscribed to ``partitions``.

        When a subscription starts, fetch the publications that its channels missed.
        """
        changed = set(partitions)
        if not subscribed:
            for partition in changed:
                self._lost_at_ms.setdefault(partition, self._now_ms() - self._silent_ms)
            self._subscribed -= changed
            if self._confirmer is not None:
                self._confirmer.drop_partitions(changed)
            return

        # Before the first connection, the time came from the system clock, which may be ahead of Redis's.
        self._started_at_ms = min(self._started_at_ms, self._now_ms())
        self._receiving_since_ms = min(self._receiving_since_ms, self._now_ms())
        self._subscribed |= changed
        if self._subscribers is not None:
            self.open_gaps |= dict.fromkeys(changed, self._now_ms())
        lost_at_ms = {partition: self._lost_at_ms.pop(partition, self._started_at_ms) for partition in changed}
        for catch_up in self._catching_up.values():
            if catch_up.partition in changed:
                catch_up.needs_another_read = True  # its last page may predate this outage
        self._waiting.extend(parked for parked in self._parked if parked.partition in changed)
        self._parked = [parked for parked in self._parked if parked.partition not in changed]

        followed = set(self._followed(self._positions))
        for key, last in self._positions.items():
            if key not in followed and self._partition(*key) in changed:
                last.stale = True
        for key in followed:
            partition = self._partition(*key)
            if partition in changed and key not in self._catching_up:
                since_ms = lost_at_ms[partition] - SLACK_MS
                # A process that was paused has noticed the loss later than that.
                self._catch_up(key, min(since_ms, self.unseen_since_ms(key) or since_ms))
        if self._subscribers is not None:
            self._subscribers.search_channels()
        self._start_reads()
        for observer in self.on_subscribed:
            observer()

    def unseen_since_ms(self, key: ChannelKey) -> int | None:
        """Return from when an unknown channel in an open gap has to be read, or None for any other channel."""
        if self._subscribers is None or key in self._positions or key in self._starts or key in self._catching_up:
            return None
        partition = self._partition(*key)
        subscribed_ms = self._subscribers.subscribed_since_ms(key) if partition in self.open_gaps else None
        if subscribed_ms is None:
            return None
        # Any later publication that had been delivered would have left a position.
        evicted_ms = self._evicted_ms.get(partition, 0)
        return max(subscribed_ms, self._receiving_since_ms, self._searched_until_ms.get(partition, 0), evicted_ms + 1)

    def gap_start_ms(self, partition: int) -> int:
        """Return the earliest time at which a partition's open gap can have begun."""
        return self._searched_until_ms.get(partition, self._started_at_ms)

    def has_missed(self, key: ChannelKey, published_ms: int) -> bool:
        """Return whether a channel's subscribers have missed, in an open gap, what was published at that time."""
        subscribed_ms = None if self._subscribers is None else self._subscribers.subscribed_since_ms(key)
        since_ms = self._missed_since_ms.get(key, self.unseen_since_ms(key))
        return subscribed_ms is not None and since_ms is not None and published_ms >= max(subscribed_ms, since_ms)

    def catch_up_unseen(self, key: ChannelKey) -> None:
        """Fetch a channel's publications, if all of them may have been missed in an open gap."""
        since_ms = self.unseen_since_ms(key)
        if since_ms is not None:
            self._catch_up(key, since_ms)
            self._start_reads()

    def catch_up_from(self, key: ChannelKey, epoch: str, publication: Publication) -> None:
        """Fetch a channel's publications, because ``publication`` and the later live ones were dropped."""
        if key in self._catching_up:
            self._catching_up[key].needs_another_read = True
            return
        if self.backlog >= CHANNELS_MAX and self._subscribers is not None:
            self._subscribers.report_trimmed(key)
            return

        last = self._positions.get(key)
        if last is None or last.stale:
            self._evict()
            last = self._positions[key] = _Position(epoch)
            last.offset = publication.offset - 1
            last.latest_ms = publication.at_ms
        self._catch_up(key, 0)
        self._start_reads()

    def close_gaps(self, gaps: dict[int, int]) -> None:
        """Close the gaps in an earlier copy of ``open_gaps``, except for those that have opened again since."""
        for partition, restored_ms in gaps.items() & self.open_gaps.items():
            del self.open_gaps[partition]
            self._searched_until_ms[partition] = restored_ms
        if not self.open_gaps:
            self._missed_since_ms.clear()

    def _catch_up(self, key: ChannelKey, since_ms: int) -> None:
        """Queue a catch-up from the channel's position, or from ``since_ms`` if the position is unknown or stale."""
        last = self._positions.get(key)
        partition = self._partition(*key)
        start = self._starts.get(key)
        if last is None and start is not None:
            epoch, after = start.end or ("", 0)
            catch_up = ChannelCatchUp(key, partition, epoch, after, since_ms=0 if start.end else start.at_ms)
        elif last is None:
            since_ms = max(since_ms, self._evicted_ms.get(partition, 0) + 1)
            catch_up = ChannelCatchUp(key, partition, epoch="", after=0, since_ms=since_ms)
        else:
            catch_up = ChannelCatchUp(key, partition, last.epoch, last.offset, since_ms if last.stale else 0)
        if partition in self.open_gaps and key not in self._missed_since_ms:
            # The catch-up moves the position, which then no longer shows whether a purged publication was delivered.
            self._missed_since_ms[key] = max(catch_up.since_ms, 0 if last is None else last.latest_ms + 1)
        self._catching_up[key] = catch_up
        self._waiting.append(catch_up)

    def _start_reads(self) -> None:
        while self._waiting and self._reads < READS_MAX:
            catch_up = self._waiting.popleft()
            if catch_up.partition in self._subscribed:
                self._reads += 1
                self._read(catch_up)
            else:
                self._parked.append(catch_up)

    def _read(self, catch_up: ChannelCatchUp) -> None:
        query = HistoryQuery(*catch_up.key, after=catch_up.after, since_ms=catch_up.since_ms, limit=PAGE)
        done = partial(self._page_received, catch_up)
        if self._confirmer is not None:
            done = partial(self._confirmer.confirm_page, catch_up.key, done)
        self._history.read(query, done)

    def _retry(self, catch_up: ChannelCatchUp) -> None:
        if catch_up.partition in self._subscribed:
            self._clock.callLater(RETRY_S, self._read, catch_up)
        else:
            self._parked.append(catch_up)
            self._reads -= 1
            self._start_reads()

    def _page_received(self, catch_up: ChannelCatchUp, page: HistoryResult) -> None:
        catch_up.is_failing = page.error is not None
        if catch_up.is_failing:
            self._retry(catch_up)
            return
        if catch_up.after and page.epoch and page.epoch != catch_up.epoch:
            self._change_epoch(catch_up, page.epoch)
            return

        self._check_for_loss(catch_up, page)
        for publication in page.publications:
            # Unlike a live publication, one that was read does not say that it is the last value.
            is_last_value = page.retained is not None and page.retained.offset == publication.offset
            self._deliver(
                catch_up.key, page.epoch, replace(publication, retained=True) if is_last_value else publication
            )
            catch_up.after = publication.offset
            catch_up.epoch = page.epoch

        ambiguous = any(epoch != page.epoch and _log_id(epoch) == _log_id(page.epoch) for epoch, _ in catch_up.buffered)
        if catch_up.needs_another_read or ambiguous or (page.publications and catch_up.after < page.last):
            catch_up.needs_another_read = False
            catch_up.buffered.clear()  # the next read includes them
            self._read(catch_up)
            return

        del self._catching_up[catch_up.key]
        for epoch, publication in catch_up.buffered:
            if _log_id(epoch) != _log_id(page.epoch) or publication.offset > catch_up.after:
                self._deliver(catch_up.key, epoch, publication)
        self._reads -= 1
        self._start_reads()

    def _check_for_loss(self, catch_up: ChannelCatchUp, page: HistoryResult) -> None:
        if self._subscribers is None or page.first <= catch_up.after + 1:
            return
        if not catch_up.since_ms:
            self._subscribers.report_trimmed(catch_up.key)
        elif not catch_up.after:
            self._subscribers.check_first_page(catch_up.key, page)

    def _change_epoch(self, catch_up: ChannelCatchUp, epoch: str) -> None:
        """Find the offset from which to continue in a new epoch.

        A new primary may have lost the end of the log, and then reused the lost offsets for new publications. A
        publication with a reused offset is recognized by its timestamp, which is later than that of any publication
        delivered so far.
        """
        if _log_id(epoch) != _log_id(catch_up.epoch):  # Redis deleted the channel and has started a new log.
            catch_up.after = 0
            catch_up.epoch = epoch
            self._read(catch_up)
            return

        def page_received(page: HistoryResult) -> None:
            if page.error is not None:
                self._retry(catch_up)
                return
            if page.epoch == epoch:
                before_reused = [publication.offset - 1 for publication in page.publications]
                catch_up.after = min(catch_up.after, page.last, *before_reused)
                catch_up.epoch = epoch
                if last is not None:
                    last.move(epoch, catch_up.after)
            self._read(catch_up)

        last = self._positions.get(catch_up.key)
        if last is not None:
            latest_ms = last.latest_ms
        elif catch_up.key in self._starts:
            latest_ms = self._starts[catch_up.key].at_ms
        else:
            latest_ms = self._now_ms()
        after = max(0, catch_up.after - REWRITTEN_MAX)
        query = HistoryQuery(*catch_up.key, after=after, before=catch_up.after + 1, since_ms=latest_ms + 1, limit=1)
        self._history.read(query, page_received)


def _log_id(epoch: str) -> str:
    """Return the part of an epoch that identifies the channel's log. A failover changes only the rest of the epoch."""
    return epoch.partition(".")[0]
