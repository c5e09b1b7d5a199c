"""Tests for the webhook outbox: ordering, failures, limits and restarts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.outbox.outbox import LOAD_MAX, RELOAD_S, DurableOutbox
from relay.bridges.outbox.partitions import OVERHEAD_BYTES, OutboxBatch, OutboxEntry
from relay.config.store import Store
from relay.core.metrics import DeliveryCounts
from relay.errors import Full, RelayError, Unavailable
from relay.interfaces.records import QueueItem, QueuePut
from relay.store.memory.queues import MemoryQueues
from relay.store.memory.store import MemoryStore
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.webhook import webhook
from relay.util.timer_wheel import TimerWheel


class OutboxHarness:
    """A clock and a store that outlive restarts of the outbox."""

    def __init__(self, **config: Any) -> None:
        self.clock = Clock()
        self.wheel = TimerWheel(self.clock)
        self.wheel.start()
        self.store: Any = MemoryStore(Store(), self.now_ms, lambda size: b"x" * size).queues
        self.config = webhook(**config)
        self.start()

    def now_ms(self) -> int:
        return 1_000_000_000_000 + int(self.clock.seconds() * 1000)

    def start(self) -> None:
        """Start a new outbox on the same store."""
        self.counts = DeliveryCounts()
        self.changes = 0
        self.outbox = DurableOutbox(
            self.config,
            self.store,
            self.wheel,
            now_ms=self.now_ms,
            random=lambda: 1.0,
            later=lambda function: self.clock.callLater(0, function),
            counts=self.counts,
            changed=self.changed,
            losses=Core().hub.losses,
        )
        self.outbox.start()

    def changed(self) -> None:
        self.changes += 1

    def add_events(self, *events: str) -> None:
        """Add events in one reactor iteration. An event's first letter is its partition."""
        for event in events:
            self.outbox.add(event[0], event.encode(), self.now_ms())
        self.clock.advance(0)

    def next(self, **more: bool) -> OutboxBatch:
        group = self.outbox.next_batch(**more)
        assert group is not None
        return group

    def stored_events(self) -> list[str]:
        items: list[QueueItem] = []
        self.store.load("default", "$webhook.w", 0, 10_000, False, items.extend)
        return [entry.frame.decode("latin-1")[-2:] for entry in items]


def events_of(group: OutboxBatch | None) -> list[str]:
    return [] if group is None else [entry.event.decode() for entry in group.entries]


