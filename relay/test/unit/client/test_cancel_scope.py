"""Tests for the scope that cancels the body of a lock, a lease or an election."""

import contextlib
from types import SimpleNamespace

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.client.coordination.cancel_scope import REPEAT_S, Aborted, CancelScope
from relay.test.support.repetitions.census import Census


class AbortTests(SynchronousTestCase):
    def test_scope_is_not_left_in_a_cycle_with_its_error(self):
        clock = Clock()

        def call_at(at_s, function):
            return clock.callLater(at_s - clock.seconds(), function)

        async def body():
            scope = CancelScope(SimpleNamespace(now=clock.seconds, call_at=call_at))
            scope.cancel()
            with contextlib.suppress(CancelledError):
                await Deferred()
            try:
                await Deferred()
            except Aborted as error:
                return scope.close(error)

        with Census(caches=()) as census:
            may_replace_error = Deferred.fromCoroutine(body())
            clock.pump([0, REPEAT_S])
            self.assertTrue(self.successResultOf(may_replace_error))
            self.assertEqual([cycle for cycle in census.collect_cycles() if "CancelScope" in cycle.split()], [])
