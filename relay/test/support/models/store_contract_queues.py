"""Contract tests for stores of queues and last-seen times. ``store_contract`` explains how to use them."""

from __future__ import annotations

from typing import Any

from zope.interface.verify import verifyObject

from relay.errors import Conflict, Full, NotFound
from relay.interfaces import IPresence, IQueueStore
from relay.interfaces.last_runs import CORRECTED_S, describe_run, key_of_run
from relay.interfaces.records import (
    ACKED,
    DEAD,
    PRIORITY_DEFAULT,
    REMOVED,
    RETRY,
    REVIVED,
    QueueSettlement,
    QueueState,
    job_reference,
)
from relay.store.quota import OVERHEAD_BYTES
from relay.test.support.models.store_contract import ODD_FRAMES, Contract


class QueueContract(Contract):
    """The contract of every ``IQueueStore`` implementation."""

    async def test_queue_interface(self) -> None:
        verifyObject(IQueueStore, self.store().queues)

    async def test_messages_are_numbered_per_queue_and_realm(self) -> None:
        store = self.store()
        batch = [self.message(b"%d" % n, "qp"[n % 2], "rs"[n % 3 == 0]) for n in range(30)]
        await self.put(store, *batch[:11])
        await self.put(store, *batch[11:])
        for realm in "rs":
            for queue in "qp":
                puts = [put for put in batch if (put.realm, put.queue) == (realm, queue)]
                self.assertEqual([put.number for put in puts], list(range(1, len(puts) + 1)))

    def reference(self, key: str) -> str:
        return job_reference(self.message().queue, key)

    async def test_messages_that_follow_a_refused_one_are_not_stored(self) -> None:
        store = self.store()
        batch = [
            self.message(key="a"),
            self.message(key="b", follows=self.reference("a")),
            self.message(key="c", follows=self.reference("b"), queue_bytes_max=1),
            self.message(key="a", follows=self.reference("c")),
            self.message(key="d", follows=self.reference("a")),
            self.message(key="independent"),
        ]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.number for put in batch], [1, 2, 0, 0, 0, 3])
        self.assertEqual([type(put.error) for put in batch[2:5]], [Full, Conflict, Conflict])

    async def test_message_is_stored_only_directly_behind_the_one_that_it_follows(self) -> None:
        store = self.store()
        for earlier in ([], [self.message(key="other")], [self.message(queue="other", key="a")]):
            follower = self.message(key="b", follows=self.reference("a"))
            await self.ask(store, store.queues.put, [*earlier, follower])
            self.assertIsInstance(follower.error, Conflict)

    async def test_message_may_follow_a_duplicate(self) -> None:
        store = self.store()
        first, repeated = (self.message(key="a", key_until_ms=self.now_ms + 10**6) for _ in range(2))
        await self.put(store, first)
        self.assertEqual(await self.put(store, repeated, self.message(key="b", follows=self.reference("a"))), [1, 2])

    async def test_fields_round_trip(self) -> None:
        store = self.store()
        later = self.now_ms + 10**6
        batch = [
            self.message(frame, due_ms=later, expires_ms=later * (n % 2), priority=n % 3, ordering_key='k",é' * (n % 2))
            for n, frame in enumerate(ODD_FRAMES)
        ]
        await self.put(store, *batch, self.message(b"plain"))

        items = await self.load(store)
        for item, put in zip(items, batch, strict=False):
            self.assertEqual(
                (item.number, item.at_ms, item.due_ms, item.expires_ms, item.priority, item.ordering_key, item.frame),
                (put.number, put.at_ms, put.due_ms, put.expires_ms, put.priority, put.ordering_key, put.frame),
            )
            self.assertEqual((item.deliveries, item.reason), (0, ""))
        self.assertEqual((items[-1].priority, items[-1].frame), (PRIORITY_DEFAULT, b"plain"))

    async def test_load_respects_range_and_limit(self) -> None:
        store = self.store()
        await self.put(store, *[self.message() for _ in range(9)])
        self.assertEqual(await self.numbers(store, after=2, limit=3), [3, 4, 5])
        self.assertEqual(await self.numbers(store, after=9), [])
        self.assertEqual(await self.numbers(store, limit=0), [])
        self.assertEqual(await self.numbers(store, queue="other"), [])

    async def test_acknowledged_message_is_removed(self) -> None:
        store = self.store()
        await self.put(store, *[self.message() for _ in range(3)])
        for number in (2, 1, 3):
            self.assertEqual((await self.settle(store, number, ACKED)).error, None)
        self.assertEqual(await self.numbers(store), [])
        self.assertEqual(await self.put(store, self.message()), [4])

    async def test_one_batch_settles_many_queues(self) -> None:
        store = self.store()
        await self.put(store, *[self.message(queue=f"q{n % 5}") for n in range(50)])
        batch = [
            QueueSettlement("r", f"q{n % 5}", n // 5 + 1, (ACKED, RETRY, DEAD)[n % 3], reason="r") for n in range(45)
        ]
        await self.ask(store, store.queues.settle, batch)
        self.assertEqual([settlement.error for settlement in batch], [None] * 45)

        remaining: dict[str, list[int]] = {f"q{n}": [] for n in range(5)}
        for n in range(50):
            if n >= 45 or n % 3 == 1:
                remaining[f"q{n % 5}"].append(n // 5 + 1)
        self.assertEqual({queue: await self.numbers(store, queue=queue) for queue in remaining}, remaining)

    async def test_second_settlement_is_not_found(self) -> None:
        store = self.store()
        await self.put(store, self.message())
        batch = [QueueSettlement("r", "q", 1, ACKED), QueueSettlement("r", "q", 1, ACKED)]
        await self.ask(store, store.queues.settle, batch)
        self.assertEqual([type(settlement.error) for settlement in batch], [type(None), NotFound])
        self.assertIsInstance((await self.settle(store, 1, ACKED)).error, NotFound)

    async def test_unknown_message_is_not_found(self) -> None:
        store = self.store()
        await self.put(store, self.message())
        for action in (ACKED, RETRY, DEAD, REVIVED, REMOVED):
            for queue, number in (("q", 2), ("other", 1), ("q", 0), ("q", 2**63 - 1)):
                settle = await self.settle(store, number, action, queue)
                self.assertIsInstance(settle.error, NotFound, (action, queue, number))
        self.assertEqual(await self.numbers(store), [1])

    async def test_settle_callback_is_optional(self) -> None:
        store = self.store()
        await self.put(store, self.message(), self.message())
        store.queues.settle([QueueSettlement("r", "q", 1, ACKED)], None)
        self.assertEqual((await self.settle(store, 2, ACKED)).error, None)
        self.assertEqual(await self.numbers(store), [])

    async def test_postponed_message_stays_queued(self) -> None:
        store = self.store()
        await self.put(store, self.message(b"m"), self.message())
        await self.settle(store, 1, RETRY, deliveries=3, due_ms=self.now_ms + 500)
        item, other = await self.load(store)
        self.assertEqual((item.deliveries, item.due_ms, item.frame), (3, self.now_ms + 500, b"m"))
        self.assertEqual((other.deliveries, other.due_ms), (0, 0))

    async def fail_once(self) -> Any:
        """Return a store whose only message is waiting for a retry."""
        store = self.store()
        await self.put(store, self.message())
        await self.settle(store, 1, RETRY, deliveries=1, reason="first")
        return store

    async def test_retry_replaces_the_last_error(self) -> None:
        store = await self.fail_once()
        await self.settle(store, 1, RETRY, deliveries=2, reason="zweiter Fehler \N{SNOWMAN}")
        (item,) = await self.load(store)
        self.assertEqual((item.deliveries, item.last_error, item.reason), (2, "zweiter Fehler \N{SNOWMAN}", ""))

    async def test_retry_without_a_reason_keeps_the_last_error(self) -> None:
        store = await self.fail_once()
        await self.settle(store, 1, RETRY, deliveries=1)
        self.assertEqual([item.last_error for item in await self.load(store)], ["first"])

    async def test_dead_letter_has_no_last_error(self) -> None:
        store = await self.fail_once()
        await self.settle(store, 1, DEAD, deliveries=2, reason="last")
        (item,) = await self.load(store, dead=True)
        self.assertEqual((item.reason, item.last_error), ("last", ""))

    async def test_requeued_dead_letter_has_no_last_error(self) -> None:
        store = await self.fail_once()
        await self.settle(store, 1, DEAD, deliveries=2, reason="last")
        await self.settle(store, 1, REVIVED)
        self.assertEqual([item.last_error for item in await self.load(store)], [""])

    async def test_new_message_does_not_inherit_a_last_error(self) -> None:
        store = await self.fail_once()
        await self.settle(store, 1, ACKED)
        await self.put(store, self.message())
        self.assertEqual([item.last_error for item in await self.load(store)], [""])

    async def test_dead_letter_is_stored_and_revived(self) -> None:
        store = self.store()
        await self.put(store, self.message(b"m", ordering_key="o", priority=2), self.message())
        self.assertEqual((await self.settle(store, 1, DEAD, deliveries=5, reason="too often")).error, None)
        self.assertEqual(await self.numbers(store), [2])
        (item,) = await self.load(store, dead=True)
        self.assertEqual((item.number, item.deliveries, item.reason, item.frame), (1, 5, "too often", b"m"))
        self.assertIsInstance((await self.settle(store, 1, ACKED)).error, NotFound)

        self.assertEqual((await self.settle(store, 1, REVIVED)).error, None)
        self.assertEqual(await self.numbers(store, dead=True), [])
        item, _ = await self.load(store)
        self.assertEqual((item.number, item.deliveries, item.reason, item.ordering_key), (1, 0, "", "o"))
        self.assertEqual((item.priority, item.frame), (2, b"m"))

    async def test_remove_deletes_only_dead_letters(self) -> None:
        store = self.store()
        await self.put(store, self.message(), self.message())
        self.assertIsInstance((await self.settle(store, 1, REMOVED)).error, NotFound)
        await self.settle(store, 1, DEAD)
        self.assertEqual((await self.settle(store, 1, REMOVED)).error, None)
        self.assertEqual(await self.numbers(store, dead=True), [])
        self.assertEqual(await self.numbers(store), [2])

    async def test_expired_message_is_skipped(self) -> None:
        """An expired message is skipped immediately and removed later. Dead and revived messages do not expire."""
        store = self.store()
        await self.put(store, *[self.message(expires_ms=self.now_ms + 10) for _ in range(3)], self.message())
        await self.settle(store, 1, DEAD)
        self.now_ms += 10
        self.assertEqual(await self.numbers(store), [4])
        self.assertEqual((await self.settle(store, 2, DEAD, reason="expired")).error, None)

        self.now_ms += 60_000
        await self.trimmed(store)
        self.assertEqual((await self.states(store))["r", "q"].waiting, 1)
        self.assertIsInstance((await self.settle(store, 3, ACKED)).error, NotFound)
        self.assertEqual(await self.numbers(store, dead=True), [1, 2])

        await self.settle(store, 1, REVIVED)
        await self.trimmed(store)
        self.assertEqual(await self.numbers(store), [1, 4])

    async def test_states_list_nonempty_and_paused_queues(self) -> None:
        store = self.store()
        await self.put(store, *[self.message(bytes(10)) for _ in range(4)], self.message(queue="p", realm="s"))
        await self.put(store, self.message(queue="empty"))
        await self.settle(store, 1, ACKED, "empty")
        await self.settle(store, 1, ACKED)
        await self.settle(store, 3, DEAD)
        await self.ask(store, store.queues.pause, "r", "paused", True)
        self.assertEqual(
            await self.states(store),
            {
                ("r", "q"): QueueState("r", "q", 2, 1, 3 * (OVERHEAD_BYTES + 10), 2, 4),
                ("s", "p"): QueueState("s", "p", 1, 0, OVERHEAD_BYTES + 1, 1, 1),
                ("r", "paused"): QueueState("r", "paused", 0, 0, 0, 0, 0, True),
            },
        )

    async def test_pause_persists_until_lifted(self) -> None:
        """A pause persists until it is lifted, and unpausing an unknown queue does not create it."""
        store = self.store(queues_max=1)
        self.assertEqual(await self.ask(store, store.queues.pause, "r", "none", False), None)
        await self.put(store, self.message())
        await self.ask(store, store.queues.pause, "r", "q", True)
        self.assertEqual((await self.states(store))["r", "q"].paused, True)
        await self.ask(store, store.queues.pause, "r", "q", False)
        self.assertEqual((await self.states(store))["r", "q"].paused, False)
        self.assertIsInstance(await self.ask(store, store.queues.pause, "r", "p", True), Full)

    async def test_purge_removes_waiting_or_dead_messages(self) -> None:
        store = self.store()
        await self.put(store, *[self.message() for _ in range(6)])
        for number in (2, 3):
            await self.settle(store, number, DEAD)

        self.assertEqual(await self.ask(store, store.queues.purge, "r", "q", False), 4)
        self.assertEqual(await self.numbers(store), [])
        self.assertEqual(await self.numbers(store, dead=True), [2, 3])

        await self.settle(store, 3, REVIVED)
        self.assertEqual(await self.put(store, self.message()), [7])
        await self.trimmed(store)
        self.assertEqual(await self.numbers(store), [3, 7])

        self.assertEqual(await self.ask(store, store.queues.purge, "r", "q", True), 1)
        await self.trimmed(store)
        self.assertEqual(await self.numbers(store, dead=True), [])
        self.assertEqual(await self.ask(store, store.queues.purge, "r", "other", False), 0)
        self.assertEqual((await self.states(store))["r", "q"].waiting, 2)

    async def test_repeated_key_returns_first_number(self) -> None:
        """Repeating an idempotency key within its window returns the first number, even if that message is gone."""
        store = self.store()
        until = self.now_ms + 1000
        await self.put(store, self.message(), self.message(key="k", key_until_ms=until))
        await self.settle(store, 2, ACKED)
        again = self.message(key="k", key_until_ms=until)
        self.assertEqual(await self.put(store, again), [2])
        self.assertEqual(again.repeated, True)
        self.assertEqual(await self.numbers(store), [1])

        self.now_ms += 1000
        self.assertEqual(await self.put(store, self.message(key="k", key_until_ms=self.now_ms + 9)), [3])

    async def test_key_reused_for_other_content_is_rejected(self) -> None:
        store = self.store()
        until = self.now_ms + 1000
        batch = [self.message(key="k", key_until_ms=until, digest=digest) for digest in (7, 7, 8, 0)]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.repeated for put in batch], [False, True, False, True])
        self.assertIsInstance(batch[2].error, Conflict)
        self.assertEqual(await self.numbers(store), [1])

    async def is_run_stored(self, store: Any, due_s: int, schedule: str = "nightly") -> bool:
        put = self.message(key=key_of_run(schedule, due_s), key_until_ms=self.now_ms + 1000)
        describe_run(put)
        await self.put(store, put)
        return not put.repeated

    async def test_schedule_stores_only_runs_after_its_last_one(self) -> None:
        store = self.store()
        now_s = self.now_ms // 1000
        stored = [await self.is_run_stored(store, now_s - age_s) for age_s in (2, 2, 3, 0, 1, 2)]
        self.assertEqual(stored, [True, False, False, True, False, False])
        self.assertEqual(await self.numbers(store), [1, 2])

    async def test_schedules_of_one_queue_are_independent(self) -> None:
        store = self.store()
        await self.is_run_stored(store, self.now_ms // 1000)
        self.assertTrue(await self.is_run_stored(store, self.now_ms // 1000, "other"))

    async def test_last_run_outlasts_the_limits_of_keys_and_queues(self) -> None:
        store = self.store(keys_max=1, queues_max=1)
        due_s = self.now_ms // 1000
        await self.is_run_stored(store, due_s)
        await self.settle(store, 1, ACKED)
        for number in range(2, 5):
            await self.put(store, self.message(key=f"k{number}", key_until_ms=self.now_ms + 2000))
            await self.settle(store, number, ACKED)
        await self.trimmed(store)
        self.now_ms += 400 * 86_400_000
        await self.trimmed(store)
        self.assertFalse(await self.is_run_stored(store, due_s))

    async def test_last_run_in_the_future_counts_unless_the_clock_was_far_ahead(self) -> None:
        store = self.store()
        now_s = self.now_ms // 1000
        await self.is_run_stored(store, now_s + CORRECTED_S)
        self.assertFalse(await self.is_run_stored(store, now_s))
        await self.is_run_stored(store, now_s + CORRECTED_S + 1)
        self.assertEqual([await self.is_run_stored(store, now_s) for _ in range(2)], [True, False])

    async def check_key_of_an_earlier_release(self) -> None:
        """Check that a run's expiring key becomes the schedule's last run. Only a durable store can have one."""
        store = self.store()
        due_s = self.now_ms // 1000
        await self.put(store, self.message(key=f"$schedule\nnightly\n{due_s}", key_until_ms=self.now_ms + 1000))
        self.assertFalse(await self.is_run_stored(store, due_s))
        self.now_ms += 86_400_000
        await self.trimmed(store)
        self.assertFalse(await self.is_run_stored(store, due_s))

    async def test_queue_bytes_are_limited(self) -> None:
        """A message's ``queue_bytes_max`` limits the size of its queue, including dead letters."""
        store = self.store()
        limit = 2 * (OVERHEAD_BYTES + 50)
        batch = [self.message(bytes(50), queue_bytes_max=limit) for _ in range(3)]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.number for put in batch], [1, 2, 0])
        self.assertIsInstance(batch[2].error, Full)

        await self.settle(store, 1, DEAD)
        refused = self.message(bytes(50), queue_bytes_max=limit)
        await self.ask(store, store.queues.put, [refused])
        self.assertIsInstance(refused.error, Full)
        self.assertEqual(await self.put(store, self.message(bytes(50), "other", queue_bytes_max=limit)), [1])

        await self.settle(store, 2, ACKED)
        self.assertEqual(await self.put(store, self.message(bytes(50), queue_bytes_max=limit)), [3])

    async def test_freed_bytes_do_not_lift_the_limit_of_the_queue(self) -> None:
        store = self.store()
        refused = self.message(bytes(50), queue_bytes_max=OVERHEAD_BYTES, freed_bytes=1000)
        await self.ask(store, store.queues.put, [refused])
        self.assertIsInstance(refused.error, Full)

    async def test_replacement_needs_room_only_for_its_growth(self) -> None:
        job_bytes = OVERHEAD_BYTES + 100
        store = self.store(realm_bytes_max=job_bytes + 10)
        await self.put(store, self.message(bytes(100)))
        batch = [self.message(bytes(size), "results", freed_bytes=job_bytes) for size in (111, 110, 101, 100)]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.number for put in batch], [0, 1, 0, 2])

    async def test_queues_and_histories_share_realm_limit(self) -> None:
        store = self.store(realm_bytes_max=3 * (OVERHEAD_BYTES + 100))
        await self.append(store, self.publication(bytes(100)))
        batch = [self.message(bytes(100)) for _ in range(3)]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([put.number for put in batch], [1, 2, 0])
        self.assertIsInstance(batch[2].error, Full)
        await self.settle(store, 1, ACKED)
        self.assertEqual(await self.append(store, self.publication(bytes(100))), [2])

    async def test_queue_over_limit_is_rejected(self) -> None:
        store = self.store(queues_max=2)
        batch = [self.message(queue=name) for name in "abc"]
        await self.ask(store, store.queues.put, batch)
        self.assertEqual([type(put.error) for put in batch], [type(None), type(None), Full])

    async def test_empty_queues_are_evicted(self) -> None:
        """Near ``queues_max``, empty queues are evicted unless paused or holding keys. Numbers are never reused."""
        store = self.store(queues_max=10)
        await self.put(store, *[self.message(queue=f"q{n % 8}") for n in range(24)], self.message(queue="full"))
        key: dict[str, Any] = {"key": "k", "key_until_ms": self.now_ms + 1000}
        await self.put(store, self.message(queue="keyed", **key))
        await self.settle(store, 1, ACKED, "keyed")
        for n in range(8):
            for number in (1, 2, 3):
                await self.settle(store, number, ACKED, f"q{n}")
        await self.ask(store, store.queues.pause, "r", "q0", True)

        refused = self.message(queue="new")
        await self.ask(store, store.queues.put, [refused])
        self.assertIsInstance(refused.error, Full)

        await self.trimmed(store)
        self.assertEqual(await self.put(store, self.message(queue="new"), self.message(queue="q3")), [4, 4])
        self.assertEqual(await self.put(store, self.message(queue="q0"), self.message(queue="full")), [4, 2])
        self.assertEqual(await self.put(store, self.message(queue="keyed", **key)), [1])
        self.assertEqual((await self.states(store))["r", "q0"].paused, True)

    async def test_operations_complete_in_order(self) -> None:
        store = self.store()
        await self.put(store, *[self.message() for _ in range(20)])
        order: list[int] = []
        for n in range(20):
            store.queues.put([self.message(context=2 * n)], lambda batch: order.append(batch[0].context))
            settle = QueueSettlement("r", "q", n + 1, ACKED, context=2 * n + 1)
            store.queues.settle([settle], lambda batch: order.append(batch[0].context))
        waited = self.settled(store)
        if waited is not None:
            await waited
        self.assertEqual(order, list(range(40)))
        self.assertEqual(await self.numbers(store), list(range(21, 41)))


