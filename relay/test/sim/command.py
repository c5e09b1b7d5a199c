"""The simulator's command line: ``python -m relay.test.sim``.

    --seeds A-B --minutes M   run these seeds in turn, for at most M minutes of real time
    --seed N [--verbose]      run one seed, optionally printing every event
    --seconds S               simulated seconds of faults before the cluster must settle (default 20)
    --nodes N                 initial number of voters (default 3)
    --rate R                  operations per simulated second (default 100)
    --faults KIND,KIND        inject only these faults, or none (default: all)
    --no-shrink               do not minimize a failing seed
    --jobs N                  number of processes that share the seeds or mutants (default 1)
    --worlds NAME,NAME        run only these simulations: groups, or any in the worlds module (default: all)
    --plant NAME              run with this mutant
    --mutants [NAME,NAME]     run each mutant against the unit tests and the simulator; --layer L,L selects layers

The exit status is 1 if an invariant is violated or, with ``--mutants``, if fewer than 95% of the counted mutants are
caught. The options for a single run and its faults apply only to ``groups``.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import TypeVar

from relay.test.sim.faults import KINDS
from relay.test.sim.mutants import run_mutants
from relay.test.sim.seeds import tell
from relay.test.sim.shrink import command_of, shrink
from relay.test.sim.world import Recipe, Report, World
from relay.test.sim.worlds import WORLDS, Found, run, seeds_of

Given = TypeVar("Given")
Got = TypeVar("Got")


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.sim")
    parser.add_argument("--seeds", default="1-20")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rate", type=float, default=100.0)
    parser.add_argument("--faults", default="")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--worlds", default="")
    parser.add_argument("--plant", default="")
    parser.add_argument("--mutants", nargs="?", const="", default=None)
    parser.add_argument("--layer", default="")
    told = parser.parse_args(arguments)
    if told.mutants is not None:
        return run_mutants(told.mutants, told.layer, told.minutes, told.jobs)
    kinds = () if told.faults == "none" else tuple(told.faults.split(",")) if told.faults else KINDS
    unknown = [kind for kind in kinds if kind not in KINDS]
    if unknown:
        parser.error(f"no kind of fault: {', '.join(unknown)}; there are {', '.join(KINDS)}")
    seeds = seeds_of(told.seeds if told.seed is None else str(told.seed))
    everything = told.seed is None and not told.faults
    worlds = told.worlds.split(",") if told.worlds else ["groups", *(WORLDS if everything else ())]
    if not {"groups", *WORLDS}.issuperset(worlds):
        parser.error(f"the worlds are groups, {', '.join(WORLDS)}")
    deadline, bad = time.monotonic() + told.minutes * 60, 0
    for name in worlds:
        if name == "groups":
            recipe = partial(Recipe, seconds=told.seconds, nodes=told.nodes, kinds=kinds, rate=told.rate)
            bad += _sweep([recipe(seed) for seed in seeds], told, deadline)
        else:
            bad += tell(name, seeds, filter(None, _map(partial(_run_world, name, deadline), seeds, told.jobs)))
    print(f"violations   {bad}")
    return 1 if bad else 0


def _run_world(name: str, deadline: float, seed: int) -> Found | None:
    """Run one seed of a messaging simulation, or return None if the deadline has passed."""
    return None if time.monotonic() > deadline else run(name, seed)


def _run(recipe: Recipe, verbose: bool, deadline: float) -> tuple[Report | None, float]:
    """Run one Raft simulation. Return its report (None if the deadline has passed) and the CPU time used."""
    if time.monotonic() > deadline:
        return None, 0.0
    cpu = time.process_time()
    return World(recipe, verbose=verbose).run(), time.process_time() - cpu


def _map(function: Callable[[Given], Got], given: Iterable[Given], jobs: int) -> Iterator[Got]:
    if jobs <= 1:
        yield from map(function, given)
        return
    # Fork, so that the workers inherit an installed mutant.
    with ProcessPoolExecutor(jobs, get_context("fork")) as pool:
        yield from pool.map(function, given)


def _sweep(recipes: list[Recipe], told: argparse.Namespace, deadline: float) -> int:
    """Run the Raft simulation for each recipe, print a summary, and return the number of failed runs."""
    started = time.monotonic()
    cpu_s = 0.0
    reports: list[Report] = []
    for report, spent_s in _map(partial(_run, verbose=told.verbose, deadline=deadline), recipes, told.jobs):
        if report is None:
            continue
        reports.append(report)
        cpu_s += spent_s
        if report.violation:
            print(f"seed {report.recipe.seed}: {report.violation}")
            if not told.no_shrink and not told.verbose:
                least = shrink(report)
                print(f"  smaller: {command_of(least.recipe)}")
                print(f"  there: {least.violation.splitlines()[0]}")
    _print(reports, len(recipes), cpu_s, time.monotonic() - started)
    return sum(bool(report.violation) for report in reports)


def _print(reports: list[Report], wanted: int, cpu_s: float, real_s: float) -> None:
    simulated_s = sum(report.simulated_s for report in reports)
    faults: Counter[str] = sum((report.faults for report in reports), Counter())
    outcomes: Counter[str] = sum((report.outcomes for report in reports), Counter())
    print(f"seeds        {len(reports)} of {wanted}")
    speed = simulated_s / cpu_s if cpu_s else 0.0
    print(f"simulated    {simulated_s:.1f} s in {real_s:.1f} s, {cpu_s:.1f} s of one core: {speed:.0f} x")
    print(f"events       {sum(report.events for report in reports)}, {sum(report.frames for report in reports)} frames")
    print(f"elections    {sum(report.elections for report in reports)}")
    print(f"recoveries   {sum(report.recoveries for report in reports)}")
    print("faults       " + ", ".join(f"{kind} {count}" for kind, count in sorted(faults.items())))
    print("operations   " + ", ".join(f"{outcome} {count}" for outcome, count in sorted(outcomes.items())))
    if len(reports) == 1:
        print(f"digest       {reports[0].digest}")
