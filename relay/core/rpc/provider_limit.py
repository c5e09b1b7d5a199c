"""Refuses the calls to a provider that has too many unanswered ones, and reports that as a problem."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.overload import REPORT_S
from relay.interfaces.problems import Problem

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

    from relay.core.sessions.session import Session

PROBLEM: Final = (
    "calls are refused because {provider} has too many unanswered ones (limits.pending_pulls_max); "
    "start more providers, or limit each caller with user_budget"
)


class ProviderLimit:
    """Remembers the provider that was full most recently. Looking for full ones would mean visiting every session."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._provider = ""
        self._refused_at_s = -math.inf

    def refuse_call(self, provider: Session) -> errors.LimitExceeded:
        """Record that ``provider`` is full, and return the error for the caller."""
        self._provider = f"session {provider.id} of user {provider.user!r} in realm {provider.realm.name!r}"
        self._refused_at_s = self._clock.seconds()
        return errors.LimitExceeded(
            f"the provider has {len(provider.incoming_calls)} unanswered calls, its limit (limits.pending_pulls_max)",
            temporary=True,
        )

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if a call was refused recently. The node stays ready."""
        if self._clock.seconds() - self._refused_at_s < REPORT_S:
            message = PROBLEM.format(provider=self._provider)
            yield Problem("capacity", message, public_message=PROBLEM.format(provider="a provider"))
