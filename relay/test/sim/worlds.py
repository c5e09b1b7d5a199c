"""The registry of messaging simulations, and the result of running one.

``mutants`` runs ``python -m relay.test.sim.worlds PLANT A-B NAME…``, which tries each seed in each named simulation
until one fails, and prints the failure as JSON. An empty ``PLANT`` applies no mutant.
"""

from __future__ import annotations

import importlib
import json
import sys
import traceback
from collections import Counter
from collections.abc import Sequence
from typing import Final

import attrs
from twisted.logger import LogEvent, formatEvent, globalLogPublisher

WORLDS: Final = ("messages", "moves", "slots", "queues", "partitions", "founding")
"""Modules in this package, each of which defines a class ``World(seed)`` with ``run`` and ``counts``."""


@attrs.frozen
class Found:
    """The violations and statistics from one seed of one simulation."""

    violations: list[str]
    counts: Counter[str]


def run(name: str, seed: int) -> Found:
    """Run one seed of a simulation. Exceptions count as violations, even those that a node caught and logged."""
    failures: list[str] = []

    def logged(event: LogEvent) -> None:
        if "log_failure" in event:
            failures.append(f"{formatEvent(event)}: {event['log_failure'].value!r}")

    made = importlib.import_module(f"{__package__}.{name}").World
    globalLogPublisher.addObserver(logged)  # type: ignore[arg-type]  # a function is an observer
    try:
        world = made(seed)
        violations = world.run()
        return Found(failures + violations, world.counts)
    except Exception as error:  # noqa: BLE001 - it is reported, and the next seed is run
        where = traceback.extract_tb(error.__traceback__)[-1]
        return Found([f"{error!r} in {where.name}, line {where.lineno}"], Counter())
    finally:
        globalLogPublisher.removeObserver(logged)  # type: ignore[arg-type]  # as above


def until_caught(seeds: range, names: Sequence[str]) -> dict[str, object]:
    """Run the seeds in each named simulation, and return the first violation and its seed."""
    for seed in seeds:
        for name in names:
            found = run(name, seed)
            if found.violations:
                return {"caught": f"{name}: {found.violations[0]}"[:300], "seeds": seed, "seed": seed}
    return {"caught": "", "seeds": len(seeds), "seed": 0}


def seeds_of(text: str) -> range:
    """Parse ``N`` or ``N-M`` as an inclusive range of seeds."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


if __name__ == "__main__":
    if sys.argv[1]:
        from relay.test.sim.loader import plant

        plant(sys.argv[1])
    print(json.dumps(until_caught(seeds_of(sys.argv[2]), sys.argv[3:])))
