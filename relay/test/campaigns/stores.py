"""Compares every store with the model of stored data: ``python -m relay.test.campaigns.stores [STORE...]``."""

import argparse
import json
import sys
from pathlib import Path

from hypothesis.errors import Flaky

from relay.test.support.stores.comparison import Disagreement
from relay.test.support.stores.machine import SUBJECTS, Search, run
from relay.test.support.stores.nodes import STORES, Nodes


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stores", nargs="*", help=f"by default all: {', '.join(STORES)}")
    parser.add_argument("--subject", action="append", choices=list(SUBJECTS), help="by default all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--examples", type=int, default=100)
    parser.add_argument("--steps", type=int, default=50, help="the most rounds of steps in an example")
    parser.add_argument("--shrink", action="store_true", help="simplify the first disagreement")
    parser.add_argument("--keep-going", action="store_true", help="report every kind of disagreement")
    parser.add_argument("--ignore", action="append", default=[], help="a kind of disagreement, such as 'last errors'")
    parser.add_argument("--performed", type=Path, help="write how often each operation has succeeded to this file")
    options = parser.parse_args()
    for store in set(options.stores) - set(STORES):
        parser.error(f"there is no store {store}; choose from {', '.join(STORES)}")
    return options


def main():
    options = parse_arguments()
    subjects = [SUBJECTS[name] for name in options.subject or SUBJECTS]
    with Nodes(options.stores or STORES) as nodes:
        search = Search(nodes, subjects, options.keep_going, options.ignore)
        try:
            run(search, options.seed, options.examples, options.steps, options.shrink)
        except Disagreement, Flaky:
            if options.keep_going or not search.reports:
                raise
        problems = [*search.reports.values(), *(f"a node has logged: {error}" for error in nodes.errors)]

    if options.performed is not None:
        options.performed.write_text(json.dumps(nodes.performed), "utf-8")
    for problem in problems:
        print(problem)
    steps, ticks = search.counts["steps"], search.counts["ticks"]
    print(f"{steps} steps, {ticks} ticks, {nodes.performed.total()} requests: {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
