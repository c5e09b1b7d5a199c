"""Tests for the ways in which an application can specify when a message is due."""

from __future__ import annotations

import time
from datetime import datetime, timedelta, timezone
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.timestamps import set_due
from relay.errors import BadBody


class DueTests(SynchronousTestCase):
    def due(self, **fields: Any) -> Any:
        """Return the ``deliver_at`` field that is sent for these arguments."""
        set_due(fields)
        self.assertNotIn("delay_s", fields)
        return fields.get("deliver_at")

    def test_number_datetime_and_delay_become_milliseconds(self) -> None:
        self.patch(time, "time", lambda: 1_790_000_000.5)
        self.assertEqual(self.due(deliver_at=1_790_000_000_123), 1_790_000_000_123)
        at = datetime(2026, 9, 21, 16, 13, 20, 250_000, timezone(timedelta(hours=2)))
        self.assertEqual(self.due(deliver_at=at), 1_790_000_000_250)
        self.assertEqual(self.due(delay_s=60), 1_790_000_060_500)
        self.assertEqual([self.due(delay_s=0), self.due(delay_s=None), self.due()], [None] * 3)

    def test_ambiguous_time_is_refused(self) -> None:
        for wrong in (
            {"deliver_at": datetime(2026, 9, 21)},
            {"deliver_at": 5, "delay_s": 5},
            {"delay_s": -1},
            {"delay_s": float("inf")},
            {"delay_s": float("nan")},
        ):
            self.assertRaises(BadBody, set_due, dict(wrong))
