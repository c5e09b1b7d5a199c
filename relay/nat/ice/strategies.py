"""Which methods may open a path between two kinds of NAT, and in which order experience says to try them.

===================  ==================================================================================================
method               besides that both send to the other's addresses
===================  ==================================================================================================
dial                 nothing
predict              who faces a stepping NAT also sends to its next ports
birthday-caller      the caller opens many ports, the callee tries ports at random until it hits one
birthday-callee      the other way round
===================  ==================================================================================================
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
"""By the kinds of caller and callee; all other pairs only dial."""
PRIOR_TRIES: Final = 8
"""The order of ``METHODS`` weighs as much as so many attempts: one miss changes nothing."""


def methods_for(caller: Kind, callee: Kind) -> tuple[Method, ...]:
    """What is worth trying, the cheapest first."""
    return METHODS.get((caller, callee), ("dial",))


class StrategyStats:
    """Attempts and successes by pair and method; as many entries as ``METHODS`` allows, whatever clients report."""

    def __init__(self) -> None:
        self.tried: Counter[tuple[Kind, Kind, Method]] = Counter()
        self.opened: Counter[tuple[Kind, Kind, Method]] = Counter()

    def note(self, caller: Kind, callee: Kind, method: Method, opened: bool) -> None:
        """One attempt has ended."""
        self.tried[caller, callee, method] += 1
        self.opened[caller, callee, method] += opened

    def order(self, caller: Kind, callee: Kind) -> list[Method]:
        """The methods of the pair, the most promising first."""
        methods = methods_for(caller, callee)

        def promise(method: Method) -> float:
            expected = 0.5 ** (methods.index(method) + 1)
            key = caller, callee, method
            return (self.opened[key] + PRIOR_TRIES * expected) / (self.tried[key] + PRIOR_TRIES)

        return sorted(methods, key=promise, reverse=True)
