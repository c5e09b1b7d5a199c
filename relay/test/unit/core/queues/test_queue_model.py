"""Runs random operations on queues and checks them against ``relay.test.support.models.queue_model``."""

from __future__ import annotations

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.models.queue_model import STEPS, run


class QueueModelTests(SynchronousTestCase):
    @given(st.lists(STEPS, min_size=5, max_size=60))
    @settings(max_examples=150, suppress_health_check=list(HealthCheck))
    def test_queue_guarantees_hold(self, steps):
        """Nothing is lost or reordered within a key, and only an expired lease or a crash causes a duplicate."""
        run(steps)

    def test_two_ordering_key_backlogs_stay_in_order(self):
        """One key's backlog drains during a read for the other. The messages read later must not overtake."""
        put = ("put", "a", 0, 0, 6)
        steps = [put, put, put, put, ("storm", 0), ("answer",), put, ("put", "b", 0, 0, 8), ("consume", 0, 1)]
        steps += [("store", 1), put, put, put, ("crash",), ("storm", 1), ("vanish", 1), ("storm", 1), put]
        run([*steps, ("consume", 0, 1)])
