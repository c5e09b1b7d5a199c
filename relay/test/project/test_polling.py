"""Tests for the polling helpers. Many tests use a wait as their only assertion, so waits must be able to fail."""

import asyncio
from unittest.mock import AsyncMock, Mock

from twisted.internet import reactor
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import TestCase

from relay.errors import Unavailable
from relay.test.support.polling import WaitTimeout, holds_within, until, until_twisted, wait_until, when_available


def run_under_asyncio(coroutine):
    """Use a thread, because the reactor may own the main thread's event loop."""
    return deferToThread(asyncio.run, coroutine)


class PollingTests(TestCase):
    def test_first_true_result_is_returned(self):
        self.assertEqual(wait_until(Mock(side_effect=[None, 0, "ready"])), "ready")

    def test_timeout_names_the_condition(self):
        with self.assertRaisesRegex(WaitTimeout, "waiting for a leader"):
            wait_until(lambda: False, lambda: "a leader", timeout_s=0.02)

    async def test_async_condition_is_awaited(self):
        result = await run_under_asyncio(until(AsyncMock(side_effect=[None, "ready"])))
        self.assertEqual(result, "ready")

    async def test_twisted_form_times_out(self):
        with self.assertRaises(WaitTimeout):
            await until_twisted(reactor, lambda: False, timeout_s=0.02)

    async def test_holds_within_reports_the_outcome(self):
        self.assertTrue(await run_under_asyncio(holds_within(0, lambda: True)))
        self.assertFalse(await run_under_asyncio(holds_within(0.02, lambda: False)))

    async def test_unknown_outcome_is_retried_only_if_allowed(self):
        outcomes = [Unavailable("the link broke", outcome="unknown"), "stored"]
        with self.assertRaises(Unavailable):
            await run_under_asyncio(when_available(AsyncMock(side_effect=outcomes)))

        result = await run_under_asyncio(when_available(AsyncMock(side_effect=outcomes), may_repeat=True))
        self.assertEqual(result, "stored")
