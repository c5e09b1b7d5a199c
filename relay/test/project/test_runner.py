"""Tests of ``bin/test``: name resolution, scheduling, reporting, skipping and signal handling."""

import contextlib
import dataclasses
import io
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path
from unittest import SkipTest, mock

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial import runner
from twisted.trial.reporter import Reporter
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support import requirements
from relay.test.support.paths import ROOT, TESTS
from relay.test.support.requirements import Requirement
from relay.test.tools import compiled_copy, parallel, report, schedule, suites
from relay.test.tools.discovery import UnknownTestError, find_test_files, module_name, qualified, resolve
from relay.test.tools.report import Results

WAIT_S = 120
TestLoader = next(cls for cls in runner.TestLoader.__mro__ if cls.__module__ == runner.__name__)
"""Trial's own loader. The suite that runs this module may have replaced it with a subclass that leaves tests out."""


class NameTests(SynchronousTestCase):
    def test_directory_resolves_to_its_modules(self):
        expected = [module_name(path) for path in find_test_files(TESTS / "unit" / "core")]
        self.assertGreater(len(expected), 1)
        for name in ("unit/core", "unit/core/", "relay/test/unit/core", "unit.core", "relay.test.unit.core"):
            self.assertEqual(resolve(name), expected, name)
        self.assertEqual(resolve(str(TESTS / "unit" / "core")), expected)
        self.assertEqual(resolve("core", cwd=TESTS / "unit"), expected)

    def test_root_resolves_to_all_modules(self):
        for name in ("relay.test", "relay/test", "."):
            self.assertEqual(len(resolve(name)), len(find_test_files()), name)

    def test_modules(self):
        for name in ("test_runner", "test_runner.py", "project/test_runner.py", __file__, __name__):
            self.assertEqual(resolve(name), [__name__], name)

    def test_classes_and_methods(self):
        self.assertEqual(resolve("test_runner.NameTests"), [f"{__name__}.NameTests"])
        self.assertEqual(resolve(self.id()), [self.id()])

    def test_overlapping_names_run_once(self):
        self.assertEqual(parallel.select(["test_runner.NameTests", "project", "test_runner"], ROOT), resolve("project"))

    def test_suggestions(self):
        for name, suggestion in [
            ("test_runer", "test_runner"),
            ("runner", "test_runner"),
            ("project/test_runer.py", "test_runner"),
            ("relay.test.test_runner", "test_runner"),
            ("unit/cor", "unit/core"),
            ("wire", "unit/wire"),
            ("NameTests", "test_runner.NameTests"),
            ("test_suggestions", "test_runner.NameTests.test_suggestions"),
        ]:
            error = self.assertRaises(UnknownTestError, resolve, name)
            self.assertIn(suggestion, str(error).split(), name)

    def test_names_without_tests(self):
        for name in ("", "support", "os", "a b", "docs", "data"):
            self.assertRaises(UnknownTestError, resolve, name)

    def test_unknown_class_or_method(self):
        report.check_name(self.id())
        for name, suggestion in [("NameTest", "NameTests"), ("NameTests.test_modles", "NameTests.test_modules")]:
            error = self.assertRaises(UnknownTestError, report.check_name, f"{__name__}.{name}")
            self.assertIn(f"test_runner.{suggestion}", str(error).split())


