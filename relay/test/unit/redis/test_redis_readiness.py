"""Tests for the decision whether a process that may have missed revocations accepts a login."""

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Unavailable
from relay.node.redis.readiness import Readiness


class ReadinessTests(SynchronousTestCase):
    def start(self, grace_s=10):
        self.clock = Clock()
        self.is_connected = True
        self.slow_reply = None
        self.readiness = Readiness(self.read, lambda: self.is_connected, grace_s, self.clock)
        self.readiness.poller.start()
        self.readiness.record_return()
        self.pass_time(1)

    async def read(self):
        if not self.is_connected:
            raise Unavailable("not connected")
        if self.slow_reply is not None:
            await self.slow_reply

    def pass_time(self, seconds):
        self.clock.pump([0.1] * round(seconds * 10))

    def disconnect(self):
        self.is_connected = False
        self.readiness.record_absence()

    def test_connected_process_does_not_delay_logins(self):
        self.start()
        self.pass_time(30)
        self.assertIsNone(self.readiness.check_login())

    def test_login_proceeds_during_the_grace_period(self):
        self.start()
        self.disconnect()
        login = self.readiness.check_login()
        self.pass_time(2)
        self.successResultOf(login)

    def test_login_is_refused_after_the_grace_period(self):
        self.start()
        self.disconnect()
        self.pass_time(11)
        self.assertRaises(Unavailable, self.readiness.check_login)

    def test_failing_reads_alone_end_the_grace_period(self):
        self.start()
        self.is_connected = False
        self.pass_time(13)
        self.assertTrue(self.readiness.is_cut_off)

    def test_zero_keeps_accepting_logins(self):
        self.start(grace_s=0)
        self.disconnect()
        self.pass_time(60)
        self.assertIsNone(self.readiness.check_login())

    def test_returning_process_reads_before_it_accepts(self):
        self.start()
        self.disconnect()
        self.is_connected = True
        self.slow_reply = Deferred()
        login = self.readiness.check_login()
        self.pass_time(3)
        self.assertNoResult(login)
        self.slow_reply.callback(None)
        self.pass_time(0.1)
        self.successResultOf(login)

    def test_login_waits_after_a_pause_that_no_timer_has_noticed(self):
        self.start()
        self.clock.rightNow += 4
        self.assertNoResult(self.readiness.check_login())

    def test_wait_for_a_read_is_limited(self):
        self.start()
        self.slow_reply = Deferred()
        self.readiness.record_absence()
        login = self.readiness.check_login()
        self.pass_time(6)
        self.failureResultOf(login, Unavailable)
