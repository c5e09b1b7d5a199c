"""Compares relay with a real Crossbar.io: ``python -m relay.test.campaigns.crossbar [TOPOLOGY...]``.

It runs one configuration on Crossbar and, through the import, on relay, and compares every message that the clients
receive. It fails unless the differences are exactly those in docs/reference/crossbar-differences.md.
"""

import argparse
import sys

from relay.test.support.crossbar_comparison import differences
from relay.test.support.crossbar_comparison.routers import CROSSBAR, TOPOLOGIES, running_crossbar, running_relay
from relay.test.support.crossbar_comparison.scenarios import record_transcript
from relay.test.support.servers.python_tools import program


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topologies", nargs="*", help=f"by default all: {', '.join(TOPOLOGIES)}")
    parser.add_argument("--crossbar", help=f"Crossbar's command; by default, {CROSSBAR} is installed from PyPI")
    parser.add_argument("--record", action="store_true", help="save Crossbar's messages for the tests")
    arguments = parser.parse_args()
    if not set(arguments.topologies) <= set(TOPOLOGIES):
        parser.error(f"choose from {', '.join(TOPOLOGIES)}")
    return arguments


def compare_topology(topology, expected):
    """Print the results for one topology, and return whether they agree with the manual."""
    with running_relay(topology) as ports:
        actual = record_transcript(ports)
    problems = differences.find_problems(expected, actual, differences.listed_patterns())
    for problem in problems:
        print(problem)
    identical = sum(actual.get(case) == value for case, value in expected.items())
    print(f"{topology}: {len(expected)} cases, {identical} identical; {len(problems)} disagreements with the manual")
    return not problems


def main():
    arguments = parse_arguments()
    with running_crossbar(arguments.crossbar or program(CROSSBAR)) as ports:
        expected = record_transcript(ports)
    if arguments.record:
        differences.write_recording(expected)

    outdated = list(differences.find_differences(expected, differences.read_recording()))
    for difference in outdated:
        print(f"the recording is out of date at {difference.path}; run with --record")
    results = [compare_topology(topology, expected) for topology in arguments.topologies or TOPOLOGIES]
    return 0 if all(results) and not outdated else 1


if __name__ == "__main__":
    sys.exit(main())
