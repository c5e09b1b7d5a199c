"""Knows whether a process has all the last values that its node or cluster has acknowledged.

Only views ask. Other readers get the table at once, because programs rely on last values preceding live events.
"""

from __future__ import annotations

from typing import Protocol


class Authority(Protocol):
    """Decides some of a process's last values: a Raft log, the leader of in-memory histories, worker 0 or Redis."""

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has each of these values that was acknowledged before the call."""


class Completeness:
    """The authorities of one process. A single process has none, and is always complete.

    Attributes:
        unshared_reason: Why other nodes can acknowledge values that no authority knows of, or "" if they cannot.
    """

    def __init__(self) -> None:
        self.unshared_reason = ""
        self._authorities: list[Authority] = []

    def add(self, authority: Authority) -> None:
        """Add an authority, while the node is being assembled."""
        self._authorities.append(authority)

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the process has every value that was acknowledged before the call."""
        for authority in self._authorities:
            await authority.confirm()
