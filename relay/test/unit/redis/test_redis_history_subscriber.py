"""Tests that the Redis history subscriber recovers the publications it missed while disconnected."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import cast

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces import IHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication, Retention
from relay.redis import history_subscriber
from relay.redis.history_subscriber import RedisHistorySubscriber
from relay.store.memory.store import MemoryStore

START_MS = 1_000_000


class MissedPublicationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.history = MemoryStore(Store(), self.now_ms, os.urandom).history
        self.delivered: list[tuple[str, int]] = []
        self.is_redis_down = False
        self.lineage = "one"
        history = cast(IHistory, self)
        self.subscriber = RedisHistorySubscriber(
            history,
            self.deliver,
            lambda tracked: {("r", "a"), *tracked},
            self.clock,
            self.now_ms,
            lambda realm, channel: int(channel == "z"),
            silent_s=30,
        )

    def now_ms(self) -> int:
        return START_MS + int(self.clock.seconds() * 1000)

    def deliver(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        self.delivered.append((channel, publication.offset))

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Implement ``IHistory.read``, which fails while Redis is down."""
        if self.is_redis_down:
            done(HistoryResult("", 1, 0, error=Unavailable("away")))
        else:
            self.history.read(query, lambda page: done(msgspec.structs.replace(page, epoch=self.epoch)))

    @property
    def epoch(self) -> str:
        return f"log.{self.lineage}"

    def store(self, channel: str, count: int, is_received: bool = True) -> None:
        """Store publications. Unless ``is_received`` is set, the subscriber misses their broadcast."""
        batch = [HistoryAppend("r", channel, b"x", self.now_ms(), Retention(messages_max=5000)) for _ in range(count)]

        def done(stored: Sequence[HistoryAppend]) -> None:
            for append in stored:
                if is_received:
                    self.subscriber.publication_received(
                        "r", channel, self.epoch, Publication(append.offset, append.at_ms, 0, append.frame)
                    )

        self.history.append(batch, done)

    def test_missed_tail_is_delivered_without_new_publications(self) -> None:
        self.store("a", 2)
        self.store("b", 1)
        self.subscriber.set_subscribed(False)
        self.store("a", 1200, is_received=False)
        self.store("b", 1, is_received=False)

        self.is_redis_down = True
        self.subscriber.set_subscribed(True)
        self.store("a", 1)  # This one is received live, but must wait for the missed ones.
        self.is_redis_down = False
        self.clock.advance(history_subscriber.RETRY_S)

        self.assertEqual([offset for name, offset in self.delivered if name == "a"], list(range(1, 1204)))
        self.assertEqual([offset for name, offset in self.delivered if name == "b"], [1, 2])
        self.store("a", 1)
        self.assertEqual(self.delivered[-1], ("a", 1204))

    def test_missed_last_value_is_delivered_as_such(self):
        flags = []
        subscriber = RedisHistorySubscriber(
            self, lambda *args: flags.append(args[-1].retained), lambda _: [("r", "a")], self.clock, self.now_ms
        )
        value = HistoryAppend("r", "a", b"x", self.now_ms(), Retention(messages_max=5000), retained=True)
        self.history.append([value], lambda stored: None)
        self.store("a", 1, is_received=False)
        subscriber.set_subscribed(True)
        self.assertEqual(flags, [True, False])

    def reconnect_with_a_pattern(self, missed_count):
        """Return the list that records each abandoned search."""
        abandoned = []
        subscribers = SimpleNamespace(
            subscribed_since_ms=lambda key: START_MS,
            search_channels=lambda: None,
            report_abandoned_search=lambda: abandoned.append(True),
        )
        self.subscriber = RedisHistorySubscriber(
            self, self.deliver, list, self.clock, self.now_ms, subscribers=subscribers
        )
        self.store("new", missed_count, is_received=False)
        self.clock.advance(3600)
        self.subscriber.set_subscribed(True)
        return abandoned

    def test_live_publication_that_overtakes_the_search_hides_nothing(self):
        self.reconnect_with_a_pattern(missed_count=2)
        self.store("new", 1)
        self.assertEqual(self.delivered, [("new", 1), ("new", 2), ("new", 3)])

    def test_gap_that_reopens_during_a_search_stays_open(self):
        self.reconnect_with_a_pattern(missed_count=1)
        searched = dict(self.subscriber.open_gaps)
        self.clock.advance(1)
        self.subscriber.set_subscribed(True)
        self.subscriber.close_gaps(searched)
        self.assertTrue(self.subscriber.open_gaps)

    def test_too_many_channels_during_a_search_are_reported(self):
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        abandoned = self.reconnect_with_a_pattern(missed_count=1)
        for name in "abcd":
            self.store(name, 1)
        self.assertEqual(abandoned, [True])

    def test_catch_up_pauses_while_disconnected(self) -> None:
        """A stopped node therefore leaves no timer running."""
        self.store("a", 1)
        self.subscriber.set_subscribed(False)
        self.store("a", 2, is_received=False)
        self.is_redis_down = True
        self.subscriber.set_subscribed(True)
        self.subscriber.set_subscribed(False)
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.clock.getDelayedCalls(), [])

        self.is_redis_down = False
        self.subscriber.set_subscribed(True)
        self.assertEqual(self.delivered, [("a", 1), ("a", 2), ("a", 3)])

    def test_publications_before_outage_are_not_replayed(self) -> None:
        self.store("a", 3, is_received=False)
        self.clock.advance(60)
        self.subscriber.set_subscribed(False)
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual(self.delivered, [("a", 4)])

    def test_buffer_during_catch_up_is_bounded(self) -> None:
        """Publications that overflow the buffer are fetched from the history instead."""
        self.patch(history_subscriber, "BUFFERED_MAX", 10)
        self.store("a", 1)
        self.subscriber.set_subscribed(False)
        self.is_redis_down = True
        self.subscriber.set_subscribed(True)
        self.store("a", 50)
        self.is_redis_down = False
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.delivered, [("a", number) for number in range(1, 52)])

    def test_untracked_channels_catch_up_by_time(self) -> None:
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "cdefa":
            self.store(name, 1)
        self.subscriber.set_subscribed(False)
        for name in "cdefa":
            self.store(name, 1, is_received=False)
        self.delivered.clear()
        self.subscriber.set_subscribed(True)
        self.assertEqual(sorted(self.delivered), [("a", 2), ("f", 2)])

    def test_evicted_position_repeats_nothing(self) -> None:
        """A channel whose position was evicted is caught up from after the publications that were delivered."""
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "abc":
            self.store(name, 1)
        self.subscriber.set_subscribed(False)
        self.clock.advance(1)
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual([offset for name, offset in self.delivered if name == "a"], [1, 2])

    def test_active_channel_keeps_its_position(self) -> None:
        """The position that has been unused for longest is evicted, not the one that was created first."""
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "bcbd":
            self.store(name, 1)
        self.subscriber.set_subscribed(False)
        self.store("b", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual(self.delivered[-1], ("b", 3))

    def test_catch_up_covers_unnoticed_outage(self) -> None:
        """The catch-up covers the time that it took to notice the loss."""
        self.subscriber.set_subscribed(True)
        self.clock.advance(100)
        self.store("a", 1, is_received=False)
        self.clock.advance(30)
        self.subscriber.set_subscribed(False)
        self.subscriber.set_subscribed(True)
        self.assertEqual(self.delivered, [("a", 1)])

    def test_earlier_outage_is_not_replayed_to_later_subscribers(self) -> None:
        """What a channel missed while it had no subscribers is not delivered after the next outage."""
        followed: set[tuple[str, str]] = set()
        self.subscriber = RedisHistorySubscriber(
            cast(IHistory, self), self.deliver, lambda tracked: followed, self.clock, self.now_ms
        )
        self.store("a", 1)
        self.subscriber.set_subscribed(False)
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)

        self.clock.advance(3600)
        followed.add(("r", "a"))
        self.lineage = "two"
        self.subscriber.set_subscribed(False)
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual(self.delivered, [("a", 1), ("a", 3)])

    def test_publication_that_was_already_fetched_is_not_delivered_again(self) -> None:
        """A read can overtake the subscription, because they use different connections."""
        self.store("a", 1)
        self.subscriber.set_subscribed(False)
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.subscriber.publication_received("r", "a", self.epoch, Publication(2, self.now_ms(), 0, b"x"))
        self.assertEqual(self.delivered, [("a", 1), ("a", 2)])

    def test_offsets_that_a_new_primary_assigned_again_are_delivered(self) -> None:
        """The new primary has only the first two of four publications, and then stores a third."""
        self.store("a", 2)
        for offset in (3, 4):
            self.subscriber.publication_received("r", "a", self.epoch, Publication(offset, self.now_ms(), 0, b"lost"))
        self.subscriber.set_subscribed(False)
        self.clock.advance(1)
        self.lineage = "two"
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual([offset for _, offset in self.delivered], [1, 2, 3, 4, 3])

    def test_new_primary_with_all_data_repeats_nothing(self) -> None:
        self.store("a", 2)
        self.subscriber.set_subscribed(False)
        self.clock.advance(1)
        self.lineage = "two"
        self.store("a", 1, is_received=False)
        self.subscriber.set_subscribed(True)
        self.assertEqual([offset for _, offset in self.delivered], [1, 2, 3])

    def test_broadcast_from_a_replaced_primary_is_dropped(self) -> None:
        """The earlier epoch is accepted again only when the current primary reports it."""
        self.subscriber.set_subscribed(True)
        self.store("a", 1)
        self.lineage = "two"
        self.store("a", 1)
        self.is_redis_down = True
        for offset in (2, 3):
            self.subscriber.publication_received("r", "a", "log.one", Publication(offset, self.now_ms(), 0, b"stale"))
        self.is_redis_down = False
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.delivered, [("a", 1), ("a", 2)])

        self.lineage = "one"
        self.store("a", 2)
        self.assertEqual([offset for _, offset in self.delivered], [1, 2, 3, 4])

    def test_partitions_catch_up_independently(self) -> None:
        """A partition that is lost again while it catches up does not hold back the others."""
        self.patch(history_subscriber, "READS_MAX", 1)
        for name in "az":
            self.store(name, 1)
            self.store(name, 1, is_received=False)
        self.delivered.clear()
        self.is_redis_down = True
        self.subscriber.set_subscribed(True, [1])
        self.subscriber.set_subscribed(False, [1])
        self.clock.advance(history_subscriber.RETRY_S)

        self.is_redis_down = False
        self.subscriber.set_subscribed(True, [0])
        self.assertEqual(self.delivered, [("a", 2)])
        self.subscriber.set_subscribed(True, [1])
        self.assertEqual(self.delivered, [("a", 2), ("z", 2)])
