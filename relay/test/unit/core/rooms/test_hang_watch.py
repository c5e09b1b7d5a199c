"""Tests for the thread that names a hanging room."""

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.core.rooms import hang_watch
from relay.test.support.polling import wait_until


class HangWatchTests(SynchronousTestCase):
    def test_log_names_the_room_and_its_callback(self):
        self.patch(hang_watch, "POLL_S", 0.001)
        watch = hang_watch.HangWatch()
        watch.running = hang_watch.Callback("game.one", "step")
        self.addCleanup(watch.stop)
        with capturedLogs() as events:
            watch.start()
            wait_until(lambda: events, "the line in the log")
        self.assertIn("game.one is blocking this process in step", formatEvent(events[0]))