class OrderTests(SynchronousTestCase):
    def test_each_partition_is_sent_in_order(self):
        harness = OutboxHarness(batch_max=3)
        harness.add_events("a1", "a2", "b1", "b2", "c1")
        first = harness.next()
        second = harness.next()
        self.assertEqual((events_of(first), events_of(second)), (["a1", "a2", "b1"], ["c1"]))

        harness.add_events("a3", "d1")
        third = harness.next()
        self.assertEqual(events_of(third), ["d1"])
        self.assertIsNone(harness.outbox.next_batch())

        harness.outbox.delivered(second)
        self.assertIsNone(harness.outbox.next_batch())
        harness.outbox.delivered(first)
        self.assertEqual(events_of(harness.next()), ["a3", "b2"])
        self.assertEqual(harness.stored_events(), ["b2", "a3", "d1"])

    def test_events_of_one_iteration_are_stored_together(self):
        harness = OutboxHarness()
        batches: list[Sequence[QueuePut]] = []
        self.patch(harness.store, "put", lambda batch, done: batches.append(batch))
        for event in ("a1", "a2"):
            harness.outbox.add("a", event.encode(), 0)
        self.assertEqual(batches, [])
        harness.clock.advance(0)
        self.assertEqual([len(stored_batch) for stored_batch in batches], [2])
        self.assertIsNone(harness.outbox.next_batch())
        self.assertEqual({(entry.queue, entry.ordering_key) for entry in batches[0]}, {("$webhook.w", "a")})

    def test_rejected_event_is_isolated_by_splitting(self):
        """The batch is split until the rejected event is alone. Only its partition waits."""
        harness = OutboxHarness()
        harness.add_events("a1", "b1", "c1", "c2", "c3", "d1")

        delivered: list[str] = []
        requests = 0
        while (group := harness.outbox.next_batch()) is not None:
            requests += 1
            if "c2" in events_of(group):
                harness.outbox.failed(group, refused=True)
            else:
                delivered += events_of(group)
                harness.outbox.delivered(group)
        self.assertEqual(sorted(delivered), ["a1", "b1", "c1", "d1"])
        self.assertLess(requests, 12)

        harness.add_events("c4", "d2")
        self.assertEqual(events_of(harness.next()), ["d2"])

        harness.clock.pump([0.05] * 22)
        group = harness.next()
        self.assertEqual((events_of(group), [entry.attempts for entry in group.entries]), (["c2"], [1]))
        harness.outbox.delivered(group)
        self.assertEqual(events_of(harness.next()), ["c3", "c4"])

    def test_backoff_doubles_with_jitter(self):
        harness = OutboxHarness(retry_s_min=1.0, retry_s_max=60.0)
        self.assertEqual([harness.outbox.retry_delay_s(n) for n in (1, 2, 3, 7, 1000)], [1.0, 2.0, 4.0, 60.0, 60.0])
        self.patch(harness.outbox, "_random", lambda: 0.0)
        self.assertEqual(harness.outbox.retry_delay_s(3), 2.0)

    def test_group_is_resent_after_connection_failure(self):
        harness = OutboxHarness()
        harness.add_events("a1", "b1")
        group = harness.next()
        harness.outbox.failed(group, refused=False)
        harness.add_events("a2", "c1")
        self.assertEqual(events_of(harness.next(new=True)), ["c1"])
        self.assertEqual(events_of(harness.next(new=True)), ["a1", "b1"])
        self.assertIsNone(harness.outbox.next_batch())
        harness.outbox.requeue(group)
        self.assertEqual(events_of(harness.next()), ["a1", "b1"])

    def test_failed_groups_are_retried_in_turn(self):
        harness = OutboxHarness(batch_max=1)
        harness.add_events("a1", "b1", "c1")
        groups = [harness.next() for _ in range(3)]
        for group in groups:
            harness.outbox.failed(group, refused=False)

        order = []
        for _ in range(4):
            group = harness.next()
            order += events_of(group)
            harness.outbox.failed(group, refused=False)
        self.assertEqual(order, ["a1", "b1", "c1", "a1"])

    def test_group_that_keeps_failing_is_split(self):
        """A batch is split only if others succeed meanwhile, because otherwise the receiver may simply be down."""
        harness = OutboxHarness()
        harness.add_events("a1", "b1")
        for _ in range(5):
            harness.outbox.failed(harness.next(), refused=False)
        group = harness.next()
        self.assertEqual(events_of(group), ["a1", "b1"])

        harness.add_events("c1")
        harness.outbox.delivered(harness.next())
        harness.outbox.failed(group, refused=False)
        self.assertEqual([events_of(harness.next()), events_of(harness.next())], [["a1"], ["b1"]])


