"""Tests for isolating rejected records, ordering acknowledgements and remembering former topics."""

from __future__ import annotations

import tempfile
from collections import Counter
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.batches import OrderedAcks, write_isolating
from relay.bridges.brokers.former_topics import FILE, TOPICS_MAX, record_topics, uses_shared_sessions
from relay.bridges.brokers.interfaces import BrokerRecord, RecordRejection
from relay.config.bridges import Source

BATCHES = st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from([b"good", b"good", b"bad"])), max_size=30).map(
    lambda pairs: [BrokerRecord("t", value, key, id=str(at)) for at, (key, value) in enumerate(pairs)]
)


class IsolationTests(SynchronousTestCase):
    def results(self, write, records):
        return self.successResultOf(Deferred.fromCoroutine(write_isolating(write, records)))

    @given(BATCHES, st.integers(1, 30))
    def test_rejected_batches_store_exactly_the_good_records(self, records, limit):
        """If the broker rejects whole batches, exactly the good records are stored, once and in order."""
        stored = []

        async def write(part):
            if len(part) > limit or any(record.value == b"bad" for record in part):
                return [RecordRejection("no", is_permanent=True, is_for_batch=True)] * len(part)
            stored.extend(part)
            return [None] * len(part)

        results = self.results(write, records)
        self.assertEqual([item is None for item in results], [item.value == b"good" for item in records])
        self.assertEqual(stored, [record for record in records if record.value == b"good"])

    @given(BATCHES)
    def test_unconfirmed_records_are_stored_at_most_twice(self, records):
        """If a denial hides what was stored, no record is stored more than twice, or overtakes one with its key."""
        stored = Counter()

        async def write(part):
            for item in part:
                if item.value == b"bad":
                    return [RecordRejection("no", is_for_batch=True, maybe_stored=True)] * len(part)
                stored[item.id] += 1
            return [None] * len(part)

        waiting = set()
        for record, result in zip(records, self.results(write, records), strict=True):
            if record.value == b"bad":
                waiting.add(record.key)
            self.assertEqual(result is not None, record.key in waiting)
            self.assertIn(stored[record.id], (0,) if record.key in waiting else (1, 2))


class OrderedAcksTests(SynchronousTestCase):
    def test_nothing_passes_an_unfinished_record(self):
        acks = OrderedAcks()
        acks.add([7, 3, 5, 9])
        self.assertEqual([acks.finish([7, 5]), acks.finish([0]), acks.finish([3]), len(acks)], [[7], [], [3, 5], 1])


class FormerTopicsTests(SynchronousTestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.data = Path(directory.name)

    def start(self, topic):
        return [topic for _, topic in record_topics(self.data, [Source(name="in", topic=topic)])["in"]]

    def test_current_topic_is_never_former(self):
        self.assertEqual([self.start(topic) for topic in "aabca"], [[], [], ["a"], ["a", "b"], ["b", "c"]])

    def test_remembered_topics_are_bounded(self):
        self.assertEqual(max(len(self.start(str(number))) for number in range(TOPICS_MAX + 5)), TOPICS_MAX)

    def test_shared_sessions_are_kept_when_the_node_runs_alone(self):
        choices = [uses_shared_sessions(self.data, is_multi_node) for is_multi_node in (False, True, False, False)]
        self.assertEqual(choices, [False, True, True, True])

    def test_damaged_file_is_replaced(self):
        (self.data / FILE).write_text("{")
        self.assertEqual([self.start("a"), self.start("b")], [[], ["a"]])
