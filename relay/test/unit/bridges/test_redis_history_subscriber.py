"""Tests that the Redis history subscriber recovers the publications it missed while disconnected."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import cast

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.redis import history_subscriber
from relay.bridges.redis.history_subscriber import RedisHistorySubscriber
from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces import IHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, Publication, Retention
from relay.store.memory.store import MemoryStore

START_MS = 1_000_000


class Missed(SynchronousTestCase):
    """Each publication is given once, in order."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.history = MemoryStore(Store(), self.now_ms, os.urandom).history
        self.given: list[tuple[str, int]] = []
        self.away = False
        self.lineage = "one"
        history = cast(IHistory, self)
        self.told = RedisHistorySubscriber(
            history,
            self.give,
            lambda known: {("r", "a"), *known},
            self.clock,
            self.now_ms,
            lambda realm, channel: int(channel == "z"),
            silent_s=30,
        )

    def now_ms(self) -> int:
        """Of all clocks."""
        return START_MS + int(self.clock.seconds() * 1000)

    def give(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        """To the clients."""
        self.given.append((channel, publication.offset))

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """As the history, which may be away."""
        if self.away:
            done(HistoryResult("", 1, 0, error=Unavailable("away")))
        else:
            self.history.read(wanted, lambda page: done(msgspec.structs.replace(page, epoch=self.epoch)))

    @property
    def epoch(self) -> str:
        return f"log.{self.lineage}"

    def store(self, channel: str, count: int, heard: bool = True) -> None:
        """Some node publishes."""
        batch = [HistoryAppend("r", channel, b"x", self.now_ms(), Retention(messages_max=5000)) for _ in range(count)]

        def done(stored: Sequence[HistoryAppend]) -> None:
            for each in stored:
                if heard:
                    self.told.publication_received(
                        "r", channel, self.epoch, Publication(each.offset, each.at_ms, 0, each.frame)
                    )

        self.history.append(batch, done)

    def test_missed_tail_is_delivered_without_new_publications(self) -> None:
        """What was stored while nobody heard is given though nothing follows; Redis may still be away."""
        self.store("a", 2)
        self.store("b", 1)
        self.told.set_subscribed(False)
        self.store("a", 1200, heard=False)
        self.store("b", 1, heard=False)
        self.away = True
        self.told.set_subscribed(True)
        self.store("a", 1)  # heard, and not given before those
        self.away = False
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual([offset for name, offset in self.given if name == "a"], list(range(1, 1204)))
        self.assertEqual([offset for name, offset in self.given if name == "b"], [1, 2])
        self.store("a", 1)
        self.assertEqual(self.given[-1], ("a", 1204))

    def test_catch_up_pauses_while_disconnected(self) -> None:
        """While nothing is heard Redis is not asked, so a node that has stopped leaves no timer; then it goes on."""
        self.store("a", 1)
        self.told.set_subscribed(False)
        self.store("a", 2, heard=False)
        self.away = True
        self.told.set_subscribed(True)
        self.told.set_subscribed(False)
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.away = False
        self.told.set_subscribed(True)
        self.assertEqual(self.given, [("a", 1), ("a", 2), ("a", 3)])

    def test_publications_before_outage_are_not_replayed(self) -> None:
        """What was stored before the connection was lost is not given: clients have that."""
        self.store("a", 3, heard=False)
        self.clock.advance(60)
        self.told.set_subscribed(False)
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual(self.given, [("a", 4)])

    def test_buffer_during_catch_up_is_bounded(self) -> None:
        """What is told while a channel is read is bounded, and read where it is too much."""
        self.patch(history_subscriber, "BUFFERED_MAX", 10)
        self.store("a", 1)
        self.told.set_subscribed(False)
        self.away = True
        self.told.set_subscribed(True)
        self.store("a", 50)
        self.away = False
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.given, [("a", number) for number in range(1, 52)])

    def test_untracked_channels_catch_up_by_time(self) -> None:
        """Known are so many; of others it is asked what came since."""
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "cdefa":
            self.store(name, 1)
        self.told.set_subscribed(False)
        for name in "cdefa":
            self.store(name, 1, heard=False)
        self.given.clear()
        self.told.set_subscribed(True)
        self.assertEqual(sorted(self.given), [("a", 2), ("f", 2)])

    def test_evicted_position_repeats_nothing(self) -> None:
        """A channel whose position was evicted is caught up from after the publications that were delivered."""
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "abc":
            self.store(name, 1)
        self.told.set_subscribed(False)
        self.clock.advance(1)
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual([offset for name, offset in self.given if name == "a"], [1, 2])

    def test_active_channel_keeps_its_position(self) -> None:
        """The position that has been unused for longest is evicted, not the one that was created first."""
        self.patch(history_subscriber, "CHANNELS_MAX", 2)
        for name in "bcbd":
            self.store(name, 1)
        self.told.set_subscribed(False)
        self.store("b", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual(self.given[-1], ("b", 3))

    def test_catch_up_covers_unnoticed_outage(self) -> None:
        """The catch-up covers the time that it took to notice the loss."""
        self.told.set_subscribed(True)
        self.clock.advance(100)
        self.store("a", 1, heard=False)
        self.clock.advance(30)
        self.told.set_subscribed(False)
        self.told.set_subscribed(True)
        self.assertEqual(self.given, [("a", 1)])

    def test_earlier_outage_is_not_replayed_to_later_subscribers(self) -> None:
        """What a channel missed while it had no subscribers is not delivered after the next outage."""
        followed: set[tuple[str, str]] = set()
        self.told = RedisHistorySubscriber(
            cast(IHistory, self), self.give, lambda known: followed, self.clock, self.now_ms
        )
        self.store("a", 1)
        self.told.set_subscribed(False)
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.clock.advance(3600)
        followed.add(("r", "a"))
        self.lineage = "two"
        self.told.set_subscribed(False)
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual(self.given, [("a", 1), ("a", 3)])

    def test_publication_that_was_already_fetched_is_not_delivered_again(self) -> None:
        """A read can overtake the subscription, because they use different connections."""
        self.store("a", 1)
        self.told.set_subscribed(False)
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.told.publication_received("r", "a", self.epoch, Publication(2, self.now_ms(), 0, b"x"))
        self.assertEqual(self.given, [("a", 1), ("a", 2)])

    def test_offsets_that_a_new_primary_assigned_again_are_delivered(self) -> None:
        """The new primary has only the first two of four publications, and then stores a third."""
        self.store("a", 2)
        for offset in (3, 4):
            self.told.publication_received("r", "a", self.epoch, Publication(offset, self.now_ms(), 0, b"lost"))
        self.told.set_subscribed(False)
        self.clock.advance(1)
        self.lineage = "two"
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual([offset for _, offset in self.given], [1, 2, 3, 4, 3])

    def test_new_primary_with_all_data_repeats_nothing(self) -> None:
        self.store("a", 2)
        self.told.set_subscribed(False)
        self.clock.advance(1)
        self.lineage = "two"
        self.store("a", 1, heard=False)
        self.told.set_subscribed(True)
        self.assertEqual([offset for _, offset in self.given], [1, 2, 3])

    def test_broadcast_from_a_replaced_primary_is_dropped(self) -> None:
        """The earlier epoch is accepted again only when the current primary reports it."""
        self.told.set_subscribed(True)
        self.store("a", 1)
        self.lineage = "two"
        self.store("a", 1)
        self.away = True
        for offset in (2, 3):
            self.told.publication_received("r", "a", "log.one", Publication(offset, self.now_ms(), 0, b"stale"))
        self.away = False
        self.clock.advance(history_subscriber.RETRY_S)
        self.assertEqual(self.given, [("a", 1), ("a", 2)])
        self.lineage = "one"
        self.store("a", 2)
        self.assertEqual([offset for _, offset in self.given], [1, 2, 3, 4])

    def test_partitions_catch_up_independently(self) -> None:
        """A partition that is lost again while it catches up does not hold back the others."""
        self.patch(history_subscriber, "READS_MAX", 1)
        for name in "az":
            self.store(name, 1)
            self.store(name, 1, heard=False)
        self.given.clear()
        self.away = True
        self.told.set_subscribed(True, [1])
        self.told.set_subscribed(False, [1])
        self.clock.advance(history_subscriber.RETRY_S)
        self.away = False
        self.told.set_subscribed(True, [0])
        self.assertEqual(self.given, [("a", 2)])
        self.told.set_subscribed(True, [1])
        self.assertEqual(self.given, [("a", 2), ("z", 2)])
