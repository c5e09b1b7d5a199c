"""Tests that password checks are merged and cached, and that many devices can log in despite timeouts and floods."""

from __future__ import annotations

import itertools

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth import password_pool
from relay.core.auth.passwords import hash_password

HERE, THERE = "192.0.2.1", "192.0.2.2"


@attrs.frozen
class Stored:
    """Stands for a hash, without its cost."""

    password: str

    def line(self):
        return self.password

    def verify(self, password):
        return password == self.password


class PoolTests(SynchronousTestCase):
    def setUp(self):
        self.running, self.hashed = [], []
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

    def check(self, stored, password, address=HERE):
        result = self.pool(stored, password, address)
        self.finish_round()
        return self.successResultOf(result)

    def test_identical_checks_are_merged(self):
        results = [self.pool(Stored("a"), "a", HERE) for _ in range(100)]
        results[0].cancel()
        self.failureResultOf(results.pop(0), CancelledError)
        self.finish_round()
        self.assertEqual(([self.successResultOf(each) for each in results], self.hashed), ([True] * 99, ["a"]))

    def test_password_is_remembered_for_its_own_hash_only(self):
        self.check(Stored("a"), "a")
        self.assertTrue(self.pool.is_verified(Stored("a"), "a", THERE))
        self.assertFalse(self.pool.is_verified(Stored("changed"), "a", THERE))
        self.assertFalse(self.pool.is_verified(Stored("a"), "b", THERE))

    def test_memory_does_not_speed_up_guessing(self):
        self.check(Stored("a"), "a")
        self.assertEqual([self.pool.is_verified(Stored("a"), guess, THERE) for guess in "ba"], [False, False])
        self.assertTrue(self.pool.is_verified(Stored("a"), "a", HERE))
        self.assertTrue(self.check(Stored("a"), "a", THERE))
        self.assertTrue(self.pool.is_verified(Stored("a"), "a", THERE))

    def test_many_networks_do_not_speed_up_guessing(self):
        self.check(Stored("a"), "a")
        for number in range(100):
            self.pool.is_verified(Stored("a"), f"guess{number}", f"2001:db8:0:{number}::1")
        self.assertFalse(self.pool.is_verified(Stored("a"), "a", "2001:db8:0:100::1"))
        self.assertTrue(self.check(Stored("a"), "a"))
        self.assertTrue(self.pool.is_verified(Stored("a"), "a", THERE))

    def test_login_from_elsewhere_does_not_give_a_guesser_another_try(self):
        self.check(Stored("a"), "a")
        self.pool.is_verified(Stored("a"), "b", THERE)
        self.check(Stored("a"), "a")
        self.assertFalse(self.pool.is_verified(Stored("a"), "a", THERE))

    def test_outdated_password_is_hashed_once(self):
        self.assertEqual([self.check(Stored("new"), "old") for _ in range(3)], [False] * 3)
        self.assertEqual(self.hashed, ["old"])

    def test_unknown_users_are_not_merged(self):
        stored = hash_password("a", bytes(16), 2, 1, 1)
        self.assertEqual([self.check(stored.decoy(user), "a") for user in "xy"], [False, False])
        self.assertEqual(self.hashed, ["a", "a"])

    def test_wrong_passwords_evict_only_each_other(self):
        self.patch(password_pool, "ATTEMPTS_MAX", 2)
        for password in "abcdb":
            self.check(Stored("a"), password)
        self.assertEqual(self.hashed, list("abcdb"))
        self.assertTrue(self.pool.is_verified(Stored("a"), "a", HERE))

    def test_failure_reaches_the_client_and_is_not_remembered(self):
        result = self.pool(Stored("a"), "a", HERE)
        self.running.pop()[0].errback(MemoryError())
        self.failureResultOf(result, MemoryError)
        self.assertTrue(self.check(Stored("a"), "a"))

    def test_impatient_fleet_gets_in_despite_a_flood_from_its_own_address(self):
        """The devices give up after each round of hashing, whereas the flood waits and grows faster than it drains."""
        outside, guesses = [f"device{number}" for number in range(200)], itertools.count()
        for _ in range(120):
            for _ in range(10):
                self.pool(Stored("victim"), f"guess{next(guesses)}", HERE)
            outside = [each for each in outside if not self.pool.is_verified(Stored(each), each, HERE)]
            attempts = [self.pool(Stored(each), each, HERE) for each in outside]
            self.finish_round()
            for each in attempts:
                each.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
        self.assertEqual(outside, [])
        self.assertEqual(sum(each.startswith("device") for each in self.hashed), 200)
