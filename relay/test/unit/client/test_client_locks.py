"""Tests for the client's locks, leases and elections, on both event loops."""

import asyncio
import contextlib

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred

from relay.client import LeaseLost
from relay.client.coordination import leases
from relay.config.auth import Permit
from relay.errors import BadName, ConfigError, Conflict, DeadlineExceeded, Denied, Unavailable
from relay.test.support.fixtures.coordination import CoordinationCase, OnAsyncio
from relay.util.coroutines import run_eagerly

TTL_S = 2


class LockCase(CoordinationCase):
    def setUp(self):
        super().setUp()
        self.events = []
        self.times = {}

    def hold(self, name, lock, seconds=1000):
        """Hold ``lock`` in the background, and record when the block begins and ends."""

        async def run():
            async with lock:
                self.record(f"{name} in")
                try:
                    await self.sleep(seconds)
                finally:
                    self.record(f"{name} out")

        holding = self.start(run())
        self.pass_time(0.2)
        return holding

    def record(self, event):
        self.events.append(event)
        self.times[event] = self.clock.seconds()

    def lock(self, client=None, **options):
        return (client or self.client).lock("job", ttl_s=TTL_S, **options)

    def revoke(self, lock):
        self.wait(self.other.call("$raft.lease_revoke", {"lease": lock.id}))


