"""A short run of the soak of a small Raft log."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.log_soak import campaign


class LogSoakTests(SynchronousTestCase):
    def test_writes_continue_beyond_the_limit_and_nothing_is_lost(self):
        figures = campaign(seconds=0, times=1.5, data=0.05)
        self.assertTrue(figures["ok"], figures)
