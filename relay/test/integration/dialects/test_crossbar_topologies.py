"""Repeats ``test_crossbar_messages`` with clients in several processes."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.crossbar_comparison import differences
from relay.test.support.crossbar_comparison.routers import running_relay
from relay.test.support.crossbar_comparison.scenarios import record_transcript


class TopologyTests(SynchronousTestCase):
    def assert_agrees_with_the_manual(self, topology):
        with running_relay(topology) as ports:
            transcript = record_transcript(ports)
        self.assertEqual(differences.disagreements_with_recording(transcript), [])

    def test_workers(self):
        self.assert_agrees_with_the_manual("workers")

    def test_cluster(self):
        self.assert_agrees_with_the_manual("cluster")