class ScheduleTests(SynchronousTestCase):
    @given(st.dictionaries(st.text(), st.floats(0, 500)), st.integers(1, 9))
    def test_every_module_runs_once_slowest_first(self, seconds, jobs):
        batches = schedule.make_batches(seconds, jobs)
        order = [name for batch in batches for name in batch]
        self.assertEqual(sorted(order), sorted(seconds))
        self.assertEqual([seconds[name] for name in order], sorted(seconds.values(), reverse=True))
        for batch in batches:
            self.assertTrue(len(batch) == 1 or sum(map(seconds.get, batch)) < schedule.BATCH_S_MAX + 0.001)

    def test_batches_shrink_towards_the_end(self):
        sizes = [len(batch) for batch in schedule.make_batches({str(number): 1.0 for number in range(3000)}, 3)]
        self.assertEqual(sizes[0], schedule.BATCH_S_MAX)
        self.assertLessEqual(max(sizes[-3:]), schedule.BATCH_S_MIN)

    def test_kinds_do_not_share_a_batch(self):
        batches = schedule.make_batches({"a": 4, "B": 3, "c": 2, "D": 1}, 1, kind_of=str.isupper)
        self.assertEqual(batches, [["a", "c"], ["B", "D"]])

    @given(st.dictionaries(st.text(), st.floats(0, 500)), st.integers(1, 9))
    def test_shards_differ_by_at_most_one_module(self, seconds, count):
        totals = [sum(map(seconds.get, shard)) for shard in schedule.make_shards(seconds, count)]
        self.assertLessEqual(max(totals) - min(totals), max(seconds.values(), default=0) + 0.001)

    def test_shards_do_not_depend_on_the_order_of_the_modules(self):
        for names in ("abcd", "dcba"):
            self.assertEqual(schedule.make_shards(dict.fromkeys(names, 1.0), 2), [["a", "c"], ["b", "d"]])

    def test_recording_keeps_weekly_parts(self):
        self.patch(schedule, "WEEKLY_PARTS", {"test_runner.NameTests"})
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "durations.tsv")
        path.write_text(f"{schedule.HEADER}\ntest_runner.NameTests\t1\t1\ntest_runner.DeletedTests\t2\t2\n")
        schedule.save_durations({}, path)
        self.assertEqual(schedule.load_durations(path), {"test_runner.NameTests": [1.0, 1.0]})

    def test_recording_merges_and_drops_deleted_modules(self):
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "durations.tsv")
        path.write_text(f"{schedule.HEADER}\ntest_deleted\t1\t1\ntest_runner\t2\t2\ntest_sim\t3\t3\n")
        schedule.save_durations({"test_runner": [7.0, 5.0]}, path)
        self.assertEqual(schedule.load_durations(path), {"test_runner": [7.0, 5.0], "test_sim": [3.0, 3.0]})


def plan(*arguments):
    return parallel.plan(parallel.parse_arguments(arguments), Path("scratch"))


def planned_names(*arguments):
    """Return the checks, modules and weekly parts that a command line runs."""
    return [name for job in plan(*arguments) for name in job.label.split()]


class ShardTests(SynchronousTestCase):
    def test_every_module_and_check_is_in_exactly_one_shard(self):
        whole = planned_names("--with-extended")
        shards = [planned_names("--with-extended", f"--shard={number}/3") for number in (1, 2, 3)]
        self.assertLess({"mypy", "test_runner"}, set(whole))
        self.assertEqual(sorted(name for shard in shards for name in shard), sorted(whole))

    def test_named_module_is_in_exactly_one_shard(self):
        shards = [planned_names("test_runner", f"--shard={number}/2") for number in (1, 2)]
        self.assertEqual(shards, [["test_runner"], []])

    def test_shard_that_does_not_exist_is_refused(self):
        errors = self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        for shard in ("0/4", "5/4", "2", "2/", "a/b"):
            self.assertRaises(SystemExit, parallel.parse_arguments, [f"--shard={shard}"])
            self.assertIn(f"such as 2/4, not {shard!r}", errors.getvalue())


