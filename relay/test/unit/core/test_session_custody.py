"""Tries each event in each state of a session."""

import itertools
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.core.sessions.custody import Custody, CustodyEvent, change_custody

EXPECTED = {
    "HELD": {"START_FILLING": "FILLING", "START_ARRIVING": "ARRIVING", "START_LEAVING": "LEAVING", "LOSE": "LOST"},
    "FILLING": {"FINISH_FILLING": "HELD", "LOSE": "LOST"},
    "ARRIVING": {"ARRIVE": "HELD", "FAIL_TO_ARRIVE": "LOST"},
    "LEAVING": {"STAY": "HELD", "LEAVE": "LEFT", "LOSE": "LOST"},
    "LEFT": {"STOP_FORWARDING": "LEFT", "LOSE": "LOST"},
    "LOST": {"STOP_FORWARDING": "LOST", "LOSE": "LOST"},
}


def session_in(custody):
    return SimpleNamespace(custody=custody, migration=None if custody is Custody.HELD else "old buffer")


class TransitionTests(SynchronousTestCase):
    def test_each_event_in_each_state(self):
        found = {custody.name: {} for custody in Custody}
        for custody, event in itertools.product(Custody, CustodyEvent):
            session = session_in(custody)
            try:
                change_custody(session, event, "new buffer")
            except AssertionError:
                self.assertEqual(session, session_in(custody))
            else:
                found[custody.name][event.name] = session.custody.name
        self.assertEqual(found, EXPECTED)

    def test_session_that_is_held_again_has_no_buffer(self):
        session = session_in(Custody.LEAVING)
        change_custody(session, CustodyEvent.STAY)
        self.assertIsNone(session.migration)

    def test_session_that_starts_to_move_has_its_buffer(self):
        session = session_in(Custody.HELD)
        change_custody(session, CustodyEvent.START_LEAVING, "new buffer")
        self.assertEqual(session.migration, "new buffer")

    def test_session_that_is_lost_after_it_left_keeps_forwarding(self):
        session = session_in(Custody.LEFT)
        change_custody(session, CustodyEvent.LOSE)
        self.assertEqual(session.migration, "old buffer")
