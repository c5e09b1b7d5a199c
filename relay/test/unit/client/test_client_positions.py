"""Tests for the positions that the client core tracks in channels with history."""

from __future__ import annotations

from twisted.trial import unittest

from relay.test.support.fixtures.client import ClientHarness
from relay.wire import kinds
from relay.wire.handshake import Position, Subscribed, SubscribeOptions, write


class PositionTests(unittest.TestCase):
    def test_filtered_events_are_skipped_in_a_channel_that_was_empty(self):
        """Removing a filter must not make the client fetch the events that the filter left out."""
        positions = ClientHarness().start().core.positions
        filtered = SubscribeOptions(tags={"a": "b"})
        positions.confirmed("c", filtered, write(kinds.REPLY, Subscribed(None, 0, "-empty"), 1), 0.0)
        positions.confirmed("c", SubscribeOptions(), write(kinds.REPLY, Subscribed(None, 3, "e1"), 2), 0.0)
        self.assertEqual(positions.position("c"), Position(3, "e1"))