class WeeklyPartTests(SynchronousTestCase):
    def test_every_part_has_tests(self):
        for part in suites.WEEKLY_PARTS:
            report.check_name(qualified(part))
            self.assertTrue(TestLoader().loadByName(qualified(part)).countTestCases(), part)

    def test_suites_have_every_module_and_part(self):
        names = {*planned_names("--with-extended"), *planned_names("--weekly")} - parallel.CHECKS.keys()
        self.assertEqual(names, {path.stem for path in find_test_files()} | suites.WEEKLY_PARTS)

    def test_only_the_other_suites_leave_the_parts_out(self):
        for argument, expected in (("--extended", True), ("--weekly", False), ("project", False)):
            self.assertEqual({"--without-weekly-parts" in job.command for job in plan(argument)}, {expected}, argument)

    def test_part_is_neither_run_nor_skipped(self):
        part = "test_ageing.SampleTests"
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        job = parallel.batch_job([qualified(part)], directory / "job", ["--without-weekly-parts"])
        job.start(mock.Mock(environment={}))
        self.assertEqual(job.finish(job.process.wait(WAIT_S)), Results())

    def test_loader_leaves_out_a_single_test(self):
        self.patch(suites, "WEEKLY_PARTS", {"test_runner.NameTests.test_modules"})
        loaded = report.loader_without(suites.weekly_part_of)().getTestCaseNames(NameTests)
        self.assertEqual(set(TestLoader().getTestCaseNames(NameTests)) - set(loaded), {"_modules"})

    def test_part_is_timed_apart_from_its_module(self):
        self.patch(suites, "WEEKLY_PARTS", {"test_runner.NameTests"})
        reporter = report.recording(Reporter, [__name__], None)(io.StringIO())
        with mock.patch("faulthandler.dump_traceback_later"):
            for test in (NameTests("test_modules"), self):
                reporter.startTest(test)
                reporter.stopTest(test)
        self.assertEqual(list(reporter.module_times), ["test_runner.NameTests", "test_runner"])


