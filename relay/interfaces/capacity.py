"""Describes a capacity that all realms share, and reports it as a problem when it is nearly used up.

Most limits apply to one session or user, and are far below what a node can hold. The capacities described here can be
filled by a single client or user, at least with the default settings. An operator must learn of that before the other
clients are refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from relay.interfaces.problems import Problem

NEARLY_FULL_PERCENT: Final = 90


class Capacity(NamedTuple):
    """The current use of a shared limit.

    Attributes:
        subject: Completes the phrase "90% of the ...".
        remedy: What an operator can do, including the name of the setting.
        realm: The realm that the limit applies to, if it is not one that all share. Only operators see its name.
    """

    subject: str
    used: int
    limit: int
    remedy: str
    realm: str = ""

    @property
    def is_nearly_full(self) -> bool:
        """Whether so much is used that an operator should act."""
        return 100 * self.used >= NEARLY_FULL_PERCENT * self.limit

    def describe(self, cause: str = "") -> str:
        """Return the message of the problem. It has no current figure, so that all workers report the same."""
        parts = (f"at least {NEARLY_FULL_PERCENT}% of the {self.subject} is used", cause, self.remedy)
        return "; ".join(part for part in parts if part)


def capacity_problems(capacities: Iterable[Capacity]) -> Iterator[Problem]:
    """Yield a problem for each of ``capacities`` that is nearly used up. The node stays ready."""
    for capacity in capacities:
        if not capacity.is_nearly_full:
            continue
        if capacity.realm:
            message = capacity.describe(f"the realm is {capacity.realm!r}")
            yield Problem("capacity", message, public_message=capacity.describe())
        else:
            yield Problem("capacity", capacity.describe())
