"""Checks that property tests have no time limits, whichever package is imported first."""

import subprocess
import sys

from hypothesis import HealthCheck
from twisted.trial.unittest import SynchronousTestCase

PRINT_LIMITS = """
settings = hypothesis.settings(max_examples=5)
print(settings.deadline, *(check.name for check in settings.suppress_health_check))
"""
NO_LIMITS = ["None", HealthCheck.too_slow.name]


def output_of(program):
    # In CI, which it recognizes by the environment, Hypothesis would remove the limits by itself.
    command = [sys.executable, "-c", f"import os; os.environ.clear()\n{program}"]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=300).stdout.split()


class ProfileTests(SynchronousTestCase):
    def test_hypothesis_is_imported_after_the_tests(self):
        self.assertEqual(output_of("import relay.test, hypothesis" + PRINT_LIMITS), NO_LIMITS)

    def test_hypothesis_is_imported_before_the_tests(self):
        self.assertEqual(output_of("import hypothesis, relay.test" + PRINT_LIMITS), NO_LIMITS)

    def test_package_does_not_import_hypothesis(self):
        self.assertEqual(output_of("import sys, relay.test; print('hypothesis' in sys.modules)"), ["False"])
