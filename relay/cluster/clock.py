"""The time that a majority of the voters' clocks support.

Nodes send each other the reading of their system clock, in the hello and then once a second. Each reading is stored as
an offset from this node's monotonic clock, so it stays valid when the sender goes away or this node's clock is set.

    a majority is within ``SKEW_S_MAX`` of each other ─▶ their time is the cluster's time
        this node is close to it   ─▶ it uses its own clock
        this node is far off       ─▶ it uses the cluster's time, and reports the skew
    no majority agrees             ─▶ the last agreed time runs on; without one, the node stores nothing

Nothing here sets the system clock, and Raft does not depend on any of it.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from relay.config.cluster import MEMBERS
from relay.interfaces.problems import Problem

SKEW_S_MAX: Final = 5.0
"""Clocks agree if they differ by no more than this. It is far above the error of NTP and the delay of a link."""
READINGS: Final = 5
"""The number of recent readings kept for each node. A delay makes a reading seem early, so the highest one counts."""

_FEATURE: Final = re.compile(r"clock ([0-9]{1,16})")


class ClusterClock:
    """Compares this node's system clock with those of the voters.

    Args:
        wall_s: Returns the system clock's Unix time.
        steady_s: Returns a monotonic time.
    """

    def __init__(self, node: int, wall_s: Callable[[], float], steady_s: Callable[[], float]) -> None:
        self.system_s = wall_s
        self._node = node
        self._steady_s = steady_s
        self._voters: Collection[int] = ()
        self._readings: dict[int, deque[float]] = {}
        self._agreed: float | None = None  # the cluster's time minus the monotonic time
        self._disputed = False

    def now(self) -> float:
        """Return the system clock's Unix time, or the cluster's if they are far apart. Any thread may call this."""
        own, agreed = self.system_s(), self._agreed
        if agreed is None:
            return own
        agreed += self._steady_s()
        return own if -SKEW_S_MAX <= own - agreed <= SKEW_S_MAX else agreed

    def confirmed(self) -> float:
        """Return ``now``, or 0 until a majority's clocks have agreed. Use this to decide what has expired."""
        return 0.0 if self._agreed is None else self.now()

    def agreed_ms(self) -> int | None:
        """Return a time that a majority's clocks have reached, or None if this process has never seen them agree."""
        return None if self._agreed is None else int((self._agreed + self._steady_s()) * 1000)

    @property
    def skew_s(self) -> float:
        """How far the system clock is ahead of the cluster's time, or 0 if they agree or that is not known."""
        skew_s = 0.0 if self._agreed is None else self.system_s() - self._steady_s() - self._agreed
        return skew_s if abs(skew_s) > SKEW_S_MAX else 0.0

    def is_from_system_clock(self, at_ms: int) -> bool:
        """Return whether a recent timestamp is closer to the system clock than to the time that this node uses."""
        return abs(at_ms / 1000 - self.system_s()) < abs(at_ms / 1000 - self.now())

    @property
    def feature(self) -> str:
        """The current reading, as a feature for the hello."""
        return f"clock {max(0, int(self.system_s() * 1000))}"

    def met(self, node: int, features: Iterable[str]) -> None:
        """Record the reading in a node's hello, if it has one."""
        for each in features:
            if found := _FEATURE.fullmatch(each):
                self._readings.pop(node, None)  # it may have restarted with another clock
                self.heard(node, int(found[1]))
                self.compare(self._voters)

    def heard(self, node: int, now_ms: int) -> None:
        """Record what the system clock of ``node`` has just shown."""
        if node not in MEMBERS:  # they never vote, and come and go under new IDs
            self._readings.setdefault(node, deque(maxlen=READINGS)).append(now_ms / 1000 - self._steady_s())

    def compare(self, voters: Collection[int]) -> None:
        """Determine the cluster's time from the clocks of ``voters``. Call this about once a second."""
        self._voters = voters
        offsets = [max(each) for node, each in self._readings.items() if node in voters]
        if self._node in voters:
            offsets.append(self.system_s() - self._steady_s())
        offsets.sort(reverse=True)
        majority = len(voters) // 2 + 1
        spans = zip(offsets, offsets[majority - 1 :], strict=False)
        agreeing = [low for high, low in spans if high - low <= SKEW_S_MAX]
        self._disputed = not agreeing and len(offsets) >= majority
        if agreeing:
            self._agreed = agreeing[0]

    def problems(self) -> Iterator[Problem]:
        """Yield the current problem with the clocks, if there is one."""
        if skew_s := self.skew_s:
            way = "ahead of" if skew_s > 0 else "behind"
            yield Problem(
                "clock",
                f"the system clock is {abs(skew_s):.0f} s {way} the cluster's time, which this node uses instead; "
                "synchronize it with NTP",
            )
        elif self._disputed:
            yield Problem(
                "clock",
                f"no majority of the voters' clocks agrees within {SKEW_S_MAX:g} s; synchronize them with NTP",
                unready=self._agreed is None,
            )