class LimitTests(SynchronousTestCase):
    def test_events_over_pending_limits_are_dropped(self):
        for config in ({"pending_max": 2}, {"pending_bytes_max": 2 * (OVERHEAD_BYTES + 2)}):
            harness = OutboxHarness(**config)
            harness.add_events("a1", "a2", "a3")
            harness.add_events("b1")
            self.assertEqual((harness.counts.waiting, harness.counts.dropped), (2, {"full": 2}))

            harness.outbox.delivered(harness.next())
            harness.add_events("a4")
            self.assertEqual((events_of(harness.next()), harness.counts.dropped), (["a4"], {"full": 2}))

    def test_event_is_dropped_after_attempt_limit(self):
        harness = OutboxHarness(attempts_max=2, batch_max=1)
        harness.add_events("a1", "a2")
        for _ in range(2):
            harness.outbox.failed(harness.next(), refused=True)
            harness.clock.pump([0.05] * 22)
        self.assertEqual(
            (events_of(harness.next()), harness.counts.dropped, harness.stored_events()),
            (["a2"], {"attempts": 1}, ["a2"]),
        )

    def test_events_in_group_exhaust_attempts_separately(self):
        harness = OutboxHarness(attempts_max=2)
        harness.add_events("a1")
        harness.outbox.failed(harness.next(), refused=False)

        harness.outbox.stop()
        harness.start()
        harness.add_events("a2")
        harness.outbox.failed(harness.next(), refused=False)
        self.assertEqual((events_of(harness.next()), harness.counts.dropped), (["a2"], {"attempts": 1}))

    def test_old_events_are_dropped(self):
        harness = OutboxHarness(age_s_max=10.0)
        harness.add_events("a1", "b1")
        harness.outbox.failed(harness.next(), refused=False)
        harness.clock.pump([0.5] * 12)
        harness.add_events("a2")
        harness.clock.pump([0.5] * 9)
        self.assertEqual(
            (events_of(harness.next()), harness.counts.dropped, harness.counts.waiting), (["a2"], {"age": 2}, 1)
        )
        self.assertEqual(harness.stored_events(), ["a2"])
        harness.clock.advance(10.0)
        self.assertEqual(harness.stored_events(), [])

    def create_harness_that_refuses_one_event(self):
        harness = OutboxHarness()

        def put(batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
            batch[0].error = Full("no room")
            MemoryQueues.put(harness.store, batch[1:], lambda stored: done(batch))

        self.patch(harness.store, "put", put)
        return harness

    def test_event_that_the_store_refuses_is_sent_from_memory(self):
        harness = self.create_harness_that_refuses_one_event()
        harness.add_events("a1", "a2")
        harness.outbox.failed(harness.next(), refused=False)
        batch = harness.next()
        self.assertEqual(events_of(batch), ["a1", "a2"])

        harness.outbox.delivered(batch)
        self.assertEqual(harness.counts.waiting, 0)
        self.assertEqual(harness.stored_events(), [])

    def test_refused_durable_event_is_left_to_its_caller(self):
        harness = self.create_harness_that_refuses_one_event()
        entries = [OutboxEntry("a", event, harness.now_ms()) for event in (b"a1", b"a2")]
        self.failureResultOf(harness.outbox.add_durably(entries), Full)
        self.assertEqual(harness.counts.dropped, {})
        self.assertEqual(events_of(harness.next()), ["a2"])
        self.assertEqual(harness.counts.waiting, 1)


class RestartTests(SynchronousTestCase):
    def test_unsettled_events_are_sent_after_restart(self):
        harness = OutboxHarness(batch_max=2)
        harness.add_events("a1", "a2", "a3", "b1")
        harness.outbox.delivered(harness.next())
        harness.outbox.failed(harness.next(), refused=False)

        harness.outbox.stop()
        self.assertIsNone(harness.outbox.next_batch())
        harness.start()
        harness.add_events("a4")
        self.assertEqual(harness.counts.waiting, 3)
        group = harness.next()
        self.assertEqual((events_of(group), [entry.attempts for entry in group.entries]), (["a3", "a4"], [1, 0]))

    def test_stop_stores_last_iterations_events(self):
        harness = OutboxHarness()
        harness.outbox.add("a", b"a1", harness.now_ms())
        harness.outbox.stop()
        self.assertEqual(harness.stored_events(), ["a1"])
        harness.clock.advance(1)
        self.assertEqual(harness.stored_events(), ["a1"])

    def test_large_backlog_is_loaded_in_parts(self):
        harness = OutboxHarness()
        count = LOAD_MAX + 7
        harness.add_events(*["ab"[number % 2] + "x" for number in range(count)])
        harness.outbox.stop()
        harness.start()
        self.assertIsNone(harness.outbox.next_batch())
        harness.clock.advance(0)
        self.assertEqual(harness.counts.waiting, count)
        self.assertEqual(len(events_of(harness.next())), 100)

    def test_loading_resumes_after_failed_read(self):
        harness = OutboxHarness()
        harness.add_events(*["ax"] * (LOAD_MAX + 7))
        harness.outbox.stop()
        harness.start()
        failing = self.patch(harness.store, "load", lambda *args: args[-1](Unavailable("busy")))
        harness.clock.advance(0)
        failing.restore()
        harness.clock.pump([RELOAD_S, 1, 1])
        self.assertEqual(harness.counts.waiting, LOAD_MAX + 7)

    def test_store_cannot_be_read(self):
        """New events wait in memory until a retry succeeds."""
        harness = OutboxHarness()
        harness.add_events("a1")
        harness.outbox.stop()
        load = harness.store.load

        def fails(*args: Any) -> None:
            args[-1](Unavailable("starting"))

        self.patch(harness.store, "load", fails)
        harness.start()
        harness.add_events("a2")
        self.assertIsNone(harness.outbox.next_batch())
        self.assertEqual(len(self.flushLoggedErrors()), 0)

        self.patch(harness.store, "load", load)
        harness.clock.pump([0.5] * 11)
        harness.clock.advance(0)
        self.assertEqual(events_of(harness.next()), ["a1", "a2"])

    def test_outbox_does_not_count_against_client_queues(self):
        harness = OutboxHarness()
        harness.add_events("a1")
        queues = Core().router.queues
        queues.open(harness.store)
        self.assertEqual(queues.registry.queues, {})

    def test_corrupt_event_is_dropped_and_counted(self):
        harness = OutboxHarness()
        harness.store.put(
            [QueuePut("default", "$webhook.w", b"no frame", harness.now_ms(), ordering_key="a")], lambda _: None
        )
        harness.outbox.stop()
        harness.start()
        harness.add_events("a1")
        self.assertEqual((events_of(harness.next()), harness.counts.dropped), (["a1"], {"damaged": 1}))
        self.assertEqual(harness.stored_events(), ["a1"])

    def test_unsettled_delivery_is_repeated_after_restart(self):
        harness = OutboxHarness()
        harness.add_events("a1")

        def settle(batch: Any, done: Any) -> None:
            for entry in batch:
                entry.error = RelayError("disk")
            done(batch)

        self.patch(harness.store, "settle", settle)
        harness.outbox.delivered(harness.next())
        self.assertIsNone(harness.outbox.next_batch())
        harness.start()
        self.assertEqual(events_of(harness.next()), ["a1"])


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("take"), st.sampled_from("abc")),
        st.tuples(st.sampled_from(["send", "delivered", "refused", "unavailable"]), st.integers(0, 5)),
        st.tuples(st.sampled_from(["restart", "wait"]), st.none()),
    ),
    max_size=60,
)


