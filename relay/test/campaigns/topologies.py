"""Runs the whole conformance suite: ``python -m relay.test.campaigns.topologies [TOPOLOGY...]``."""

import argparse
import logging
import re
import sys

from relay.test.interop.topologies.fleet import TOPOLOGIES
from relay.test.interop.topologies.runner import BEHAVIOURS, run_topology


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topologies", nargs="*", help=f"by default all: {', '.join(TOPOLOGIES)}")
    parser.add_argument("--only", default="", metavar="REGEX", help="run the behaviours whose names match")
    arguments = parser.parse_args()
    behaviours = {name: behaviour for name, behaviour in BEHAVIOURS.items() if re.search(arguments.only, name)}
    if not behaviours:
        parser.error(f"no behaviour matches {arguments.only}")
    topologies = arguments.topologies or list(TOPOLOGIES)
    if not set(topologies) <= TOPOLOGIES.keys():
        parser.error(f"choose from {', '.join(TOPOLOGIES)}")

    logging.disable(logging.ERROR)  # Clients log the rejections that the behaviours provoke.
    status = 0
    for topology in topologies:
        results = run_topology(topology, behaviours, freeze=True)
        failures = {name: failure for name, failure in results.items() if failure}
        for name, failure in failures.items():
            print(f"{topology}: {name} failed:\n{failure}")
            status = 1
        print(f"{topology}: {len(results) - len(failures)} of {len(results)} checks passed", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
