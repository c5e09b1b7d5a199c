"""Tests a sample of mutants of the code that decides access or keeps data, and prints those that no test notices."""

import argparse
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

from twisted.logger import globalLogBeginner

from relay.test.support.paths import ROOT
from relay.test.tools.discovery import qualified
from relay.test.tools.mutation import record
from relay.test.tools.mutation.mutants import draw_sample, find_mutants, install_mutants
from relay.test.tools.mutation.runner import MutantRunner
from relay.test.tools.mutation.switches import Switches
from relay.test.tools.mutation.targets import SERVER_TESTS, find_targets, find_unit_tests

SWITCHES_FILE = "switches"


def parse_arguments():
    parser = argparse.ArgumentParser(prog="bin/mutate", description=__doc__)
    parser.add_argument("tests", nargs="*", help="test modules, classes or methods to use instead of the unit tests")
    parser.add_argument("--seed", type=int, default=6, help="selects the sample (default: %(default)s)")
    parser.add_argument("--count", type=int, default=400, help="size of a new sample (default: %(default)s)")
    parser.add_argument("--survivors", action="store_true", help="continue with the survivors of the seed's last run")
    parser.add_argument("--servers", action="store_true", help="use the tests that start real nodes and Redis")
    parser.add_argument("--only", default="", metavar="TEXT", help="judge only the mutants whose path contains this")
    parser.add_argument(
        "--budget", type=float, default=2, metavar="S", help="CPU seconds of tests per mutant (default: %(default)s)"
    )
    parser.add_argument("--record", type=Path, help="the file of verdicts (default: build/mutants-SEED.json)")
    parser.add_argument("--in-copy", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.record = (options.record or ROOT / f"build/mutants-{options.seed}.json").resolve()
    if options.survivors and not options.record.exists():
        parser.error(f"{options.record} does not exist; run without --survivors first")
    return options


def select_mutants(sample, options):
    return [mutant for mutant in record.find_survivors(sample) if options.only in mutant.path]


def copy_checkout(copy):
    """Copy the sources, and return a Python that imports them, as do the nodes that it starts."""
    for name in ("relay", "twisted", "docs"):
        shutil.copytree(ROOT / name, copy / name)
    for name in ("pyproject.toml", "setup.py"):  # The tests with servers are skipped outside a checkout.
        shutil.copy(ROOT / name, copy)
    environment = copy / ".venv"
    venv.create(environment, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": environment}))
    (packages / "copy.pth").write_text(f"{copy}\n{sysconfig.get_path('purelib')}\n")
    for script in ("relay", "twistd"):
        source = Path(sysconfig.get_path("scripts"), script).read_text()
        (environment / "bin" / script).write_text(source.replace(sys.prefix, str(environment)))
        (environment / "bin" / script).chmod(0o755)
    return environment / "bin/python"


def prepare_and_run(options):
    """Choose the mutants, install them in a copy of the checkout, and run this command again in that copy."""
    population = [mutant for path in find_targets() for mutant in find_mutants(ROOT, str(path.relative_to(ROOT)))]
    if options.survivors:
        sample = record.load_sample(options.record)
        record.follow_edits(sample, population)
    else:
        sample = draw_sample(population, options.seed, options.count)
        print(f"drew {len(sample)} of {len(population)} mutants with seed {options.seed}", flush=True)
    record.save_sample(options.record, sample)

    mutants = select_mutants(sample, options)
    if not mutants:
        print(record.summarize(sample))
        return 0
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory)
        python = copy_checkout(copy)
        install_mutants(copy, mutants, copy / SWITCHES_FILE)
        arguments = [*sys.argv[1:], "--in-copy", f"--record={options.record}"]
        return subprocess.call([python, "-m", __package__, *arguments], cwd=copy)


def judge_mutants(options):
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False)  # Mutants log many errors.
    sample = record.load_sample(options.record)
    mutants = select_mutants(sample, options)
    runner = MutantRunner(mutants, Switches(ROOT / SWITCHES_FILE), options.budget)
    for name in options.tests or (SERVER_TESTS if options.servers else find_unit_tests()):
        runner.add_tests(qualified(name))

    for number, mutant in enumerate(mutants):
        verdict, mutant.killer = runner.judge(number)
        record.update_verdict(mutant, verdict)
        record.save_sample(options.record, sample)
        if verdict != record.KILLED:
            print(record.describe(mutant), flush=True)
    print(record.summarize(sample))
    return 0


if __name__ == "__main__":
    options = parse_arguments()
    sys.exit(judge_mutants(options) if options.in_copy else prepare_and_run(options))