class ModelTests(SynchronousTestCase):
    @given(STEPS, st.integers(1, 4))
    @settings(max_examples=200)
    def test_every_event_is_delivered_in_partition_order(self, steps, batch_max):
        harness = OutboxHarness(batch_max=batch_max)
        sent: list[OutboxBatch] = []
        added: dict[str, list[bytes]] = {partition: [] for partition in "abc"}
        done: dict[str, list[bytes]] = {partition: [] for partition in "abc"}

        def deliver(group: OutboxBatch) -> None:
            for entry in group.entries:
                done[entry.partition].append(entry.event)
            harness.outbox.delivered(group)

        for action, value in steps:
            if action == "take":
                event = f"{value}{len(added[value])}".encode()
                added[value].append(event)
                harness.outbox.add(value, event, harness.now_ms())
                harness.clock.advance(0)
            elif action == "send":
                group = harness.outbox.next_batch(new=value > 2)
                if group is not None:
                    sent.append(group)
            elif action == "wait":
                harness.clock.pump([0.05] * 30)
            elif action == "restart":
                harness.outbox.stop()
                harness.start()
                harness.clock.advance(0)
                sent = []
            elif sent:
                group = sent.pop(value % len(sent))
                if action == "delivered":
                    deliver(group)
                else:
                    harness.outbox.failed(group, refused=action == "refused")
            self.assertEqual(
                len({partition for pending in sent for partition in pending.partitions()}),
                sum(len(pending.partitions()) for pending in sent),
            )

        for group in sent:
            deliver(group)
        for _ in range(12):
            while (group := harness.outbox.next_batch()) is not None:
                deliver(group)
            harness.clock.pump([1.0] * 30)

        self.assertEqual(done, added)
        self.assertEqual((harness.counts.waiting, harness.stored_events(), harness.counts.dropped), (0, [], {}))
        self.assertEqual((len(harness.outbox._partitions), harness.outbox._usage.bytes.used), (0, 0))