class LockTests(LockCase):
    def test_holders_take_turns_in_order(self):
        locks = {"a": self.lock(), "b": self.lock(self.other), "c": self.lock()}
        for name, lock in locks.items():
            last = self.hold(name, lock, 1)
        self.result_of(last)
        self.assertEqual(self.events, ["a in", "a out", "b in", "b out", "c in", "c out"])
        self.assertLess(self.times["b in"] - self.times["a out"], 0.2)
        self.assertTrue(locks["a"].token < locks["b"].token < locks["c"].token)

    def test_lock_is_renewed_across_reconnections_and_leaders(self):
        self.hold("a", self.lock())
        self.hold("b", self.lock(self.other))
        self.connection.abort()
        self.cluster.lead(3)
        self.pass_time(3 * TTL_S)
        self.assertEqual(self.events, ["a in"])

    def test_cut_off_holder_is_cancelled_before_its_successor_starts(self):
        holding = self.hold("a", self.lock())
        self.hold("b", self.lock(self.other))
        self.cluster.cut.add(2)
        error = self.assertRaises(LeaseLost, self.result_of, holding, within_s=TTL_S)
        self.assertIn("the lock 'job' was lost: it was not renewed within 2 s", str(error))
        self.until(lambda: "b in" in self.events, within_s=1)
        self.assertEqual(self.events, ["a in", "a out", "b in"])

    def test_time_is_counted_from_sending_the_renewal(self):
        holding = self.hold("a", self.lock())
        self.connection.frozen = True
        self.pass_time(0.8)  # The node applies the renewal that is sent at 0.5 s, and its reply is late.
        self.cluster.cut.add(2)
        self.connection.frozen = False
        self.assertRaises(LeaseLost, self.result_of, holding)
        self.assertTrue(TTL_S < self.times["a out"] - self.times["a in"] < 0.5 + TTL_S)

    def test_suspension_of_the_host_counts(self):
        holding = self.hold("a", self.lock())
        self.connection.frozen = True
        now = leases.suspended_s()
        self.patch(leases, "suspended_s", lambda: now + TTL_S)
        self.assertRaises(LeaseLost, self.result_of, holding, within_s=0.4)

    def test_holder_moves_away_from_a_node_without_a_majority(self):
        self.hold("a", self.lock(self.connect(2, 1)))
        self.pass_time(1)
        self.cluster.cut.add(2)
        self.pass_time(2 * TTL_S)
        self.assertEqual(self.events, ["a in"])

    def test_revoked_lock_is_noticed_at_once(self):
        lock = self.client.lock("job", ttl_s=60)
        holding = self.hold("a", lock)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, holding, within_s=0.2)
        self.assertFalse(lock.held)

    def test_body_that_swallows_the_cancellation_is_cancelled_again(self):
        lock = self.lock()

        async def run():
            async with lock:
                try:
                    await self.sleep(1000)
                except CancelledError, asyncio.CancelledError:
                    await self.sleep(1000)

        holding = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, holding)

    def test_body_that_catches_exceptions_in_a_loop_ends(self):
        lock = self.lock()

        async def run():
            async with lock:
                while True:
                    with contextlib.suppress(Exception):
                        await self.sleep(1000)

        holding = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, holding, within_s=1.2)

    def test_body_that_survives_every_cancellation_is_reported_once(self):
        lock = self.lock()
        reports = []
        self.patch(self.client._driver.runtime, "report", lambda what, error: reports.append(str(error)))

        async def run():
            async with lock:
                for _ in range(5):
                    with contextlib.suppress(BaseException):
                        await self.sleep(1000)

        holding = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, holding)
        self.assertEqual(
            reports, ["the lock 'job' was lost, but its block ignores the cancellation and is still running"]
        )

    def test_body_that_blocks_past_the_deadline_learns_of_it(self):
        async def run():
            async with self.lock():
                self.clock.rightNow += TTL_S

        self.assertRaises(LeaseLost, self.wait, run())

    def test_code_after_a_lost_lock_is_not_cancelled(self):
        lock = self.lock()

        async def run():
            try:
                async with lock:
                    await self.sleep(1000)
            except LeaseLost:
                await self.sleep(2)
                return "finished"

        running = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertEqual(self.result_of(running), "finished")

    def test_losing_the_outer_lock_releases_the_inner_one(self):
        outer = self.lock()
        inner = self.client.lock("inner")

        async def run():
            async with outer, inner:
                await self.sleep(1000)

        running = self.start(run())
        self.until(lambda: inner.held)
        self.revoke(outer)
        self.assertIn("'job'", str(self.assertRaises(LeaseLost, self.result_of, running)))
        self.assertIsNone(self.wait(self.other.election("inner").leader()))

    def test_exception_of_the_body_releases_the_lock(self):
        async def run():
            async with self.lock():
                raise ValueError

        self.assertRaises(ValueError, self.wait, run())
        self.assertIsNone(self.wait(self.other.election("job").leader()))

    def test_cancelled_waiter_leaves_the_queue(self):
        self.hold("a", self.lock(self.other), 1)
        waiting = self.hold("b", self.lock())
        self.hold("c", self.lock())
        waiting.cancel()
        self.assertRaises((CancelledError, asyncio.CancelledError), self.result_of, waiting)
        self.pass_time(0.8)
        self.assertEqual(self.events, ["a in", "a out", "c in"])

    def test_waiter_that_has_lost_its_lease_joins_again(self):
        self.hold("a", self.lock(self.other), 2 * TTL_S)
        self.hold("b", self.lock())
        self.cluster.cut.add(2)
        self.pass_time(TTL_S + 1)
        self.cluster.cut.clear()
        self.until(lambda: "b in" in self.events)
        self.assertEqual(self.events, ["a in", "a out", "b in"])

    def test_wait_s_zero_takes_a_free_lock(self):
        self.hold("a", self.lock(wait_s=0))
        self.assertEqual(self.events, ["a in"])

    def test_wait_s_gives_up(self):
        self.hold("a", self.other.election("job").campaign("the other"))
        error = self.assertRaises(Conflict, self.result_of, self.hold("b", self.lock(wait_s=1)))
        self.assertIn("still held by the other", str(error))

    def test_wait_s_applies_while_the_node_is_silent(self):
        self.connection.frozen = True
        self.assertRaises(DeadlineExceeded, self.result_of, self.hold("a", self.lock(wait_s=3)), within_s=3)

    def test_wait_s_applies_if_the_node_falls_silent_after_the_grant(self):
        lock = self.client.lock("job", ttl_s=60, wait_s=3)
        self.patch(
            lock, "_extend", lambda at, extend=lock._extend: (extend(at), setattr(self.connection, "frozen", True))
        )
        self.assertRaises(DeadlineExceeded, self.result_of, self.hold("a", lock), within_s=3)

    def test_retry_for_s_applies_to_the_first_read_of_an_observer(self):
        self.connection.frozen = True
        leaders = self.client.election("job").observe(retry_for_s=3)
        self.assertIn("retry_for_s", str(self.assertRaises(Unavailable, self.wait, anext(leaders), within_s=3.1)))

    def test_inner_lock_does_not_delay_a_cut_off_outer_block(self):
        async def run():
            async with self.lock():
                try:
                    async with self.client.lock("inner", ttl_s=60):
                        await self.sleep(1000)
                finally:
                    self.record("a out")

        running = self.start(run())
        self.pass_time(0.2)
        self.hold("b", self.lock(self.other))
        self.cluster.cut.add(2)
        self.connection.frozen = True
        self.assertRaises(LeaseLost, self.result_of, running)
        self.until(lambda: "b in" in self.events)
        self.assertEqual(self.events, ["a out", "b in"])

    def test_cancellation_during_the_release_does_not_withdraw_it(self):
        holding = self.hold("a", self.client.lock("job", ttl_s=60), 0.3)
        self.cluster.cut.add(2)
        self.until(lambda: "a out" in self.events)
        holding.cancel()
        self.assertRaises((CancelledError, asyncio.CancelledError), self.result_of, holding)
        self.cluster.cut.clear()
        self.pass_time(1)
        self.assertIsNone(self.wait(self.other.election("job").leader()))

    def test_closing_a_generator_releases_its_lock_even_if_the_client_closes_next(self):
        async def rows():
            async with self.client.lock("job", ttl_s=60):
                yield 1

        async def run():
            async with self.client, contextlib.aclosing(rows()) as generator:
                await anext(generator)

        self.wait(run())
        self.assertIsNone(self.wait(self.other.election("job").leader()))

    def test_closing_the_client_cancels_the_body(self):
        holding = self.hold("a", self.lock())
        self.wait(self.client.close(), within_s=1)
        self.assertRaises(LeaseLost, self.result_of, holding, within_s=0.2)

    def test_denial_is_not_retried(self):
        self.cores[1].permit = Permit(call=("**",))
        self.assertRaises(Denied, self.result_of, self.hold("a", self.lock(self.connect(1))))

    def test_one_object_cannot_be_entered_twice(self):
        lock = self.lock()
        self.hold("a", lock)
        self.assertRaises(ConfigError, self.result_of, self.hold("b", lock))
        self.assertTrue(lock.held)

    def test_slash_in_the_name_is_refused(self):
        self.assertRaises(BadName, self.client.lock, "locks/job")

    def test_keys_of_a_lease_last_as_long_as_the_block(self):
        async def run():
            async with self.client.keys.lease(ttl_s=TTL_S) as lease:
                await self.client.keys.put("alive", 1, lease=lease)
                await self.sleep(2 * TTL_S)
                return len(await self.other.keys.range("alive"))

        self.assertEqual(self.wait(run()), 1)
        self.assertEqual(self.wait(self.other.keys.range("alive")), [])

    def test_observer_sees_each_leader(self):
        seen = []

        async def observe():
            async for leader in self.other.election("job").observe():
                value = None if leader is None else leader.value
                seen.append(value)

        self.start(observe())
        self.until(lambda: seen)
        for name in "ab":
            last = self.hold(name, self.client.election("job").campaign(name), 1)
        self.result_of(last)
        self.pass_time(0.1)
        self.assertEqual(seen, [None, "a", "b", None])


