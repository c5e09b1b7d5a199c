"""Runs a few seeds of each part of ``runs_fuzz``. A logged bug fails the test too."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.runs_fuzz import PARTS


class ShortRunTests(SynchronousTestCase):
    def run_part(self, part, seeds):
        for seed in range(seeds):
            PARTS[part](seed)

    def test_node_fuzzing_finds_nothing(self):
        self.run_part("node", 3)

    def test_cluster_fuzzing_finds_nothing(self):
        self.run_part("cluster", 2)

    def test_mqtt_fuzzing_finds_nothing(self):
        self.run_part("mqtt", 2)

    def test_decoder_fuzzing_finds_nothing(self):
        self.run_part("decoders", 2)
