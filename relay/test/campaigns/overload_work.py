"""The ``overload`` campaign's plugin: a CPU-bound procedure that lets a few clients overload the node."""

from __future__ import annotations

import os
import time
from collections import Counter

from zope.interface import implementer

from relay.interfaces import IRelayPlugin

COST_S = float(os.environ.get("OVERLOAD_COST_S", "0.001"))


class Work:
    """Provides the procedures ``work.do`` and ``work.times``."""

    def __init__(self) -> None:
        self._done: Counter[int] = Counter()

    def do(self, question: int) -> int:
        """Use ``COST_S`` of CPU time, and return ``question + 1``."""
        self._done[question] += 1
        end = time.thread_time() + COST_S
        while time.thread_time() < end:
            pass
        return question + 1

    def times(self, first: int, after: list[int]) -> list[int]:
        """Return how often each call ran. The calls' numbers are given as offsets ``after`` from ``first``."""
        return [self._done[first + number] for number in after]


@implementer(IRelayPlugin)
class Plugin:
    """The plugin that the campaign lists in ``handlers.plugins``."""

    name = "overload"

    def routes(self) -> list[object]:
        """Return the objects that provide the procedures."""
        return [Work()]
