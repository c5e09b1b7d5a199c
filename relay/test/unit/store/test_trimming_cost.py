"""Tests that a commit trims the histories that are due, and spends nothing on the others."""

import sys

from relay.interfaces.records import HistoryAppend, QueuePut, Retention
from relay.store.sqlite.retention import OVER_LIMIT_CHANNELS_MAX, SLACK_MIN
from relay.test.support.fixtures.stores import InFile

LIMIT = 3
CHANNELS = [f"room.{number}" for number in range(3 * OVER_LIMIT_CHANNELS_MAX)]


class TrimmingCostTests(InFile):
    now_ms = 1000

    def setUp(self):
        self.sqlite = self.store()
        self.publish(CHANNELS * LIMIT)

    def publish(self, channels):
        batch = [HistoryAppend("r", name, b"x", self.now_ms, Retention(messages_max=LIMIT)) for name in channels]
        self.sqlite.history.append(batch, lambda batch: None)
        self.sqlite.run_once()

    def enqueue(self):
        self.sqlite.queues.put([QueuePut("r", "jobs", b"x", self.now_ms)], lambda batch: None)
        self.sqlite.run_once()

    def count_store_calls(self, function):
        modules = []
        previous = sys.getprofile()
        sys.setprofile(lambda frame, event, argument: modules.append(frame.f_globals.get("__name__", "")))
        try:
            function()
        finally:
            sys.setprofile(previous)
        return sum(module.startswith("relay.store.") for module in modules)

    def statements_of_tick(self):
        statements = []
        self.sqlite.writer.connection.set_trace_callback(statements.append)
        self.sqlite.tick()
        self.sqlite.run_once()
        return statements

    def row_count(self):
        return self.sqlite.writer.connection.execute("SELECT count(*) FROM publications").fetchone()[0]

    def assert_full_histories_cost_nothing(self, write):
        write()  # This fills the caches.
        before = self.count_store_calls(write)
        self.publish(CHANNELS)
        self.assertEqual(self.count_store_calls(write), before)

    def test_publication_does_not_visit_other_full_histories(self):
        self.assert_full_histories_cost_nothing(lambda: self.publish(CHANNELS[:1]))

    def test_job_does_not_visit_full_histories(self):
        self.assert_full_histories_cost_nothing(self.enqueue)

    def test_history_beyond_its_slack_does_not_wait_behind_others(self):
        self.publish(CHANNELS)
        before = self.row_count()
        self.publish(CHANNELS[-1:] * SLACK_MIN)
        self.assertEqual(self.row_count(), before - 1)

    def test_tick_trims_every_history_to_its_limit(self):
        self.publish(CHANNELS * 2)
        self.statements_of_tick()
        self.assertEqual(self.row_count(), len(CHANNELS) * LIMIT)

    def test_sweep_does_not_query_histories_that_the_tick_has_trimmed(self):
        retention = Retention(messages_max=LIMIT, age_ms_max=500)
        batch = [HistoryAppend("r", name, b"x", self.now_ms, retention) for name in CHANNELS]
        self.sqlite.history.append(batch, lambda batch: None)
        self.sqlite.run_once()
        self.assertLess(len(self.statements_of_tick()), OVER_LIMIT_CHANNELS_MAX)
