"""The ``overload`` campaign's plugin: a CPU-bound procedure that lets a few clients overload the node."""

from __future__ import annotations

import os
import time
from collections import Counter

from zope.interface import implementer

from relay.interfaces import IRelayPlugin

COST_S = float(os.environ.get("OVERLOAD_COST_S", "0.001"))


class Work:
    """``work.do`` and ``work.times``."""

    def __init__(self) -> None:
        self._done: Counter[int] = Counter()

    def do(self, question: int) -> int:
        """Be busy, then answer the next number."""
        self._done[question] += 1
        end = time.thread_time() + COST_S
        while time.thread_time() < end:
            pass
        return question + 1

    def times(self, first: int, after: list[int]) -> list[int]:
        """How often questions were asked: ``first`` and how much larger each is."""
        return [self._done[first + each] for each in after]


@implementer(IRelayPlugin)
class Plugin:
    """As ``handlers.plugins`` names it."""

    name = "overload"

    def routes(self) -> list[object]:
        """The procedures."""
        return [Work()]
