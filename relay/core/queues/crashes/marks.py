"""Stores a job's crash mark as a prefix of its last error.

Every store keeps that text, and deletes it when the job is settled or requeued.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

PREFIX: Final = "$crashes: "
_MARKED_ERROR: Final = re.compile(re.escape(PREFIX) + r"([0-9]), (running|waiting); (.*)", re.DOTALL)


class CrashMark(NamedTuple):
    """Says how many marked deliveries of a job have ended in a crash, and whether another had begun."""

    crashes: int = 0
    is_running: bool = False


def add_mark(mark: CrashMark | None, last_error: str) -> str:
    """Return the text to store as a job's last error."""
    if mark is None:
        # An error can quote a sender's text, which must not pass for a mark.
        return repr(last_error) if last_error.startswith(PREFIX) else last_error
    return f"{PREFIX}{mark.crashes}, {'running' if mark.is_running else 'waiting'}; {last_error}"


def split_mark(stored_error: str) -> tuple[CrashMark | None, str]:
    """Return a job's mark, if it has one, and its real last error."""
    match = _MARKED_ERROR.fullmatch(stored_error)
    if match is None:
        return None, stored_error
    crashes, state, last_error = match.groups()
    return CrashMark(int(crashes), is_running=state == "running"), last_error
