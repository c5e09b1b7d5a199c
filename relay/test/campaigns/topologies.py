"""Runs the whole conformance suite: ``python -m relay.test.campaigns.topologies [TOPOLOGY...]``."""

import argparse
import sys

from relay.test.interop.topologies.fleet import TOPOLOGIES
from relay.test.interop.topologies.runner import run_topology


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topologies", nargs="*", help=f"by default all: {', '.join(TOPOLOGIES)}")
    topologies = parser.parse_args().topologies or list(TOPOLOGIES)
    if not set(topologies) <= TOPOLOGIES.keys():
        parser.error(f"choose from {', '.join(TOPOLOGIES)}")

    status = 0
    for topology in topologies:
        results = run_topology(topology, freeze=True)
        failures = {name: failure for name, failure in results.items() if failure}
        for name, failure in failures.items():
            print(f"{topology}: {name} failed:\n{failure}")
            status = 1
        print(f"{topology}: {len(results) - len(failures)} of {len(results)} checks passed", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