class PresenceContract(Contract):
    """The contract of every ``IPresence`` implementation."""

    async def test_presence_interface(self) -> None:
        verifyObject(IPresence, self.store().presence)

    async def test_latest_seen_time_is_returned(self) -> None:
        store = self.store()
        store.presence.seen([("r", "u", 5), ("r", "v", 6), ("s", "u", 7), ("r", "u", 4)])
        for _ in range(2):
            for realm, user, at_ms in (("r", "u", 5), ("r", "v", 6), ("s", "u", 7), ("s", "v", 0), ("t", "u", 0)):
                self.assertEqual(await self.ask(store, store.presence.last_seen, realm, user), at_ms)
            await self.trimmed(store)
        store.presence.seen([("r", "u", 9)])
        await self.trimmed(store)
        self.assertEqual(await self.ask(store, store.presence.last_seen, "r", "u"), 9)

    async def test_least_recently_seen_users_are_evicted(self) -> None:
        store = self.store(users_max=3)
        store.presence.seen([("r", f"u{n}", 100 + n) for n in range(5)] + [("s", "u", 1)])
        await self.trimmed(store)
        times_ms = [await self.ask(store, store.presence.last_seen, "r", f"u{n}") for n in range(5)]
        self.assertEqual(times_ms, [0, 0, 102, 103, 104])
        self.assertEqual(await self.ask(store, store.presence.last_seen, "s", "u"), 1)
