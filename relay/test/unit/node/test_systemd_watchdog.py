"""Tests for the keep-alive messages that systemd's watchdog asks for."""

import os

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.node.process import systemd_notify
from relay.node.process.systemd_notify import WatchdogFeeder


class WatchdogFeederTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.sent = []
        self.patch(systemd_notify, "notify_service_manager", self.sent.append)

    def start(self, **environment):
        feeder = WatchdogFeeder(self.clock, environment)
        feeder.start()
        return feeder

    def assert_silent(self, **environment):
        self.start(**environment).lengthen_period()
        self.assertEqual((self.sent, self.clock.getDelayedCalls()), ([], []))

    def test_feeds_four_times_in_each_period(self):
        self.start(WATCHDOG_USEC="8000000", WATCHDOG_PID=str(os.getpid()))
        self.clock.pump([1] * 8)
        self.assertEqual(self.sent, ["WATCHDOG_USEC=8000000", *["WATCHDOG=1"] * 4])

    def test_is_silent_unless_asked(self):
        self.assert_silent()

    def test_ignores_the_watchdog_of_another_process(self):
        self.assert_silent(WATCHDOG_USEC="8000000", WATCHDOG_PID=str(os.getppid()))

    def test_ignores_an_invalid_period(self):
        self.assert_silent(WATCHDOG_USEC="soon")

    def test_restart_never_shortens_the_period(self):
        self.start(WATCHDOG_USEC="3600000000").lengthen_period()
        self.assertEqual(self.sent[-1], "WATCHDOG_USEC=3600000000")
