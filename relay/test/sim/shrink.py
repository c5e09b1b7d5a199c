"""Minimizes a failing run by removing kinds of fault, time and operations for as long as it still fails.

Each kind of fault has its own random generator, so removing one affects the others only through its effects.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import attrs

from relay.test.sim.world import Recipe, Report, World

Run = Callable[[Recipe], Report]


def run_recipe(recipe: Recipe) -> Report:
    """Run the Raft simulation once."""
    return World(recipe).run()


def shrink(report: Report, *, budget_s: float = 60.0, run: Run = run_recipe) -> Report:
    """Return the smallest failing run found within ``budget_s`` of real time, starting from the failed ``report``."""
    assert report.violation
    deadline = time.monotonic() + budget_s
    best = report

    def fails(recipe: Recipe) -> bool:
        nonlocal best
        if time.monotonic() > deadline:
            return False
        found = run(recipe)
        if found.violation:
            best = found
        return bool(found.violation)

    # Nothing after the violation is needed.
    fails(attrs.evolve(best.recipe, seconds=min(best.recipe.seconds, best.simulated_s + 0.01)))
    changed = True
    while changed and time.monotonic() < deadline:
        changed = False
        for kind in best.recipe.kinds:
            without = tuple(each for each in best.recipe.kinds if each != kind)
            changed = fails(attrs.evolve(best.recipe, kinds=without)) or changed
        for factor in (0.5, 0.75, 0.9):
            changed = fails(attrs.evolve(best.recipe, seconds=best.recipe.seconds * factor)) or changed
    for rate in (10.0, 30.0):
        if rate < best.recipe.rate and fails(attrs.evolve(best.recipe, rate=rate)):
            break
    return best


def command_of(recipe: Recipe) -> str:
    """Return the command line that replays a recipe."""
    kinds = ",".join(recipe.kinds) or "none"
    return (
        f"python -m relay.test.sim --seed {recipe.seed} --nodes {recipe.nodes} --seconds {recipe.seconds:.6f} "
        f"--rate {recipe.rate:g} --faults {kinds} --verbose"
    )
