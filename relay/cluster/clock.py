"""Determines the cluster's time from the clocks of its nodes, so that one wrong clock does no harm.

Nodes send each other readings of their system clocks, first in the link handshake and then once a second. Each reading
is stored as an offset from this node's monotonic clock. It therefore remains valid if the sender disappears, or if this
node's system clock is changed.

Only the clocks of voting nodes count. If a majority of them are within ``SKEW_S_MAX`` of each other, their time is the
*cluster's time*. A node whose system clock is close to the cluster's time uses its system clock. A node whose system
clock is far off uses the cluster's time instead, and reports the skew as a problem.

If no majority agrees, a node continues from the last agreed time by using its monotonic clock. A node that has never
seen a majority agree does not know the time, so it rejects writes to the replicated stores.

This module never sets the system clock, and Raft does not depend on the time that it computes.

Of each voter's last five readings, the highest counts, and the cluster's time is the lowest of the agreeing majority.
Leases and idempotency keys use only monotonic time.

Until a node knows the cluster's time, it keeps every revocation in force, and only hides the last values that have
expired by its own clock.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from relay.config.cluster import MEMBERS
from relay.interfaces.problems import Problem
from relay.util.node_ids import NodeId

SKEW_S_MAX: Final = 5.0
"""The largest difference, in seconds, at which two clocks still agree.

It is far larger than the error of NTP or the delay on a link.
"""
READINGS_KEPT: Final = 5
"""The number of recent readings kept for each node.

Network delay makes the sender's clock appear to be behind, so the reading with the highest offset is used.
"""

_FEATURE: Final = re.compile(r"clock ([0-9]{1,16})")


class ClusterClock:
    """Compares this node's system clock with those of the voters.

    Args:
        wall_s: Returns the system clock's Unix time.
        steady_s: Returns a monotonic time.
    """

    def __init__(self, node: NodeId, wall_s: Callable[[], float], steady_s: Callable[[], float]) -> None:
        self.system_s = wall_s
        self._node = node
        self._monotonic_s = steady_s
        self._voters: Collection[int] = ()
        self._find_voters: Callable[[], Collection[int]] = lambda: self._voters
        self._readings: dict[int, deque[float]] = {}
        self._agreed_offset: float | None = None  # the cluster's time minus the monotonic time
        self._is_disputed = False

    def now(self) -> float:
        """Return the current Unix time. Any thread may call this.

        The result normally comes from the system clock. If the system clock is far from the cluster's time, the
        cluster's time is returned instead.
        """
        system_time = self.system_s()
        offset = self._agreed_offset
        if offset is None:
            return system_time

        cluster_time = offset + self._monotonic_s()
        if -SKEW_S_MAX <= system_time - cluster_time <= SKEW_S_MAX:
            return system_time
        return cluster_time

    def confirmed_now(self) -> float:
        """Return ``now()``, or 0 if a majority of the clocks has not agreed yet.

        Use this method to decide what has expired, so that a wrong clock cannot make anything expire early.
        """
        return 0.0 if self._agreed_offset is None else self.now()

    def is_trusted(self) -> bool:
        """Return whether ``now()`` may be used to discard things that have expired.

        That is the case once a majority has agreed on the time.
        """
        return self._agreed_offset is not None

    def set_voter_source(self, find_voters: Callable[[], Collection[int]]) -> None:
        """Set the function that returns the voters that this node knows of at the moment."""
        self._find_voters = find_voters

    def try_to_agree(self) -> bool:
        """Return whether the cluster's time is known, after comparing the clocks again if it was not.

        A starting node takes the founders for the voters until it has applied its log. If those have been replaced, it
        can be ready before the next periodic comparison.
        """
        if self._agreed_offset is None:
            self.update_agreed_time(self._find_voters())
        return self._agreed_offset is not None

    def agreed_ms(self) -> int | None:
        """Return the cluster's time in Unix milliseconds, or None if this process has never seen a majority agree.

        The result is that of the slowest clock in the agreeing majority, so a majority has already reached this time.
        """
        if self._agreed_offset is None:
            return None
        return int((self._agreed_offset + self._monotonic_s()) * 1000)

    @property
    def skew_s(self) -> float:
        """The number of seconds by which the system clock is ahead of the cluster's time.

        It is 0 if the two agree, or if the cluster's time is unknown.
        """
        if self._agreed_offset is None:
            return 0.0
        skew_s = self.system_s() - self._monotonic_s() - self._agreed_offset
        return skew_s if abs(skew_s) > SKEW_S_MAX else 0.0

    def is_from_system_clock(self, at_ms: int) -> bool:
        """Return whether the recent timestamp ``at_ms`` appears to come from the system clock instead of ``now()``.

        The two differ if the system clock is far from the cluster's time. The closer one is taken to be the source.
        """
        return abs(at_ms / 1000 - self.system_s()) < abs(at_ms / 1000 - self.now())

    @property
    def handshake_feature(self) -> str:
        """The current reading of the system clock, as a string for the ``features`` list of the link handshake."""
        return f"clock {max(0, int(self.system_s() * 1000))}"

    def handshake_received(self, node: NodeId, features: Iterable[str]) -> None:
        """Record the clock reading among the ``features`` that ``node`` sent in its handshake."""
        for feature in features:
            match = _FEATURE.fullmatch(feature)
            if match:
                self._readings.pop(node, None)  # it may have restarted with another clock
                self.reading_received(node, int(match[1]))
                self.update_agreed_time(self._voters)

    def reading_received(self, node: NodeId, now_ms: int) -> None:
        """Record a clock reading that has just arrived from ``node``."""
        if node not in MEMBERS:  # they never vote, and come and go under new IDs
            readings = self._readings.setdefault(node, deque(maxlen=READINGS_KEPT))
            readings.append(now_ms / 1000 - self._monotonic_s())

    def update_agreed_time(self, voters: Collection[int]) -> None:
        """Determine the cluster's time from the clocks of ``voters``. Call this about once a second."""
        self._voters = voters
        offsets = [max(readings) for node, readings in self._readings.items() if node in voters]
        if self._node in voters:
            offsets.append(self.system_s() - self._monotonic_s())
        offsets.sort(reverse=True)

        # Slide a window of one majority over the sorted offsets, and compare the clocks at its two ends.
        majority = len(voters) // 2 + 1
        spans = zip(offsets, offsets[majority - 1 :], strict=False)
        agreeing = [low for high, low in spans if high - low <= SKEW_S_MAX]
        self._is_disputed = not agreeing and len(offsets) >= majority
        if agreeing:
            self._agreed_offset = agreeing[0]

    @property
    def agreed_offset_s(self) -> float | None:
        """The cluster's time minus the monotonic time, which is the same in all processes of a machine."""
        return self._agreed_offset

    def follow(self, agreed_offset_s: float) -> None:
        """Adopt the ``agreed_offset_s`` of the primary worker, which alone receives the other nodes' readings."""
        self._agreed_offset = agreed_offset_s

    def problems(self) -> Iterator[Problem]:
        """Yield the current problem with the clocks, if there is one."""
        skew_s = self.skew_s
        if skew_s:
            direction = "ahead of" if skew_s > 0 else "behind"
            yield Problem(
                "clock",
                f"the system clock is {abs(skew_s):.0f} s {direction} the cluster's time, which this node uses "
                "instead; synchronize it with NTP",
            )
        elif self._is_disputed:
            yield Problem(
                "clock",
                f"no majority of the voters' clocks agrees within {SKEW_S_MAX:g} s; synchronize them with NTP",
                unready=self._agreed_offset is None,
            )
