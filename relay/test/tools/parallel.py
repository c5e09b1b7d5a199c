"""The test runner behind ``bin/test``: runs the checks and the tests in several processes and sums up the results.

Each batch of modules is a separate run of trial (see ``report`` and ``schedule``). Trial's own ``--jobs`` is not used,
because one result that is too large for its worker protocol kills the worker and fails every later test.
"""

import argparse
import collections
import contextlib
import dataclasses
import functools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from relay.test.support.servers import forking
from relay.test.tools import compiled_copy, schedule
from relay.test.tools.descendants import adopt_orphans, stop_descendants
from relay.test.tools.discovery import UnknownTestError, resolve, short_name, split_name
from relay.test.tools.report import Results
from relay.test.tools.suites import (
    is_compiled_in_ci,
    is_never_compiled,
    needs_real_starts,
    never_compiled_parts,
    suite_names,
    weekly_part_of,
)
from relay.util import fork_client

DESCRIPTION = """\
Runs ruff, mypy and the self-contained tests. bin/test-extended and bin/test-weekly
run the others. With names, each command runs only those tests.

  bin/test unit                             a directory of relay/test
  bin/test unit/core relay/test/interop     several directories
  bin/test unit/wire/test_names.py          a file
  bin/test test_names test_wamp.SomeClass   a module, a class or a method

Directories run in parallel. Other names run in one process, which prints each
test. Unknown options go to trial; write them as --option=value.
"""
EPILOG = """\
environment variables:
  CI=true                      count skipped tests as failures
  RELAY_TEST_JOBS=N            the default for --jobs
  RELAY_TEST_REACTOR=epoll|uv  the reactor (default: uv, if it is available)
  RELAY_TEST_HANG_S=N          end a test that runs longer (default: 1200)

The last line is always "N passed, N failed, N skipped". A failed check counts
as one failure.
"""
CHECKS = {"mypy": ["mypy"], "ruff": ["ruff", "check", "."], "format": ["ruff", "format", "--check", "."]}
COMPILE = "compile"
"""The label of the job that updates the compiled copy."""
SOURCE_SCANS = (
    "test_architecture",
    "test_dialing_rules",
    "test_library_internals",
    "test_portability",
    "test_terminal_rules",
    "test_thread_rules",
)
"""These share a process, so that the source is parsed once, and its trees do not slow down other tests' collections."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
JOBS_DEFAULT_MAX = 8


class Interrupted(BaseException):
    """The runner received one of ``STOP_SIGNALS``. The argument is the signal's number."""


@dataclasses.dataclass(eq=False)
class Job:
    """One child process: a static check or a batch of tests.

    Attributes:
        directory: Where its output and logs go.
        is_check: Whether the exit status is its only result.
        live: Whether it writes to the runner's own output instead of a file.
        may_fork: Whether its nodes may come from the fork servers.
        is_compiled: Whether it runs in the compiled copy, and so has to wait for the job ``COMPILE``.
    """

    label: str
    command: list[str]
    directory: Path
    is_check: bool = False
    live: bool = False
    may_fork: bool = False
    is_compiled: bool = False

    def start(self, fork_servers=None):
        """Start the process and return its pid. The caller has to wait for it, and then call ``finish``."""
        self.directory.mkdir()
        self.started = time.monotonic()
        variables = fork_servers.environment if self.may_fork else {forking.VARIABLE: ""}
        with (self.directory / "output").open("wb") as output:
            self.process = subprocess.Popen(
                self.command,
                cwd=compiled_copy.COPY if self.is_compiled else None,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=None if self.live else output,
                stderr=subprocess.STDOUT,
            )
        return self.process.pid

    def finish(self, status):
        """Return the ``Results`` of the process, which has exited with ``status``, and print why if it failed."""
        self.process.returncode = status
        path = self.directory / "results.json"
        results = Results.load(path) if path.exists() else Results()
        crashed = not results.failed and (status != 0 or not (self.is_check or path.exists()))
        if crashed or results.failed:
            print((self.directory / "output").read_text("utf-8", "replace"), end="")
        if crashed:
            results.failed.append(f"{self.label} (exit status {status})")
        return results


def batch_job(names, directory, trial_options=(), live=False, is_compiled=False):
    """Return the job that runs the tests called ``names``."""
    command = [
        str(compiled_copy.PYTHON) if is_compiled else sys.executable,
        "-m",
        "relay.test.tools.report",
        f"--reporter={'verbose' if live else 'text'}",
        f"--results={directory / 'results.json'}",
        f"--temp-directory={directory / 'trial'}",
        *(["--compiled"] if is_compiled else []),
        *trial_options,
        *names,
    ]
    may_fork = not any(map(needs_real_starts, names))
    label = " ".join(map(short_name, names))
    return Job(label, command, directory, live=live, may_fork=may_fork, is_compiled=is_compiled)


