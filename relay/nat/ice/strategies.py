"""Chooses hole punching methods for a pair of NAT types, and ranks them by their past success.

Hole punching opens a direct path between two clients that are behind NATs: the caller and the callee. The methods are:

    dial              Both sides send to each other's known addresses. All other methods do this too.
    predict           If one side's NAT assigns ports in regular steps, the other side also sends to the next ports.
    birthday-caller   The caller opens many ports, and the callee probes random ports until it hits one.
    birthday-callee   The callee opens many ports, and the caller probes.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, Literal

from relay.nat.ice.nat_detection import Kind

Method = Literal["dial", "predict", "birthday-caller", "birthday-callee"]

METHODS: Final[dict[tuple[Kind, Kind], tuple[Method, ...]]] = {
    ("easy", "stepping"): ("predict", "birthday-callee"),
    ("stepping", "easy"): ("predict", "birthday-caller"),
    ("stepping", "stepping"): ("predict",),
    ("easy", "random"): ("birthday-callee",),
    ("random", "easy"): ("birthday-caller",),
    ("easy", "unknown"): ("dial", "birthday-callee"),
    ("unknown", "easy"): ("dial", "birthday-caller"),
    ("unknown", "stepping"): ("predict", "birthday-callee"),
    ("stepping", "unknown"): ("predict", "birthday-caller"),
    ("unknown", "random"): ("birthday-callee",),
    ("random", "unknown"): ("birthday-caller",),
    ("unknown", "unknown"): ("dial", "birthday-callee", "birthday-caller"),
}
"""The methods for each (caller, callee) pair of NAT types. Pairs that are not listed use only ``dial``."""
PRIOR_TRIES: Final = 8
"""The weight of the default ranking of methods, expressed as a number of imaginary earlier attempts.

It prevents a single failure from changing the ranking.
"""


def methods_for(caller: Kind, callee: Kind) -> tuple[Method, ...]:
    """Return the methods worth trying, cheapest first."""
    return METHODS.get((caller, callee), ("dial",))


class StrategyStats:
    """Counts attempts and successes for each combination of NAT types and method.

    The number of combinations is fixed, so memory use is bounded.
    """

    def __init__(self) -> None:
        self.attempts: Counter[tuple[Kind, Kind, Method]] = Counter()
        self.successes: Counter[tuple[Kind, Kind, Method]] = Counter()

    def record(self, caller: Kind, callee: Kind, method: Method, opened: bool) -> None:
        """Record the result of an attempt."""
        self.attempts[caller, callee, method] += 1
        self.successes[caller, callee, method] += opened

    def rank_methods(self, caller: Kind, callee: Kind) -> list[Method]:
        """Return the methods for a pair of NAT types, most promising first."""
        methods = methods_for(caller, callee)

        def estimate_success_rate(method: Method) -> float:
            prior_rate = 0.5 ** (methods.index(method) + 1)
            key = caller, callee, method
            return (self.successes[key] + PRIOR_TRIES * prior_rate) / (self.attempts[key] + PRIOR_TRIES)

        return sorted(methods, key=estimate_success_rate, reverse=True)
