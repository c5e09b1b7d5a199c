"""Runs a few seeds of the ``kv_histories`` campaign, and checks that the histories are linearizable."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.kv_histories import campaign, register
from relay.test.support.models.linearizability import Operation, linearizable


class HistoryTests(SynchronousTestCase):
    def test_histories_are_linearizable(self) -> None:
        figures = campaign(1, 4)
        self.assertTrue(figures["ok"], figures)
        # The check is only meaningful if faults and failed operations actually occurred.
        self.assertTrue(all(figures[name] for name in ("not_done", "unknown", "kills", "cuts")), figures)
        self.assertGreater(figures["done"], 1000)

    def test_stale_lost_and_duplicate_writes_are_detected(self) -> None:
        write = Operation("write", "a", True, 1, 2)
        self.assertFalse(linearizable([write, Operation("read", None, "", 3, 4)], "", register))
        other = Operation("write", "b", True, 3, 4)
        self.assertFalse(linearizable([write, other, Operation("read", None, "a", 5, 6)], "", register))
        self.assertFalse(linearizable([write, Operation("cas", ("", "c"), True, 3, 4)], "", register))
        self.assertTrue(linearizable([Operation("write", "a", None, 1, None)], "", register))
