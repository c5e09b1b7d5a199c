"""Tests for uses of ``relay.backend`` that released versions allowed."""

import pickle
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Worker, results


class PickleTests(SynchronousTestCase):
    def test_results_name_the_module_that_earlier_versions_have(self):
        for result in (
            results.LoggedOut(1),
            results.Published(1),
            results.Pushed(1),
            results.Enqueued(1),
            results._Tracked(1, handle="handle"),
            results.CreatedRoom("room", "code"),
            results.RoomList([results.RoomSummary("room", 1, 2, 0, locked=False, private=False, properties={})]),
        ):
            pickled = pickle.dumps(result)
            self.assertIn(b"relay.backend.api", pickled)
            self.assertNotIn(b"relay.backend.results", pickled)
            self.assertEqual(pickle.loads(pickled), result)


class MockTests(SynchronousTestCase):
    def test_worker_of_a_mock_registers_handlers(self):
        worker = Worker(Mock())
        self.assertIs(worker.job("mail")(print), print)
