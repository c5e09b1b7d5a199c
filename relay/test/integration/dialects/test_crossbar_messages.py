"""Compares what the clients of an imported configuration receive with a recording of Crossbar.io.

``python -m relay.test.campaigns.crossbar --record`` makes the recording.
"""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.crossbar_comparison import differences
from relay.test.support.crossbar_comparison.routers import running_relay
from relay.test.support.crossbar_comparison.scenarios import record_transcript


class RecordingTests(SynchronousTestCase):
    def test_one_node_differs_only_as_the_manual_says(self):
        with running_relay("one") as ports:
            transcript = record_transcript(ports)
        self.assertEqual(differences.disagreements_with_recording(transcript), [])


class ComparisonTests(SynchronousTestCase):
    def test_unlisted_difference_is_a_problem(self):
        problems = differences.find_problems({"on_leave": {"args": [1]}}, {"on_leave": {"args": [1, "ann"]}}, [])
        self.assertEqual(problems, ['not listed: on_leave/args: Crossbar [1], relay [1, "ann"]'])

    def test_listed_difference_is_none(self):
        self.assertEqual(differences.find_problems({"a": {"b": 1}}, {"a": {}}, ["*/b"]), [])

    def test_row_without_a_difference_is_a_problem(self):
        self.assertEqual(differences.find_problems({"a": 1}, {"a": 1}, ["a"]), ["listed, but not found: a"])
