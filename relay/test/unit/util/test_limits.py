"""Tests for token buckets (``relay.util.token_bucket``) and address allow and deny lists (``relay.util.addresses``)."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.util.addresses import NetworkFilter, is_loopback
from relay.util.token_bucket import TokenBucket


class BucketTests(SynchronousTestCase):
    @given(st.lists(st.tuples(st.floats(0, 0.5), st.integers(1, 20)), min_size=1, max_size=200))
    @settings(max_examples=60)
    def test_waiting_as_advised_keeps_the_rate(self, steps):
        bucket = TokenBucket(rate=10, depth=20, now=0.0)
        now = taken = 0.0
        for pause, amount in steps:
            now += pause
            now += bucket.take(amount, now)
            taken += amount
            self.assertLessEqual(taken, 20 + 10 * now + 1e-6)

    def test_overdraft_returns_wait_time(self):
        bucket = TokenBucket(rate=10, depth=5, now=0.0)
        self.assertEqual(bucket.take(5, 0.0), 0.0)
        self.assertAlmostEqual(bucket.take(5, 0.0), 0.5)
        self.assertEqual(bucket.take(0, 0.5), 0.0)


class AddressListTests(SynchronousTestCase):
    def test_deny_counts_over_allow(self):
        network_filter = NetworkFilter(["10.0.0.0/8", "2001:db8::/32"], ["10.1.0.0/16"])
        self.assertTrue(network_filter.admits("10.2.3.4"))
        self.assertFalse(network_filter.admits("10.1.3.4"))
        self.assertFalse(network_filter.admits("192.0.2.1"))
        self.assertTrue(network_filter.admits("2001:db8::1"))
        self.assertTrue(network_filter.admits("::ffff:10.2.3.4"))
        self.assertFalse(network_filter.admits("::ffff:10.1.3.4"))
        self.assertFalse(network_filter.admits("no address"))
        self.assertTrue(network_filter.admits(""))

    def test_memory_is_bounded(self):
        network_filter = NetworkFilter(deny=["10.0.0.0/8"])
        for number in range(10_000):
            network_filter.admits(f"192.0.{number // 256}.{number % 256}")
        self.assertLessEqual(len(network_filter._verdicts), 4096)

    def test_loopback_and_unix_sockets_are_local(self):
        for address, local in (("127.0.0.1", True), ("::1", True), ("", True), ("192.0.2.1", False), ("x", False)):
            self.assertEqual(is_loopback(address), local)