class AsyncioLockTests(OnAsyncio, LockTests):
    def test_cancellation_from_outside_is_not_turned_into_a_loss(self):
        lock = self.lock()

        async def run():
            async with lock:
                try:
                    await self.sleep(1000)
                finally:
                    asyncio.current_task().cancel()
                    await self.sleep(1)

        holding = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(asyncio.CancelledError, self.result_of, holding)


class NestedDeferredTests(LockCase):
    def test_body_that_catches_the_exceptions_of_another_coroutine_ends(self):
        lock = self.lock()

        async def step():
            try:
                await self.sleep(1000)
            finally:
                self.record("step ended")

        async def run():
            async with lock:
                while True:
                    with contextlib.suppress(Exception):
                        await Deferred.fromCoroutine(step())

        holding = self.start(run())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, holding, within_s=1.2)
        self.assertEqual(self.events, ["step ended"] * 2)


class EagerLockTests(LockCase):
    def test_eagerly_started_body_is_cancelled_instead_of_its_caller(self):
        lock = self.lock()
        started = []

        async def body():
            async with lock:
                await self.sleep(1000)

        async def caller():
            started.append(maybeDeferred(lambda: run_eagerly(body())))
            await self.sleep(1000)

        calling = self.start(caller())
        self.until(lambda: lock.held)
        self.revoke(lock)
        self.assertRaises(LeaseLost, self.result_of, started[0])
        self.assertNoResult(calling)
