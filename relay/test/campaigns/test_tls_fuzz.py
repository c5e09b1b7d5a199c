"""Runs a few seeds of ``tls_fuzz``."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.tls_fuzz import fuzz_connection


class ShortRunTests(SynchronousTestCase):
    def test_fuzzing_finds_nothing(self):
        for seed in range(20):
            fuzz_connection(seed)
