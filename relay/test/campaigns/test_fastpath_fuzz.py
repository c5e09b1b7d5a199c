"""Runs a few seeds of the parts of ``fastpath_fuzz`` that no unit test runs."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.fastpath_fuzz import PARTS
from relay.test.support.requirements import require


class ShortRunTests(SynchronousTestCase):
    def run_part(self, part, seeds):
        require("extensions")
        for seed in range(seeds):
            PARTS[part](seed)

    def test_cluster_fuzzing_finds_nothing(self):
        self.run_part("cluster", 3)

    def test_mqtt_fuzzing_finds_nothing(self):
        self.run_part("mqtt", 2)
