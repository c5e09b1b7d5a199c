"""Tests when a ``Poller`` runs."""

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Unavailable
from relay.redis.state.poller import INTERVAL_S, RETRY_S, Poller


class PollerTests(SynchronousTestCase):
    def start(self, **options):
        """Start a poller, and leave its first run unfinished."""
        self.clock = Clock()
        self.runs = []
        self.poller = Poller(self.poll, self.clock, **options)
        self.poller.start()
        self.clock.advance(0)

    def poll(self):
        self.runs.append(Deferred())
        return self.runs[-1]

    def finish_run(self):
        self.runs[-1].callback(None)

    def timers(self):
        return [call.getTime() for call in self.clock.getDelayedCalls()]

    def run_between_beats(self):
        self.finish_run()
        self.poller.wake()
        self.clock.advance(0.25)
        self.finish_run()

    def test_returns_to_the_beat(self):
        self.start(interval_s=1)
        self.run_between_beats()
        self.assertEqual(self.timers(), [1])

    def test_unaligned_poller_waits_for_a_whole_interval(self):
        self.start(interval_s=1, is_aligned=False)
        self.run_between_beats()
        self.assertEqual(self.timers(), [1.25])

    def test_has_no_timer_without_an_interval(self):
        self.start(interval_s=None)
        self.finish_run()
        self.assertEqual(self.timers(), [])

    def test_wakes_after_a_rest_share_one_immediate_run(self):
        self.start(interval_s=None)
        self.finish_run()
        self.clock.advance(60)
        self.poller.wake()
        self.poller.wake()
        self.assertEqual(self.timers(), [60])

    def test_wake_during_a_run_takes_effect_after_it(self):
        self.start(interval_s=None)
        self.poller.wake()
        self.assertEqual(self.timers(), [])
        self.finish_run()
        self.assertEqual(self.timers(), [0])

    def test_stopped_poller_cannot_be_woken(self):
        self.start(interval_s=None)
        self.finish_run()
        self.poller.stop()
        self.poller.wake()
        self.assertEqual(self.timers(), [])

    def test_failed_run_is_repeated_without_an_interval(self):
        self.start(interval_s=None)
        self.runs[-1].errback(Unavailable("down"))
        self.assertEqual(self.timers(), [RETRY_S])

    def test_run_with_a_bug_is_repeated_without_an_interval(self):
        self.start(interval_s=None)
        self.runs[-1].errback(KeyError())
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual(self.timers(), [INTERVAL_S])
