"""Tests that password checks are merged and cached, and that many devices can log in despite timeouts and floods."""

from __future__ import annotations

import itertools

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth import password_pool
from relay.core.auth.passwords import hash_password

ADDRESS = "192.0.2.1"
OTHER_ADDRESS = "192.0.2.2"


@attrs.frozen
class FakeHash:
    """A fake password hash that is free to verify."""

    password: str

    def line(self):
        return self.password

    def verify(self, password):
        return password == self.password


class PoolTests(SynchronousTestCase):
    def setUp(self):
        self.running = []
        self.hashed = []
        self.patch(password_pool, "deferToThreadPool", self.start)
        self.pool = password_pool.PasswordCheckPool(None, None, 2)

    def start(self, reactor, threads, verify, password):
        self.hashed.append(password)
        self.running.append((Deferred(), verify(password)))
        return self.running[-1][0]

    def finish_round(self):
        running, self.running = self.running, []
        for done, result in running:
            done.callback(result)

    def check(self, stored, password, address=ADDRESS):
        result = self.pool(stored, password, address)
        self.finish_round()
        return self.successResultOf(result)

    def test_identical_checks_are_merged(self):
        results = [self.pool(FakeHash("a"), "a", ADDRESS) for _ in range(100)]
        results[0].cancel()
        self.failureResultOf(results.pop(0), CancelledError)
        self.finish_round()
        self.assertEqual(([self.successResultOf(result) for result in results], self.hashed), ([True] * 99, ["a"]))

    def test_password_is_remembered_for_its_own_hash_only(self):
        self.check(FakeHash("a"), "a")
        self.assertTrue(self.pool.is_verified(FakeHash("a"), "a", OTHER_ADDRESS))
        self.assertFalse(self.pool.is_verified(FakeHash("changed"), "a", OTHER_ADDRESS))
        self.assertFalse(self.pool.is_verified(FakeHash("a"), "b", OTHER_ADDRESS))

    def test_memory_does_not_speed_up_guessing(self):
        self.check(FakeHash("a"), "a")
        self.assertEqual([self.pool.is_verified(FakeHash("a"), guess, OTHER_ADDRESS) for guess in "ba"], [False, False])
        self.assertTrue(self.pool.is_verified(FakeHash("a"), "a", ADDRESS))
        self.assertTrue(self.check(FakeHash("a"), "a", OTHER_ADDRESS))
        self.assertTrue(self.pool.is_verified(FakeHash("a"), "a", OTHER_ADDRESS))

    def test_many_networks_do_not_speed_up_guessing(self):
        self.check(FakeHash("a"), "a")
        for number in range(100):
            self.pool.is_verified(FakeHash("a"), f"guess{number}", f"2001:db8:0:{number}::1")
        self.assertFalse(self.pool.is_verified(FakeHash("a"), "a", "2001:db8:0:100::1"))
        self.assertTrue(self.check(FakeHash("a"), "a"))
        self.assertTrue(self.pool.is_verified(FakeHash("a"), "a", OTHER_ADDRESS))

    def test_login_from_elsewhere_does_not_give_a_guesser_another_try(self):
        self.check(FakeHash("a"), "a")
        self.pool.is_verified(FakeHash("a"), "b", OTHER_ADDRESS)
        self.check(FakeHash("a"), "a")
        self.assertFalse(self.pool.is_verified(FakeHash("a"), "a", OTHER_ADDRESS))

    def test_outdated_password_is_hashed_once(self):
        self.assertEqual([self.check(FakeHash("new"), "old") for _ in range(3)], [False] * 3)
        self.assertEqual(self.hashed, ["old"])

    def test_unknown_users_are_not_merged(self):
        stored = hash_password("a", bytes(16), 2, 1, 1)
        self.assertEqual([self.check(stored.decoy(user), "a") for user in "xy"], [False, False])
        self.assertEqual(self.hashed, ["a", "a"])

    def test_wrong_passwords_evict_only_each_other(self):
        self.patch(password_pool, "ATTEMPTS_MAX", 2)
        self.pool = password_pool.PasswordCheckPool(None, None, 2)
        for password in "abcdb":
            self.check(FakeHash("a"), password)
        self.assertEqual(self.hashed, list("abcdb"))
        self.assertTrue(self.pool.is_verified(FakeHash("a"), "a", ADDRESS))

    def test_failure_reaches_the_client_and_is_not_remembered(self):
        result = self.pool(FakeHash("a"), "a", ADDRESS)
        self.running.pop()[0].errback(MemoryError())
        self.failureResultOf(result, MemoryError)
        self.assertTrue(self.check(FakeHash("a"), "a"))

    def test_impatient_fleet_gets_in_despite_a_flood_from_its_own_address(self):
        """The devices give up after each round of hashing, whereas the flood waits and grows faster than it drains."""
        logged_out = [f"device{number}" for number in range(200)]
        guesses = itertools.count()
        for _ in range(120):
            for _ in range(10):
                self.pool(FakeHash("victim"), f"guess{next(guesses)}", ADDRESS)
            logged_out = [
                password for password in logged_out if not self.pool.is_verified(FakeHash(password), password, ADDRESS)
            ]
            attempts = [self.pool(FakeHash(password), password, ADDRESS) for password in logged_out]
            self.finish_round()
            for attempt in attempts:
                attempt.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
        self.assertEqual(logged_out, [])
        self.assertEqual(sum(password.startswith("device") for password in self.hashed), 200)
