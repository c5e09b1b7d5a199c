"""The shared command line that runs a range of seeds for a messaging simulation (see ``worlds``)."""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Iterable

from relay.test.sim.worlds import Found, run, seeds_of


def tell(name: str, seeds: Iterable[int], runs: Iterable[Found]) -> int:
    """Print the violations and a summary of these runs. Return the number of seeds that failed."""
    began, done, bad, counts = time.monotonic(), 0, 0, Counter[str]()
    for seed, found in zip(seeds, runs, strict=False):
        done += 1
        counts += found.counts
        if found.violations:
            bad += 1
            print(f"python -m relay.test.sim.{name} --seeds {seed}: {found.violations[0][:300]}", flush=True)
    print(f"{name:12} {done} seeds in {time.monotonic() - began:.0f} s, {bad} with violations")
    print(f"{'':12} " + ", ".join(f"{count} {what}" for what, count in counts.most_common()), flush=True)
    return bad


def main(name: str, about: str | None, seeds: str) -> int:
    """Run one simulation's command line. Return the exit status, which is 1 if any seed failed."""
    parser = argparse.ArgumentParser(prog=f"python -m relay.test.sim.{name}", description=about)
    parser.add_argument("--seeds", default=seeds, metavar="N or N-M", type=seeds_of)
    chosen = parser.parse_args().seeds
    return 1 if tell(name, chosen, (run(name, seed) for seed in chosen)) else 0
