"""Tests that clients do not lose their sessions or connections because a node is behind with its input."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Timing
from relay.core.sessions.resume_window import EXTENSION_S_MAX
from relay.test.support.fixtures.core import Core
from relay.wire import kinds


class BusyNodeTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(Config(timing=Timing(resume_window_s=5)))
        self.client = self.core.connect("ann", features=["resume"], heartbeat_ms=10_000)

    def pass_time(self, seconds, input_delay_s, runnable_s=0.1):
        for _ in range(int(seconds)):
            self.core.hub.overload.record_input_delay(input_delay_s, period_s=1.0, runnable_s=runnable_s)
            self.core.pass_time(1)

    def test_busy_time_does_not_count_against_the_resume_window(self):
        self.client.disconnect()
        self.pass_time(20, input_delay_s=2)
        self.pass_time(4, input_delay_s=0)
        self.assertEqual(len(self.core.hub.sessions), 1)
        self.pass_time(2, input_delay_s=0)
        self.assertEqual(self.core.hub.sessions, {})

    def test_saturation_extends_the_window_even_if_no_input_waits(self):
        self.client.disconnect()
        self.pass_time(20, input_delay_s=0, runnable_s=0.95)
        self.assertEqual(len(self.core.hub.sessions), 1)
        self.pass_time(6, input_delay_s=0)
        self.assertEqual(self.core.hub.sessions, {})

    def test_earlier_overload_does_not_extend_the_window(self):
        self.pass_time(5, input_delay_s=2)
        self.client.disconnect()
        self.pass_time(6, input_delay_s=0)
        self.assertEqual(self.core.hub.sessions, {})

    def test_extension_is_bounded(self):
        self.client.disconnect()
        self.pass_time(EXTENSION_S_MAX + 6, input_delay_s=2)
        self.assertEqual(self.core.hub.sessions, {})

    def test_silent_client_is_closed_only_after_the_node_has_caught_up(self):
        self.pass_time(45, input_delay_s=2)
        self.assertIsNone(self.client.peer.closed)
        self.pass_time(6, input_delay_s=0)
        self.assertEqual(self.client.peer.closed, kinds.IDLE)

    def test_delay_is_reported_as_overload(self):
        self.pass_time(1, input_delay_s=2)
        self.assertEqual([problem.kind for problem in self.core.hub.overload.problems()], ["overload"])
