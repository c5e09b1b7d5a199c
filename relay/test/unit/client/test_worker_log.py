"""Tests what a ``Worker`` logs about its connection."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import worker
from relay.client import Changed

FAILURE = ("connecting", "waiting")


class ConnectionLogTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.patch(worker, "monotonic", self.clock.seconds)
        self.log_state = worker._ConnectionLog()

    def levels_after(self, *states):
        with self.assertLogs("relay.backend") as logs:
            for state in states:
                self.log_state(Changed(state, address=None, reason="404 Not Found"))
        return [record.levelname for record in logs.records if "404 Not Found" in record.getMessage()]

    def test_failure_to_connect_is_a_warning_once_a_minute(self):
        self.assertEqual(self.levels_after(*FAILURE, *FAILURE), ["WARNING", "INFO"])
        self.clock.advance(60)
        self.assertEqual(self.levels_after(*FAILURE), ["WARNING"])

    def test_reconnection_is_no_warning(self):
        self.assertEqual(self.levels_after("ready", "waiting", "connecting", "ready"), ["INFO"])
