"""A short run of the crash campaign, and tests that its checker detects each kind of violation."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Callable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.crash import Campaign
from relay.test.campaigns.crash_record import ChannelRecord, QueueRecord
from relay.test.support.requirements import require

EPOCH = "e"


def channel() -> ChannelRecord:
    """Return a record of four publications by two publishers: two acknowledged, one unknown and one rejected."""
    record = ChannelRecord()
    for publisher, body in (("p", b"p0"), ("q", b"q0"), ("p", b"p1"), ("q", b"q1")):
        record.send(publisher, body)
    record.ack(b"p0", 1, EPOCH)
    record.ack(b"q0", 2, EPOCH)
    record.refuse(b"q1")
    return record


class CheckerTests(SynchronousTestCase):
    def problems_in(
        self, *rows: tuple[int, bytes], epoch: str = EPOCH, before: Callable[[ChannelRecord], Any] | None = None
    ) -> str:
        """Check a history against ``channel()``, and return the problems as one string."""
        record = channel()
        if before is not None:
            before(record)
        record.read(rows, epoch)
        return "; ".join(record.problems)

    def test_unknown_outcome_may_be_present_or_absent(self):
        self.assertEqual(self.problems_in((1, b"p0"), (2, b"q0")), "")
        self.assertEqual(self.problems_in((1, b"p0"), (2, b"q0"), (3, b"p1")), "")

    def test_lost_publication_is_detected(self):
        self.assertIn("was acknowledged at 2 and is at None", self.problems_in((1, b"p0")))
        self.assertIn("was acknowledged at 1 and is at 2", self.problems_in((1, b"q0"), (2, b"p0")))

    def test_event_delivered_but_not_stored_is_detected(self):
        early = self.problems_in((1, b"p0"), (2, b"q0"), before=lambda record: record.tell(3, b"p1", EPOCH))
        self.assertIn("the last that is stored is 2", early)

    def test_reused_offset_is_detected(self):
        """An offset that was used for an event, and after the crash for another publication, is reported."""
        twice = self.problems_in(
            (1, b"p0"), (2, b"q0"), (3, b"p1"), before=lambda record: record.tell(3, b"other", EPOCH)
        )
        self.assertIn("offset 3 was given to", twice)

    def test_gaps_duplicates_and_reordering_are_detected(self):
        self.assertIn("not consecutive", self.problems_in((1, b"p0"), (3, b"q0")))
        self.assertIn("stored twice", self.problems_in((1, b"p0"), (2, b"q0"), (3, b"q0")))
        self.assertIn("was refused and is stored", self.problems_in((1, b"p0"), (2, b"q0"), (3, b"q1")))
        self.assertIn("was never sent", self.problems_in((1, b"p0"), (2, b"q0"), (3, b"?")))
        self.assertIn("several epochs", self.problems_in((1, b"p0"), (2, b"q0"), epoch="f"))
        record = ChannelRecord(sent={"p": [b"1", b"2"]})
        record.read([(1, b"2"), (2, b"1")], EPOCH)
        self.assertIn("out of their order", record.problems[0])

    def test_queue_violations_are_detected(self):
        """Loss, redelivery after settlement, delivery of a rejected message and a reused number are reported."""
        record = QueueRecord()
        record.ack(b"a", 1)
        record.ack(b"b", 2)
        record.deliver(b"a", 1)
        record.deliver(b"a", 1)
        self.assertEqual((record.problems, record.repeated), ([], 1))
        record.settle(b"a")
        record.deliver(b"a", 1)
        record.drained()
        record.refuse(b"c")
        record.deliver(b"c", 2)
        words = (
            "settled and is delivered again",
            "never delivered",
            "number 2 was given to",
            "refused and is delivered",
        )
        for word, problem in zip(words, record.problems, strict=True):
            self.assertIn(word, problem)


class KilledNodeTests(SynchronousTestCase):
    def run_rounds(self, how: str, rounds: int, planted: str = "") -> dict[str, Any]:
        options = Namespace(how=how, rounds=rounds, planted=planted, window=1200, seconds=0, seed=7)
        return asyncio.run(Campaign(options).run())

    def test_sigkill_loses_nothing_acknowledged(self):
        figures = self.run_rounds("kill", 2)
        self.assertTrue(figures["ok"], figures)
        self.assertGreater(figures["publications_acknowledged"], 1000)
        self.assertGreaterEqual(figures["in_flight_max"], 1000)

    def test_power_cut_loses_nothing_acknowledged(self):
        require("cc")
        figures = self.run_rounds("power", 2)
        self.assertTrue(figures["ok"], figures)
        self.assertGreater(figures["publications_acknowledged"], 500)

    def test_failed_sync_stops_node_without_loss(self):
        require("strace")
        figures = self.run_rounds("sync", 1)
        self.assertTrue(figures["ok"], figures)
        self.assertGreater(figures["syncs_failed"], 0)

    def test_acknowledging_before_commit_is_detected(self):
        # A kill must fall between an acknowledgement and its commit. The campaign ends at the first one that does.
        figures = self.run_rounds("kill", 40, "ack_before_commit")
        self.assertTrue(figures["problems"], figures)
