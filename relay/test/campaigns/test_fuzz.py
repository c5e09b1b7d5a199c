"""A short seeded sample of the fuzz campaign, and checks of the fuzzer itself."""

from __future__ import annotations

import random
from unittest import mock

from twisted.logger import Logger
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.registry import SPECS_BY_NAME
from relay.test.campaigns.fuzz import ALLOCATED_BYTES_MAX, Fuzzer
from relay.test.campaigns.fuzz_targets import TARGETS, Target

INPUTS = 60


class SampleTests(SynchronousTestCase):
    def test_mutated_seeds_crash_no_parser(self):
        for name, target in TARGETS.items():
            rng = random.Random(name)
            with Fuzzer(name) as fuzzer:
                for _ in range(INPUTS):
                    fuzzer.run(fuzzer.mutate(rng.choice(target.seeds), rng))
            self.assertFalse(fuzzer.crashes, fuzzer.report())

    def test_every_registered_protocol_has_a_target(self):
        covered = {dialect for target in TARGETS.values() for dialect in target.dialects}
        self.assertEqual(covered, set(SPECS_BY_NAME))


class FuzzerTests(SynchronousTestCase):
    def report(self, parse):
        with mock.patch.dict(TARGETS, broken=Target((), lambda: parse)), Fuzzer("broken") as fuzzer:
            fuzzer.run(b"\x01")
        self.assertEqual(len(fuzzer.crashes), 1)
        return fuzzer.report()

    def test_exception_is_a_crash(self):
        self.assertIn("IndexError", self.report(lambda data: data[1]))

    def test_logged_error_is_a_crash(self):
        self.assertIn("a bug\ninput: 01", self.report(lambda data: Logger().error("a bug")))

    def test_large_allocation_is_a_crash(self):
        self.assertIn("allocated", self.report(lambda data: data * 2 * ALLOCATED_BYTES_MAX))
