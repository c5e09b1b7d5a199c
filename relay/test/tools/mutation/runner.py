"""Runs tests against mutants in forked processes, so that relay and its tests are imported only once."""

import gc
import importlib
import json
import os
import signal
import sys
import tempfile
import time
import traceback
import unittest
from collections import defaultdict
from pathlib import Path
from types import CodeType, FunctionType

import coverage
from twisted.trial.reporter import TestResult
from twisted.trial.runner import TestLoader
from twisted.trial.unittest import TestCase

TEST_CPU_S_MAX = 0.5
"""Slower tests are not run against mutants."""
TIMEOUT_CPU_S = 5
"""The limit for one test of a mutant. It counts CPU time, so that other load on the machine cannot trigger it."""
TIMEOUT_S = 900
"""The limit for a process that blocks."""


def call_in_fork(function, *args):
    """Call ``function`` in a child process and a temporary directory. Raises ``TimeoutError`` if a timer ends it."""
    with tempfile.TemporaryDirectory() as directory:
        result = Path(directory, "result.json")
        pid = os.fork()
        if not pid:
            try:
                os.chdir(directory)
                signal.alarm(TIMEOUT_S)
                result.write_text(json.dumps(function(*args)))
            except BaseException:  # noqa: BLE001 - the parent raises; the child must not return into its loop
                traceback.print_exc()
                os._exit(1)
            os._exit(0)

        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if -status in (signal.SIGPROF, signal.SIGALRM):
            raise TimeoutError
        if status:
            raise RuntimeError(f"{function.__name__} exited with status {status}")
        return json.loads(result.read_text())


def passes(test):
    result = TestResult()
    unittest.TestSuite([test]).run(result)
    return result.wasSuccessful()


def code_objects(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_objects(constant)


class MutantRunner:
    """Judges mutants of ``paths``, which are relative to ``root``, by the synchronous tests in ``modules``."""

    def __init__(self, root, paths, modules):
        self._root = root
        self._files = {str(root / path) for path in paths}
        self._tests = {}
        self._cpu_s = {}
        self._tests_by_line = defaultdict(set)
        for path in paths:
            importlib.import_module(path.removesuffix(".py").replace("/", "."))
        self._functions = [
            item for item in gc.get_objects() if type(item) is FunctionType and item.__code__.co_filename in self._files
        ]
        for module in modules:
            self._add_module(module)

    def _add_module(self, module):
        suites = TestLoader().loadModule(importlib.import_module(module))
        # Asynchronous tests depend on real time, and their forks would share one reactor.
        tests = {test.id(): test for suite in suites for test in suite if not isinstance(test, TestCase)}
        self._tests |= tests
        gc.freeze()  # Otherwise the collector makes each child copy the whole heap.
        cpu_s, covered, imported = call_in_fork(self._measure_coverage, tests)
        self._cpu_s |= cpu_s
        for file, line, names in covered:
            self._tests_by_line[file, line].update(cpu_s.keys() & names)
        for name in imported:
            importlib.import_module(name)

    def _measure_coverage(self, tests):
        """Return the CPU time of each usable test, the tests that reach each line, and the modules that they need."""
        tracer = coverage.Coverage(data_file=None, config_file=False, include=list(self._files))
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        tracer.set_option("run:core", "ctrace")
        cpu_s = {}
        with tracer.collect():
            for name, test in tests.items():
                tracer.switch_context(name)
                start = time.process_time()
                if not passes(test):
                    print(f"{name} fails without a mutant, and is left out", file=sys.stderr)
                elif (elapsed := time.process_time() - start) <= TEST_CPU_S_MAX:
                    cpu_s[name] = elapsed

        data = tracer.get_data()
        covered = [(file, *entry) for file in data.measured_files() for entry in data.contexts_by_lineno(file).items()]
        return cpu_s, covered, [name for name in sys.modules if name.startswith("relay.")]

    def judge(self, mutant):
        """Return "killed", "survived", "not covered" or "timed out"."""
        file = str(self._root / mutant["path"])
        covering = {name for line in mutant["lines"] for name in self._tests_by_line[file, line]}
        if not covering:
            return "not covered"

        remaining = sorted(covering, key=self._cpu_s.get)
        try:
            while failed := call_in_fork(self._first_failure, remaining, mutant):
                if self._is_caused_by(mutant, failed):
                    return "killed"
                del remaining[: remaining.index(failed) + 1]
        except TimeoutError:
            return "timed out"
        return "survived"

    def _is_caused_by(self, mutant, name):
        """Return whether a test on its own fails with the mutant and passes without it."""
        return call_in_fork(self._first_failure, [name], mutant) and not call_in_fork(self._first_failure, [name])

    def _first_failure(self, names, mutant=None):
        if mutant is not None:
            self._install(mutant)
        for name in names:
            signal.setitimer(signal.ITIMER_PROF, TIMEOUT_CPU_S)
            if not passes(self._tests[name]):
                return name
        return None

    def _install(self, mutant):
        """Replace the code of the module's functions, which also reaches the modules that have imported them."""
        path = self._root / mutant["path"]
        lines = path.read_text().splitlines(keepends=True)
        mutated = mutant["mutated"].splitlines(keepends=True)
        lines[mutant["offset"] : mutant["offset"] + len(mutated)] = mutated
        module = compile("".join(lines), str(path), "exec")
        replacements = {(code.co_qualname, code.co_firstlineno): code for code in code_objects(module)}
        for function in self._functions:
            code = function.__code__
            if code.co_filename == str(path):
                function.__code__ = replacements[code.co_qualname, code.co_firstlineno]
