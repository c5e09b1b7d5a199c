"""Keeps a delayed reply from confirming a subscription, registration or consumer that the node has ended meanwhile.

With several nodes, the reply to such a request, a *join*, waits for the other nodes. A notice that the node has ended
it does not wait, and so can come first. Clients take that notice to be about an earlier join of the same name, and
trust the reply. The reply must therefore be the notice's error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.errors import RelayError

JoinKey = tuple[int, str, str]
"""The kind of frame that ends a join, its name, and its prefix."""


class PendingJoin:
    """A join whose reply is waiting. Call ``finish`` once, just before replying."""

    __slots__ = ("key", "revocation")

    def __init__(self, session: Session, leave_kind: int, name: str, prefix: str = "") -> None:
        self.key: JoinKey = (leave_kind, name, prefix)
        self.revocation: RelayError | None = None
        if session.pending_joins is None:
            session.pending_joins = {}
        session.pending_joins.setdefault(self.key, set()).add(self)

    def finish(self, session: Session) -> RelayError | None:
        """Return the error with which the node has ended the join, if it has."""
        joins = session.pending_joins
        assert joins is not None
        joins[self.key].remove(self)
        if not joins[self.key]:
            del joins[self.key]
        if not joins:
            session.pending_joins = None
        return self.revocation


def revoke_pending_joins(session: Session, leave_kind: int, name: str, prefix: str, reason: RelayError) -> None:
    """Make the unanswered joins of a name fail with ``reason``."""
    if session.pending_joins is not None:
        for join in session.pending_joins.get((leave_kind, name, prefix), ()):
            join.revocation = reason