def run_jobs(jobs, limit, results, fork_servers):
    """Run ``jobs`` in order, at most ``limit`` at a time, and add each one's outcome to ``results``.

    Args:
        fork_servers: A function that returns the servers for compiled jobs, or those for the others.
    """
    waiting = [job for job in jobs if not job.is_compiled]
    running, finished_count = {}, 0
    while waiting or running:
        while waiting and len(running) < limit:
            job = waiting.pop(0)
            running[job.start(fork_servers(job.is_compiled))] = job
        pid, status = os.wait()
        job = running.pop(pid, None)
        if job is None:
            continue  # An adopted orphan.
        outcome = job.finish(os.waitstatus_to_exitcode(status))
        results.add(outcome)
        finished_count += 1
        if job.label == COMPILE and not outcome.failed:
            waiting = [each for each in jobs if each.is_compiled or each in waiting]
        if not job.live:
            progress = f"[{finished_count}/{len(jobs)}]"
            verdict = "FAILED" if outcome.failed else "ok"
            label = textwrap.shorten(f"compiled: {job.label}" if job.is_compiled else job.label, 90, placeholder=" ...")
            print(f"{progress:>9} {verdict:6} {time.monotonic() - job.started:4.0f} s  {label}")


def select(names, cwd):
    """Return trial's names for the given names, without those that another of them includes."""
    selected = dict.fromkeys(each for name in names for each in resolve(name, cwd))
    return [name for name in selected if selected.keys().isdisjoint(_parents(name))]


def _parents(name):
    """Return the dotted names of the packages, the module and the class that include ``name``."""
    segments = name.split(".")
    return [".".join(segments[:length]) for length in range(1, len(segments))]


def batch_kind(name):
    """Return what a test module must have in common with the others in its process."""
    return needs_real_starts(name), split_name(name)[0] in SOURCE_SCANS


def assign_builds(names, should_compile):
    """Return whether each name runs compiled. The parts of those that cannot are added, as names of their own."""
    builds = {}
    for name in names:
        builds[name] = should_compile(name) and not is_never_compiled(name)
        if builds[name]:
            builds |= dict.fromkeys(never_compiled_parts(name), False)
    return builds


def plan(options, scratch):
    """Return the jobs that the command line asks for."""
    checks = []
    shard, _ = options.shard
    if not options.names and "quick" in options.suites and shard == 1:
        checks = [Job(name, [sys.executable, "-m", *args], scratch / name, True) for name, args in CHECKS.items()]
    tests = plan_tests(options, scratch)
    if not any(job.is_compiled for job in tests):
        return checks + tests
    command = [sys.executable, "-m", compiled_copy.__name__]
    return [Job(COMPILE, command, scratch / COMPILE, is_check=True, live=tests[0].live), *checks, *tests]


def plan_tests(options, scratch):
    """Return the jobs that run this shard's tests."""
    names = options.names or [name for suite in options.suites for name in suite_names(suite)]
    selected = select(names, options.cwd)
    shard, shard_count = options.shard
    if options.names and shard_count == 1 and all(len(resolve(name, options.cwd)) == 1 for name in names):
        builds = assign_builds(selected, options.should_compile)
        if len(set(builds.values())) == 1:
            return [batch_job(selected, scratch / "1", options.trial, live=True, is_compiled=any(builds.values()))]

    durations = schedule.load_durations()
    seconds = {name: schedule.estimate(name, durations) for name in selected}
    builds = assign_builds(schedule.make_shards(seconds, shard_count)[shard - 1], options.should_compile)
    trial_options = options.trial
    if not options.names and "weekly" not in options.suites:
        trial_options = ["--without-weekly-parts", *trial_options]
        builds = {name: is_compiled for name, is_compiled in builds.items() if not weekly_part_of(name)}
    seconds = {name: seconds.get(name, schedule.UNKNOWN_UNIT_S) for name in builds}
    batches = schedule.make_batches(seconds, options.jobs, kind_of=lambda name: (builds[name], *batch_kind(name)))
    # Two characters name each directory, because the path of a test's Unix socket is limited to 107 bytes.
    return [
        batch_job(batch, scratch / f"{number:02x}", trial_options, is_compiled=builds[batch[0]])
        for number, batch in enumerate(batches, start=1)
    ]


def summary(results, skips_fail):
    """Return the last lines of a run: the failures, the skipped tests grouped by reason, and the totals."""
    lines = []
    if results.failed:
        lines += ["", "Failed:", *(f"  {short_name(name)}" for name in dict.fromkeys(results.failed))]
    if results.skipped:
        lines += ["", "Skipped, which counts as failed because CI is set:" if skips_fail else "Skipped:"]
    by_reason = collections.defaultdict(collections.Counter)
    for name, reason in results.skipped.items():
        by_reason[reason][split_name(name)[0]] += 1
    for reason, modules in sorted(by_reason.items()):
        listed = ", ".join(f"{stem}({count})" for stem, count in sorted(modules.items()))
        lines += [f"  {reason}", *textwrap.wrap(listed, 100, initial_indent=" " * 6, subsequent_indent=" " * 6)]
    failed, skipped = len(results.failed), len(results.skipped)
    if skips_fail:
        failed, skipped = failed + skipped, 0
    return [*lines, "", f"{results.passed} passed, {failed} failed, {skipped} skipped"]


