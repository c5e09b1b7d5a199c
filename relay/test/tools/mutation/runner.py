"""Runs tests against mutants in forked processes, so that relay and its tests are imported only once."""

import gc
import importlib
import json
import os
import resource
import signal
import sys
import tempfile
import traceback
import unittest
from collections import Counter, defaultdict
from pathlib import Path

from twisted.trial.reporter import TestResult
from twisted.trial.runner import TestLoader

from relay.test.tools.descendants import adopt_orphans, stop_descendants
from relay.test.tools.mutation.record import KILLED, NOT_REACHED, SURVIVED, TIMED_OUT

TIMEOUT_CPU_S = 10
"""The limit for one test. It counts CPU time, so that other load on the machine cannot trigger it."""
TIMEOUT_S = 300
"""The limit for a test that blocks."""
TIMEOUT_STATUS = 124
RESOURCE_USERS = (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)


def call_in_fork(function, *args):
    """Call ``function`` in a child process and a temporary directory, and stop whatever it has started.

    Raises:
        TimeoutError: If a timer has ended the child.
    """
    with tempfile.TemporaryDirectory() as directory:
        result = Path(directory, "result.json")
        pid = os.fork()
        if not pid:
            status = 1
            try:
                _prepare_child(directory)
                result.write_text(json.dumps(function(*args)))
                status = 0
            except BaseException:  # noqa: BLE001 - the parent raises; the child must not return into its loop
                traceback.print_exc()
            finally:
                _exit_child(status)

        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if status == TIMEOUT_STATUS:
            raise TimeoutError
        if status:
            raise RuntimeError(f"{function.__name__} exited with status {status}")
        return json.loads(result.read_text())


def _prepare_child(directory):
    adopt_orphans()
    os.chdir(directory)
    tempfile.tempdir = directory
    for number in (signal.SIGPROF, signal.SIGALRM):
        signal.signal(number, lambda *_: _exit_child(TIMEOUT_STATUS))


def _exit_child(status):
    try:
        stop_descendants()
    finally:
        os._exit(status)


def _passes(test):
    signal.setitimer(signal.ITIMER_PROF, TIMEOUT_CPU_S)
    signal.alarm(TIMEOUT_S)
    result = TestResult()
    unittest.TestSuite([test]).run(result)
    for skipped, reason in result.skips:
        print(f"{skipped.id()} is skipped: {reason}", file=sys.stderr)
    return result.wasSuccessful()


def _read_cpu_s():
    """Return the CPU time of this process, and of the servers that it has stopped."""
    return sum(each.ru_utime + each.ru_stime for each in map(resource.getrusage, RESOURCE_USERS))


def _has_children():
    try:
        return os.waitpid(-1, os.WNOHANG) == (0, 0)
    except ChildProcessError:
        return False


def _flatten(suite):
    if isinstance(suite, unittest.TestSuite):
        return [test for child in suite for test in _flatten(child)]
    return [suite]


class MutantRunner:
    """Judges installed mutants by the tests that reach them.

    Args:
        mutants: The mutants, in the order of their switches.
        budget_cpu_s: No further test of a mutant is started once its tests have taken this much CPU time.
    """

    def __init__(self, mutants, switches, budget_cpu_s):
        self._mutants = mutants
        self._switches = switches
        self._budget_cpu_s = budget_cpu_s
        self._tests = {}
        self._cpu_s = {}
        self._tests_by_mutant = defaultdict(list)
        self._reached_in_file = Counter()
        self._passes_alone = {}

    def add_tests(self, name):
        """Run the tests of a module, class or method without a mutant, to learn which mutants each of them reaches."""
        tests = {test.id(): test for test in _flatten(TestLoader().loadByName(name))}
        self._tests |= tests
        gc.freeze()  # Otherwise the collector makes each child copy the whole heap.
        try:
            surveys, imported = call_in_fork(self._survey, tests)
        except TimeoutError:
            print(f"{name} times out without a mutant, and is left out", file=sys.stderr)
            return

        for test, cpu_s, reached in surveys:
            self._cpu_s[test] = cpu_s
            for number in reached:
                self._tests_by_mutant[number].append(test)
                self._reached_in_file[test, self._mutants[number].path] += 1
        for module in imported:
            importlib.import_module(module)

    def _survey(self, tests):
        """Return the CPU time and the reached mutants of each passing test, and the modules that the tests import."""
        surveys = []
        shared = []
        for name, test in tests.items():
            self._switches.reset()
            start = _read_cpu_s()
            if not _passes(test):
                print(f"{name} fails without a mutant, and is left out", file=sys.stderr)
                continue

            reached = self._switches.find_reached()
            if not shared and _has_children():
                shared = reached  # The test has started a server for the module, so the others depend on its start-up.
            surveys.append((name, _read_cpu_s() - start, sorted({*reached, *shared})))
        return surveys, [name for name in sys.modules if name.startswith("relay.")]

    def judge(self, number):
        """Return the verdict on a mutant, and the name of the test that has killed it or ""."""
        remaining = self._choose_tests(number)
        verdict = SURVIVED if remaining else NOT_REACHED
        try:
            while remaining and (failed := call_in_fork(self._find_failure, remaining, number)):
                if self._is_caused_by(number, failed):
                    return KILLED, failed
                del remaining[: remaining.index(failed) + 1]
        except TimeoutError:
            return TIMED_OUT, ""
        return verdict, ""

    def _choose_tests(self, number):
        """Return the tests that fit into the budget, starting with those that reach most of the mutant's module."""
        path = self._mutants[number].path

        def rank(test):
            return self._cpu_s[test] / self._reached_in_file[test, path] ** 2

        chosen = []
        spent_s = 0
        for test in sorted(self._tests_by_mutant[number], key=rank):
            if spent_s > self._budget_cpu_s:
                break
            chosen.append(test)
            spent_s += self._cpu_s[test]
        return chosen

    def _is_caused_by(self, number, test):
        """Return whether a test on its own fails again with the mutant, and passes without it."""
        if not call_in_fork(self._find_failure, [test], number):
            return False
        if test not in self._passes_alone:
            self._passes_alone[test] = not call_in_fork(self._find_failure, [test], None)
        return self._passes_alone[test]

    def _find_failure(self, names, number):
        self._switches.reset(active=number)
        return next((name for name in names if not _passes(self._tests[name])), None)
