"""Tests a sample of mutants of the conditions that decide access, and prints those that no test notices."""

import argparse
import json
import re
import subprocess
from pathlib import Path

from twisted.logger import globalLogBeginner

from relay.test.tools.discovery import ROOT, TESTS, find_test_files, module_name, qualified
from relay.test.tools.mutation.runner import MutantRunner

TEST_DIRECTORIES = ("admin", "app", "core", "dialects")
OTHER_TESTS = (
    "test_auth_service",
    "test_centrifugo_access",
    "test_cluster_time",
    "test_raft_procedures",
    "test_shared_tables",
    "test_side_files",
    "test_upload_access",
)
EXCLUDED_TESTS = re.compile("model|garbage|fastpath|storms|grpc_schema")
"""Slow or randomized modules."""


def default_modules():
    paths = [path for directory in TEST_DIRECTORIES for path in find_test_files(TESTS / "unit" / directory)]
    return [module_name(path) for path in paths if not EXCLUDED_TESTS.search(path.stem)] + list(
        map(qualified, OTHER_TESTS)
    )


def describe(mutant, verdict):
    pairs = zip(mutant["original"].splitlines(), mutant["mutated"].splitlines(), strict=True)
    changed = " ... ".join(after.strip() for before, after in pairs if before != after)
    return f"{mutant['path']}:{mutant['lines'][0]}: {verdict} ({mutant['operator']})\n    {changed}"


def parse_arguments():
    parser = argparse.ArgumentParser(prog="bin/mutate", description=__doc__)
    parser.add_argument("modules", nargs="*", help="test modules to use instead of the default ones")
    parser.add_argument("--seed", type=int, default=1, help="selects the sample (default: %(default)s)")
    parser.add_argument("--count", type=int, default=500, help="size of the sample (default: %(default)s)")
    parser.add_argument("--survivors", action="store_true", help="skip the mutants that earlier runs have killed")
    parser.add_argument("--build", type=Path, required=True, help=argparse.SUPPRESS)
    return parser.parse_args()


def main():
    options = parse_arguments()
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False)  # Mutants log many errors.
    generate = [options.build / "mutation-venv/bin/python", Path(__file__).with_name("generate.py")]
    sample = json.loads(subprocess.check_output([*generate, str(options.seed), str(options.count)], cwd=ROOT))
    mutants = sample["mutants"]

    # The mutated text is recorded too, so that a kill no longer counts once its function has been edited.
    record = options.build / "mutation-kills.json"
    kills = json.loads(record.read_text()) if options.survivors and record.exists() else {}
    untested = [mutant for mutant in mutants if kills.get(mutant["id"]) != mutant["mutated"]]
    modules = list(map(qualified, options.modules)) or default_modules()
    runner = MutantRunner(ROOT, {mutant["path"] for mutant in mutants}, modules)

    killed = len(mutants) - len(untested)
    for mutant in sorted(untested, key=lambda mutant: (mutant["path"], mutant["lines"])):
        verdict = runner.judge(mutant)
        if verdict == "killed":
            killed += 1
            kills[mutant["id"]] = mutant["mutated"]
            record.write_text(json.dumps(kills))
        else:
            print(describe(mutant, verdict), flush=True)
    print(f"{killed} of {len(mutants)} mutants killed (seed {options.seed}, drawn from {sample['population']})")


if __name__ == "__main__":
    main()
