"""Runs trial and writes its results to a file. ``bin/test`` runs each batch of tests through this module.

Usage: ``python -m relay.test.tools.report [--results=FILE] [--without-weekly-parts] [--compiled] [trial's options]
names``

Environment variables:
    RELAY_TEST_REACTOR: The reactor to run the tests on, by twistd's name for it. The default is ``uv`` if available.
    RELAY_TEST_HANG_S: If no test ends for this many seconds, the process prints its stacks and exits. The default
        is 1200.
"""

import dataclasses
import difflib
import faulthandler
import gc
import importlib.util
import json
import operator
import os
import sys
import time
from pathlib import Path

from twisted.application.reactors import getReactorTypes
from twisted.python.reflect import qual
from twisted.scripts import trial
from twisted.trial import runner

from relay.compiled import is_compiled
from relay.test.tools.discovery import UnknownTestError, qualified, split_name
from relay.test.tools.suites import is_never_compiled, weekly_part_of
from relay.util.fork_client import ForkedProcess

HANG_S_DEFAULT = "1200"
"""Catches tests that block. Trial itself fails a test that waits for a Deferred for more than two minutes."""
YOUNG_OBJECTS_MAX = 20_000
"""With the collector's default of 700, tests that build large structures spend most of their time in collections."""


@dataclasses.dataclass
class Results:
    """The outcome of some tests.

    Attributes:
        passed: How many tests passed or failed as expected.
        failed: A test's name for each failure, error and unexpected success.
        skipped: The reason why each skipped test was skipped, by the test's name.
        times: ``[wall seconds, CPU seconds]`` by the stem of the test file, or by the entry of ``WEEKLY_PARTS``.
            CPU time includes child processes.
    """

    passed: int = 0
    failed: list[str] = dataclasses.field(default_factory=list)
    skipped: dict[str, str] = dataclasses.field(default_factory=dict)
    times: dict[str, list[float]] = dataclasses.field(default_factory=dict)

    @classmethod
    def from_reporter(cls, reporter):
        failed = [test.id() for test, _ in (*reporter.failures, *reporter.errors, *reporter.unexpectedSuccesses)]
        skipped = {test.id(): str(reason) for test, reason in reporter.skips}
        return cls(reporter.successes + len(reporter.expectedFailures), failed, skipped)

    @classmethod
    def load(cls, path):
        return cls(**json.loads(path.read_text("utf-8")))

    def save(self, path):
        path.write_text(json.dumps(dataclasses.asdict(self)), "utf-8")

    def add(self, other):
        self.passed += other.passed
        self.failed += other.failed
        self.skipped |= other.skipped
        for name, times in other.times.items():  # A module may run partly compiled and partly not.
            self.times[name] = [*map(operator.add, self.times.get(name, (0.0, 0.0)), times, strict=True)]


def _clocks():
    """Return the wall time, and the CPU time of this process and the children that it has waited for."""
    return time.monotonic(), sum(os.times()[:4]) + ForkedProcess.total_cpu_s


def _restart_watchdog():
    """Give the next test the whole time limit, so that a long module also passes on a slow machine."""
    limit_s = float(os.environ.get("RELAY_TEST_HANG_S") or HANG_S_DEFAULT)
    faulthandler.dump_traceback_later(limit_s, exit=True, file=sys.__stderr__)


def recording(reporter_class, names, path):
    """Return a subclass of a trial reporter that times the modules in ``names`` and saves ``Results`` to ``path``."""
    stems = [split_name(name)[0] for name in names]

    class RecordingReporter(reporter_class):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.module_times = {}
            self.current_module = stems[0] if stems else ""
            self.previous_clocks = _clocks()

        def stopTest(self, test):  # noqa: N802
            super().stopTest(test)
            _restart_watchdog()
            # A generated test, such as a Hypothesis state machine, is charged to the module of the test before it.
            stem = split_name(test.id())[0]
            if stem in stems:
                self.current_module = stem
            before, self.previous_clocks = self.previous_clocks, _clocks()
            times = self.module_times.setdefault(weekly_part_of(test.id()) or self.current_module, [0.0, 0.0])
            for index in (0, 1):
                times[index] += self.previous_clocks[index] - before[index]

        def done(self):
            super().done()
            dataclasses.replace(Results.from_reporter(self), times=self.module_times).save(path)

    return RecordingReporter


def check_name(name):
    """Raise ``UnknownTestError`` if ``name`` refers to a class or method that its module does not have."""
    stem, rest = split_name(name)
    if not rest:
        return
    parent, prefix = importlib.import_module(name.removesuffix(f".{rest}")), stem
    for attribute in rest.split("."):
        if not hasattr(parent, attribute):
            candidates = [each for each in dir(parent) if each.startswith("test") or _is_test_case(parent, each)]
            similar = difflib.get_close_matches(attribute, candidates) or candidates
            raise UnknownTestError(f"{stem}.{rest}", [f"{prefix}.{each}" for each in similar])
        parent, prefix = getattr(parent, attribute), f"{prefix}.{attribute}"


def _is_test_case(module, name):
    value = getattr(module, name, None)
    return isinstance(value, type) and any(each.startswith("test_") for each in dir(value))


def loader_without(*conditions):
    """Return a loader class that leaves out each test whose name meets a condition, so that it is not even skipped."""

    class Loader(runner.TestLoader):
        def getTestCaseNames(self, klass):  # noqa: N802
            prefix = f"{qual(klass)}.{self.methodPrefix}"
            suffixes = super().getTestCaseNames(klass)
            return [suffix for suffix in suffixes if not any(condition(prefix + suffix) for condition in conditions)]

    return Loader


class Options(trial.Options):
    """Trial's options, plus ``--results``, ``--without-weekly-parts`` and ``--compiled``."""

    optFlags = [
        ["without-weekly-parts", None, "Leave out the parts of the modules that bin/test-weekly runs."],
        ["compiled", None, "Fail unless relay is compiled, and leave out the tests that cannot run so."],
    ]
    optParameters = [["results", None, None, "Write the results to this file as JSON."]]

    def postOptions(self):
        super().postOptions()
        # This imports test modules, so it has to wait until --reactor has installed the reactor.
        for name in self["tests"]:
            check_name(name)
        if self["compiled"] and not is_compiled():
            sys.exit(f"bin/test: {sys.executable} does not run the compiled modules")
        conditions = {"without-weekly-parts": weekly_part_of, "compiled": is_never_compiled}
        # trial.run() offers no other way to choose a loader.
        runner.TestLoader = loader_without(*(condition for flag, condition in conditions.items() if self[flag]))
        if self["results"] is not None:
            self["reporter"] = recording(self["reporter"], self["tests"], Path(self["results"]).absolute())


def default_reactor():
    """Return ``"uv"`` if relay's reactor and uvloop are installed, or None to let Twisted choose."""
    known = any(each.shortName == "uv" for each in getReactorTypes())
    return "uv" if known and importlib.util.find_spec("uvloop") is not None else None


def arguments(given, environ):
    """Return trial's arguments: the reactor from the environment, followed by the given ones."""
    reactor = environ.get("RELAY_TEST_REACTOR") or default_reactor()
    return [*([f"--reactor={reactor}"] if reactor else []), *map(qualified, given)]


def main():
    """Run trial and exit with its status."""
    _restart_watchdog()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    sys.argv[1:] = arguments(sys.argv[1:], os.environ)
    trial.Options = Options  # trial.run() offers no other way to add options.
    try:
        trial.run()
    except UnknownTestError as error:
        sys.exit(f"bin/test: {error}")


if __name__ == "__main__":
    main()
