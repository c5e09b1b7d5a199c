"""Tests for uses of ``relay.backend`` that released versions allowed."""

from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Worker


class MockTests(SynchronousTestCase):
    def test_worker_of_a_mock_registers_handlers(self):
        worker = Worker(Mock())
        self.assertIs(worker.job("mail")(print), print)
