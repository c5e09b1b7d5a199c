"""Reports the users whose budgets have refused the most requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from relay.core.overload import REPORT_S
from relay.interfaces.problems import Problem

USERS_MAX: Final = 1000
NAMED_MAX: Final = 5
BUDGETS_EXCEEDED: Final = "requests are refused because they exceed user_budget"
"""All that ``/readyz`` says of the problem."""
REMEDY: Final = "log out a user who misbehaves, give a service the permission `unmetered`, or raise the budget"


class RefusalCounts:
    """Counts each user's refusals, until that user has had none for ``REPORT_S``."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._refused_at_s: dict[str, float] = {}  # The least recent comes first.

    def record(self, who: str, now_s: float) -> None:
        """Count a refusal of the user whom ``who`` describes."""
        self._refused_at_s.pop(who, None)
        if len(self._refused_at_s) >= USERS_MAX:
            self._forget(next(iter(self._refused_at_s)))
        self._refused_at_s[who] = now_s
        self._counts[who] += 1

    def expire(self, now_s: float) -> None:
        """Forget the users who are no longer being refused."""
        for who, refused_at_s in list(self._refused_at_s.items()):
            if now_s - refused_at_s >= REPORT_S:
                self._forget(who)

    def _forget(self, who: str) -> None:
        del self._counts[who]
        del self._refused_at_s[who]

    def problems(self) -> Iterator[Problem]:
        """Yield one problem if anybody is being refused. Only operators of the whole node see the names."""
        if self._counts:
            named = ", ".join(who for who, _ in self._counts.most_common(NAMED_MAX))
            message = f"{BUDGETS_EXCEEDED}, most often those of {named}; {REMEDY}"
            yield Problem("capacity", message, public_message=BUDGETS_EXCEEDED)
