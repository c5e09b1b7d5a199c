"""Tests for the way in which tests read a server's output."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.server_process import ServerProcess


class LogTests(SynchronousTestCase):
    def setUp(self):
        self.server = ServerProcess("shell")
        self.addCleanup(self.server.close)
        self.server.spawn(["sh", "-c", "printf 'first\\nsec'; exec sleep 600"])
        wait_until(lambda: self.server.log_file.read_text() == "first\nsec")

    def test_unfinished_line_of_a_running_server_is_left_out(self):
        self.assertEqual(self.server.log, "first\n")

    def test_unfinished_line_is_included_once_the_server_has_exited(self):
        self.server.kill()
        self.assertEqual(self.server.log, "first\nsec")
