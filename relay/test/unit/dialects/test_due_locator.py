"""Tests for the names of the Redis keys and channels that relay shares with due."""

from __future__ import annotations

from unittest.mock import Mock

from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.due import locator
from relay.config.due import DueLocator


class KeyTests(SynchronousTestCase):
    """due's default prefix is ``due:locate``, and due appends ``:locate`` to it."""

    def test_default_keys_match_those_of_due(self):
        """A configuration that spells out the full prefix uses the same keys."""
        for section in (DueLocator(), DueLocator(prefix="due:locate:locate")):
            redis = Mock(**{"execute.side_effect": lambda *_: succeed([])})
            self.patch(locator, "RedisClient", Mock(return_value=redis))
            self.assertTrue(self.successResultOf(locator.Locator(section, "g", Mock(), Clock(), self.fail).bind(7)))
            bind, read = (call.args for call in redis.execute.call_args_list)
            self.assertEqual((bind[0], read[0]), ("due:locate:locate:user:7:gate", "due:locate:locate:user:7:node"))
            self.assertIn("due:locate:locate:cluster:gate:event", bind)
