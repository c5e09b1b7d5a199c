"""Limits the number and the size of one user's unanswered calls.

A call can end in many places. None of them reports to the budget, which would slow down every call.
Instead, a call counts until it is found to be missing from its session's ``outgoing_calls``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay import errors

if TYPE_CHECKING:
    from collections.abc import Mapping

    from relay.config.user_budget import UserBudget
    from relay.core.sessions.session import Session

SCAN_COUNT_MIN: Final = 4
RETRY: Final = "try again when one has been answered"


class OpenCalls:
    """The calls of all of a user's sessions."""

    __slots__ = ("_bytes", "_scan_at_count", "_sizes")

    def __init__(self) -> None:
        # By session ID and seq, so that no ended session is kept alive. It may include calls that have finished.
        self._sizes: dict[tuple[str, int], int] = {}
        self._bytes = 0
        self._scan_at_count = SCAN_COUNT_MIN

    def add(self, settings: UserBudget, session: Session, seq: int, size: int) -> None:
        """Count a call that is about to be routed, or raise ``LimitExceeded``."""
        call = (session.id, seq)
        self._bytes -= self._sizes.pop(call, 0)  # The client may reuse the seq of a finished call.

        count = len(self._sizes)
        if count >= self._scan_at_count or count >= settings.calls_max or self._bytes + size > settings.call_bytes_max:
            self._drop_finished(session.hub.sessions)
            self._check_limits(settings, size)
        self._sizes[call] = size
        self._bytes += size

    def _drop_finished(self, sessions: Mapping[str, Session]) -> None:
        for call in list(self._sizes):
            session_id, seq = call
            session = sessions.get(session_id)
            if session is None or seq not in session.outgoing_calls:
                self._bytes -= self._sizes.pop(call)
        self._scan_at_count = 2 * len(self._sizes) + SCAN_COUNT_MIN

    def _check_limits(self, settings: UserBudget, size: int) -> None:
        if len(self._sizes) >= settings.calls_max:
            raise errors.LimitExceeded(
                f"a user may have {settings.calls_max} unanswered calls (user_budget.calls_max); {RETRY}",
                temporary=True,
            )
        if self._sizes and self._bytes + size > settings.call_bytes_max:
            raise errors.LimitExceeded(
                f"a user's unanswered calls may have {settings.call_bytes_max} bytes (user_budget.call_bytes_max); "
                f"{RETRY}",
                temporary=True,
            )
