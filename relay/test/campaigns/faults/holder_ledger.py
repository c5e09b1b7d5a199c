"""A resource that checks fencing tokens, and the checks of what the holders of a lock or task have written to it."""

from __future__ import annotations

from typing import Final

import msgspec

LOCK: Final = "lock"
TASK: Final = "task"


class Write(msgspec.Struct, array_like=True):
    """One write to the resource.

    Attributes:
        subject: ``LOCK`` or ``TASK``.
        holder: A name that is new for each acquisition.
        at_s: The monotonic time, which all processes share.
        is_certain: Whether ``Lock.held`` was true after that time.
    """

    subject: str
    holder: str
    node: int
    token: tuple[int, int]
    at_s: float
    is_certain: bool = False

    def __str__(self) -> str:
        return f"the {self.subject}'s holder on node {self.node} with the token {self.token}"


class FencedResource:
    """Accepts a write unless it has seen a greater token.

    Attributes:
        first_writes: Each holder's first write, in their order.
        latest: The latest write, whether accepted or not.
        rejected: The number of rejected writes.
    """

    def __init__(self) -> None:
        self.first_writes: dict[str, Write] = {}
        self.latest: Write | None = None
        self.rejected = 0
        self.last_rejected_s = 0.0
        self._newest: Write | None = None
        self._highest_token = (0, 0)
        self._problems: dict[str, None] = {}

    def write(self, write: Write) -> None:
        """Accept or reject a write, and check that this was right."""
        if write.holder not in self.first_writes:
            if write.token <= self._highest_token:
                self._report(f"{write} follows one with {self._highest_token}")
            self.first_writes[write.holder] = write
            self._newest = write

        is_former = write.holder != self._newest.holder
        if is_former and write.is_certain and write.at_s > self._newest.at_s:
            self._report(f"{write} still held it after {self._newest} had begun")
        if write.token < self._highest_token:
            self.rejected += 1
            self.last_rejected_s = write.at_s
        elif is_former:
            self._report(f"{write} was accepted after its successor")
        self._highest_token = max(self._highest_token, write.token)
        self.latest = write

    def successor(self, node: int, since_s: float) -> Write | None:
        """Return the first write of the first holder that began after ``since_s``, and not on ``node``."""
        firsts = self.first_writes.values()
        return next((write for write in firsts if write.at_s > since_s and write.node != node), None)

    def take_problems(self) -> list[str]:
        """Return the problems since the last call."""
        problems = list(self._problems)
        self._problems.clear()
        return problems

    def _report(self, problem: str) -> None:
        self._problems[problem] = None


def check_takeover(successor: Write, *, struck_s: float, led_s: float, allowed_s: float) -> list[str]:
    """Check that a successor has begun within ``allowed_s``, apart from the time from ``struck_s`` to ``led_s``."""
    leaderless_s = led_s - struck_s
    took_s = successor.at_s - led_s
    if took_s <= allowed_s:
        return []
    return [f"{successor} began after {took_s:.1f} s, not counting {leaderless_s:.1f} s without a leader"]