def job_count(text):
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"--jobs and RELAY_TEST_JOBS must be a positive integer, not {text!r}")
    return int(text)


def parse_shard(text):
    """Return the number of the shard and the count of shards in a text such as ``2/4``."""
    number, _, count = text.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise argparse.ArgumentTypeError(f"must be K/N with K from 1 to N, such as 2/4, not {text!r}")
    return int(number), int(count)


def default_job_count():
    """Return a few more than the number of CPUs, because many tests spend their time waiting.

    Yet more would only prolong each test, and its nodes and browsers use CPU time for as long as it lasts.
    """
    return min((os.cpu_count() or 1) + 2, JOBS_DEFAULT_MAX)


def parse_arguments(argv):
    parser = argparse.ArgumentParser(
        "bin/test", None, DESCRIPTION, EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    jobs = os.environ.get("RELAY_TEST_JOBS") or None
    parser.add_argument("names", nargs="*", metavar="name")
    parser.add_argument("-j", "--jobs", type=job_count, default=jobs, help="processes at a time")
    parser.add_argument(
        "--shard",
        type=parse_shard,
        default=(1, 1),
        metavar="K/N",
        help="run only the Kth of N equal shares of the tests; the first also has the linters",
    )
    parser.add_argument("--record", action="store_true", help="save each module's time in tools/durations.tsv")
    parser.add_argument(
        "--real-starts", action="store_true", help="start every node in a new interpreter, not by forking"
    )
    parser.set_defaults(suites=["quick"], should_compile=lambda name: False)
    parser.add_argument(
        "--compiled",
        action="store_const",
        dest="should_compile",
        const=lambda name: True,
        help="run the tests and their nodes from the compiled copy of bin/compile, except those that need a mock",
    )
    parser.add_argument(
        "--partly-compiled",
        action="store_const",
        dest="should_compile",
        const=is_compiled_in_ci,
        help="the same for only the integration and interoperability tests, the manual's samples and the fuzzers",
    )
    parser.add_argument(
        "--with-extended",
        action="store_const",
        dest="suites",
        const=["quick", "extended"],
        help="also run the tests of bin/test-extended, in the same pool of processes",
    )
    for suite in ("extended", "weekly"):
        parser.add_argument(f"--{suite}", action="store_const", dest="suites", const=[suite], help=argparse.SUPPRESS)
    parser.add_argument("--cwd", default=".", help=argparse.SUPPRESS)
    options, options.trial = parser.parse_known_intermixed_args(argv)
    options.jobs = options.jobs or default_job_count()
    try:
        selected = select(options.names, options.cwd)
    except UnknownTestError as error:
        parser.exit(2, f"bin/test: {error}\n")
    if options.record and any(split_name(name)[1] for name in selected):
        parser.error("--record needs whole modules, not classes or methods")
    return options


def _ignore_stop_signals():
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _interrupt(number, frame):
    _ignore_stop_signals()
    raise Interrupted(number)


def main():
    """Run the tests, print the summary and return the exit status."""
    sys.stdout.reconfigure(line_buffering=True)
    options = parse_arguments(sys.argv[1:])
    scratch = Path(tempfile.mkdtemp(prefix="relay-test."))
    jobs, results, stopped_by = plan(options, scratch), Results(), None
    adopt_orphans()
    try:
        for number in STOP_SIGNALS:
            # Under nohup, SIGHUP is ignored and has to stay that way.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, _interrupt)
        server_count = 0 if options.real_starts or "weekly" in options.suites else fork_client.SERVER_COUNT
        with contextlib.ExitStack() as stack:

            @functools.cache
            def fork_servers(is_compiled):
                python = compiled_copy.PYTHON if is_compiled else sys.executable
                return stack.enter_context(contextlib.closing(forking.ForkServers(server_count, python)))

            run_jobs(jobs, options.jobs, results, fork_servers)
    except Interrupted as interrupted:
        stopped_by = signal.Signals(interrupted.args[0])
        results.failed.append(f"the run was interrupted by {stopped_by.name}")
    finally:
        _ignore_stop_signals()
        results.failed += [f"process {pid} could not be stopped" for pid in stop_descendants()]
    if options.record:
        # A module with skipped tests was faster than it will be on a machine that runs them.
        incomplete = {weekly_part_of(name) or split_name(name)[0] for name in results.skipped}
        schedule.save_durations({stem: times for stem, times in results.times.items() if stem not in incomplete})
        print(f"\nThe tests used {sum(cpu_s for _, cpu_s in results.times.values()):,.0f} s of CPU time.")
    skips_fail = os.environ.get("CI", "").lower() in ("true", "1")
    if results.failed:
        print(f"\nThe logs are in {scratch}")
    else:
        shutil.rmtree(scratch, ignore_errors=True)
    *details, totals = summary(results, skips_fail)
    if not options.names and options.suites == ["quick"]:
        details += ["To test with other servers, browsers and real clusters too, run bin/test-extended.", ""]
    print(*details, totals, sep="\n")
    return 128 + stopped_by if stopped_by else int(bool(results.failed or (skips_fail and results.skipped)))


if __name__ == "__main__":
    sys.exit(main())