class CompiledTests(SynchronousTestCase):
    def planned_builds(self, *arguments):
        """Return whether each planned name runs compiled."""
        return {name: job.is_compiled for job in plan(*arguments) for name in job.label.split()}

    def test_nothing_is_compiled_by_default(self):
        builds = self.planned_builds("--with-extended")
        self.assertNotIn(parallel.COMPILE, builds)
        self.assertFalse(any(builds.values()))

    def test_ci_compiles_what_a_user_can_reach(self):
        self.patch(suites, "NEVER_COMPILED", {})
        builds = self.planned_builds("--with-extended", "--partly-compiled")
        compiled = ["test_workers", "test_mqtt_clients", "test_doc_samples", "test_fuzz", "test_dialect_garbage"]
        uncompiled = [parallel.COMPILE, "mypy", "test_names", "test_sim", "test_reference"]
        self.assertEqual([name for name in compiled + uncompiled if builds[name]], compiled)

    def test_compiling_adds_and_drops_no_module(self):
        self.patch(suites, "NEVER_COMPILED", {})
        shards = [planned_names("--with-extended", "--partly-compiled", f"--shard={number}/2") for number in (1, 2)]
        self.assertEqual([shard.pop(0) for shard in shards], [parallel.COMPILE] * 2)
        self.assertEqual(sorted(shards[0] + shards[1]), sorted(planned_names("--with-extended")))

    def test_listed_module_runs_uncompiled(self):
        self.patch(suites, "NEVER_COMPILED", {"test_runner": "a reason"})
        self.assertEqual(self.planned_builds("--compiled", "test_runner.NameTests"), {"test_runner.NameTests": False})

    def test_listed_class_runs_apart_from_its_module(self):
        self.patch(suites, "NEVER_COMPILED", {"test_runner.NameTests": "a reason"})
        builds = self.planned_builds("--compiled", "test_runner")
        self.assertEqual(builds, {parallel.COMPILE: False, "test_runner": True, "test_runner.NameTests": False})
        self.assertEqual(report.loader_without(suites.is_never_compiled)().getTestCaseNames(NameTests), [])

    def test_every_listed_name_has_tests(self):
        for name in suites.NEVER_COMPILED.keys() | suites.COMPILED_MODULES:
            (dotted,) = resolve(name)
            report.check_name(dotted)

    def run_after_compiling(self, status):
        """Run a compiled job after a compilation that exits with ``status``. Return the failures and what has run."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.patch(compiled_copy, "COPY", directory)
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        jobs = [
            parallel.Job(parallel.COMPILE, ["sh", "-c", f"touch {directory}/built; exit {status}"], directory / "1"),
            parallel.Job("tests", ["cp", "built", "tested"], directory / "2", is_compiled=True),
        ]
        results = Results()
        parallel.run_jobs([dataclasses.replace(job, is_check=True) for job in jobs], 2, results, lambda _: None)
        return results.failed, (directory / "tested").exists()

    def test_compiled_job_waits_for_the_compilation(self):
        self.assertEqual(self.run_after_compiling(0), ([], True))

    def test_failed_compilation_fails_the_run_instead_of_using_the_source(self):
        self.assertEqual(self.run_after_compiling(1), (["compile (exit status 1)"], False))


class CopyTests(SynchronousTestCase):
    def setUp(self):
        self.source = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.target = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.source / "package").mkdir()
        (self.source / "package/module.py").write_text("old")
        compiled_copy.copy_changes(self.source, self.target)

    def test_edit_is_copied(self):
        (self.source / "package/module.py").write_text("newer")
        compiled_copy.copy_changes(self.source, self.target)
        self.assertEqual((self.target / "package/module.py").read_text(), "newer")

    def test_deleted_package_leaves_the_copy_with_its_libraries(self):
        (self.target / "package/module.so").touch()
        shutil.rmtree(self.source / "package")
        compiled_copy.copy_changes(self.source, self.target)
        self.assertEqual(list(self.target.iterdir()), [])

    def test_library_in_the_checkout_is_not_copied(self):
        (self.source / "package/module.so").touch()
        compiled_copy.copy_changes(self.source, self.target)
        self.assertFalse((self.target / "package/module.so").exists())


class ReportTests(SynchronousTestCase):
    def test_errors_fail_and_expected_failures_pass(self):
        """Errors count as failures, and expected failures count as passes."""

        class Sample(SynchronousTestCase):
            def test_passes(self):
                pass

            def test_fails(self):
                self.fail("no")

            def test_breaks(self):
                raise KeyError("no")

            def test_skips(self):
                raise SkipTest("there is no moon")

            def test_todo(self):
                self.fail("not yet")

            test_todo.todo = "some day"

        reporter = Reporter(io.StringIO())
        for name in ("passes", "fails", "breaks", "skips", "todo"):
            Sample(f"test_{name}").run(reporter)
        results = Results.from_reporter(reporter)
        self.assertEqual(results.passed, 2)
        self.assertEqual(results.failed, [Sample("test_fails").id(), Sample("test_breaks").id()])
        self.assertEqual(results.skipped, {Sample("test_skips").id(): "there is no moon"})

    def test_time_limit_starts_again_after_each_test(self):
        reporter = report.recording(Reporter, [__name__], None)(io.StringIO())
        with mock.patch("faulthandler.dump_traceback_later") as start_watchdog:
            for _ in range(2):
                reporter.startTest(self)
                reporter.stopTest(self)
        self.assertEqual(start_watchdog.call_count, 2)

    def test_reactor_is_chosen_by_environment(self):
        self.assertEqual(report.arguments(["a"], {"RELAY_TEST_REACTOR": "epoll"}), ["--reactor=epoll", "a"])
        self.assertEqual(report.arguments(["a"], {})[-1], "a")

    def test_skips_are_grouped_by_reason(self):
        skipped = {"test_a.A.test_1": "needs x", "test_a.A.test_2": "needs x", "test_b.B.test_1": "needs y"}
        results = Results(5, [], {f"relay.test.unit.{name}": reason for name, reason in skipped.items()})
        self.assertEqual(
            [line.strip() for line in parallel.summary(results, skips_fail=False) if line],
            ["Skipped:", "needs x", "test_a(2)", "needs y", "test_b(1)", "5 passed, 0 failed, 3 skipped"],
        )


class RequirementTests(SynchronousTestCase):
    def setUp(self):
        table = {
            "present": Requirement("Present", lambda: "/opt/present", "present-package"),
            "absent": Requirement("Absent", lambda: None, "absent-package"),
            "dependent": Requirement("Dependent", lambda: "/opt/dependent", "dependent-package", after=("absent",)),
        }
        self.patch(requirements, "REQUIREMENTS", table)
        self.addCleanup(requirements.find.cache_clear)

    def test_met_requirement_returns_its_path(self):
        self.assertEqual(requirements.missing("present"), "")
        self.assertEqual(requirements.require("present"), "/opt/present")

    def test_skip_names_the_package(self):
        for names in (["absent"], ["present", "absent"], ["dependent"]):
            skip = self.assertRaises(SkipTest, requirements.require, *names)
            self.assertEqual(str(skip), "needs Absent: apt install absent-package")

    def test_missing_packages_are_listed(self):
        self.assertEqual(requirements.missing_packages(), ["absent-package"])


class CoverageTests(SynchronousTestCase):
    """Nothing bypasses the mechanisms that ``bin/test`` relies on."""

    def sources(self):
        own = Path(__file__).name
        return {path.name: path.read_text("utf-8") for path in TESTS.rglob("test_*.py") if path.name != own}

    def test_tests_skip_through_require(self):
        pattern = re.compile(r"\bSkipTest\(|\.skipTest\(|\bskip(If|Unless)\(")
        found = [name for name, source in self.sources().items() if pattern.search(source)]
        self.assertEqual(found, [], "use relay.test.support.requirements.require, which names the package to install")

    def test_requirements_exist(self):
        calls = [call for source in self.sources().values() for call in re.findall(r' require\((".*")\)', source)]
        names = {name for call in calls for name in re.findall(r'"([^"]+)"', call)}
        self.assertIn("chromium", names)
        self.assertEqual(names - requirements.REQUIREMENTS.keys(), set())

    def test_ruff_sees_scripts_without_an_extension(self):
        root = Path(__file__).resolve().parents[3]
        files = [path for folder in ("bench", "bin") for path in (root / folder).iterdir() if path.is_file()]
        scripts = {str(path) for path in files if re.match(rb"#!.*(python|bin/compile)", path.read_bytes())}
        self.assertIn(str(root / "bench" / "compare"), scripts)
        command = [sys.executable, "-m", *parallel.CHECKS["ruff"], "--show-files"]
        listed = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.splitlines()
        self.assertEqual(scripts - set(listed), set(), "add these to extend-include in pyproject.toml")


class ProcessTests(SynchronousTestCase):
    """The runner as a process, with a sample test module."""

    STUBBORN_SERVER = """
        import os, signal, subprocess, sys, time

        ready, notify = os.pipe()
        # A daemon in a session of its own, which ignores SIGTERM and whose parent has exited.
        if os.fork() == 0:
            os.setsid()
            if os.fork() == 0:
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                os.write(notify, b"%d" % os.getpid())
                time.sleep(300)
            os._exit(0)
        os.wait()
        child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"], start_new_session=True)
        print("\\npids", os.getpid(), child.pid, int(os.read(ready, 20)), flush=True)
    """

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, body, *arguments, **environ):
        """Start the runner on a module with one test, whose body is ``body``."""
        header = "import unittest\nclass Sample(unittest.TestCase):\n    def test_it(self):\n"
        (self.directory / "test_sample.py").write_text(header + textwrap.indent(textwrap.dedent(body), " " * 8))
        environ = {**os.environ, "CI": "", "PYTHONPATH": str(self.directory), "TMPDIR": str(self.directory), **environ}
        runner = subprocess.Popen(
            [sys.executable, "-m", "relay.test.tools.parallel", *arguments, "test_sample"],
            cwd=ROOT,
            env=environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.enterContext(runner)
        self.addCleanup(runner.terminate)
        return runner

    def finish(self, runner):
        """Return the runner's exit status and its last line. Its whole output is stored in ``self.output``."""
        self.output = runner.communicate(timeout=WAIT_S)[0]
        return runner.returncode, self.output.splitlines()[-1]

    def read_pids(self, runner):
        """Wait for ``STUBBORN_SERVER`` to start its processes. Return their pids and that of the test process."""
        line = next(line for line in runner.stdout if line.startswith("pids "))
        pids = [int(word) for word in line.split()[1:]]
        self.assertEqual(len(pids), 3)
        return pids

    def assert_stopped(self, pids):
        survivors = []
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                survivors.append(pid)
        self.assertEqual(survivors, [])

    def check_signal(self, send, number):
        requirements.require("procfs")
        runner = self.start(self.STUBBORN_SERVER + "    time.sleep(300)")
        pids = self.read_pids(runner)
        send(runner.pid, number)
        runner.wait(WAIT_S)
        self.assert_stopped(pids)
        status, totals = self.finish(runner)
        self.assertEqual(status, 128 + number)
        self.assertRegex(totals, r"^0 passed, \d+ failed, 0 skipped$")

    def test_sigterm_stops_every_process(self):
        self.check_signal(os.kill, signal.SIGTERM)

    def test_ctrl_c_stops_every_process(self):
        """A terminal sends SIGINT to the whole foreground process group."""
        self.check_signal(os.killpg, signal.SIGINT)

    def test_leftover_processes_are_stopped(self):
        requirements.require("procfs")
        runner = self.start(self.STUBBORN_SERVER)
        pids = self.read_pids(runner)
        runner.wait(WAIT_S)
        self.assert_stopped(pids)
        self.assertEqual(self.finish(runner), (0, "1 passed, 0 failed, 0 skipped"))

    def test_failed_test_fails_the_run(self):
        self.assertEqual(self.finish(self.start("self.fail('wrong')")), (1, "0 passed, 1 failed, 0 skipped"))
        self.assertIn("Failed:\n  test_sample.Sample.test_it\n", self.output)

    def test_broken_module_fails_the_run(self):
        self.assertEqual(self.finish(self.start("not Python at all")), (1, "0 passed, 1 failed, 0 skipped"))
        self.assertIn("SyntaxError", self.output)

    def test_exit_without_results(self):
        self.assertEqual(self.finish(self.start("import os; os._exit(0)")), (1, "0 passed, 1 failed, 0 skipped"))
        self.assertIn("test_sample (exit status 0)", self.output)

    def test_skip_fails_only_in_ci(self):
        body = "self.skipTest('needs a moon')"
        self.assertEqual(self.finish(self.start(body)), (0, "0 passed, 0 failed, 1 skipped"))
        self.assertIn("Skipped:\n  needs a moon\n", self.output)
        self.assertEqual(self.finish(self.start(body, CI="true")), (1, "0 passed, 1 failed, 0 skipped"))

    def test_unknown_name_is_usage_error(self):
        self.assertEqual(self.finish(self.start("pass", "test_runer")), (2, "    test_runner"))


class JobTests(SynchronousTestCase):
    def test_failed_check_is_one_failure(self):
        """The output of a check is shown only if it fails."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        output = self.enterContext(mock.patch("sys.stdout", io.StringIO()))
        for status, failed in [(0, []), (3, ["lint (exit status 3)"])]:
            command = [sys.executable, "-c", f"print('said {status}'); raise SystemExit({status})"]
            job = parallel.Job("lint", command, directory / str(status), is_check=True)
            job.start()
            self.assertEqual(job.finish(job.process.wait(WAIT_S)).failed, failed)
        self.assertEqual(output.getvalue(), "said 3\n")
