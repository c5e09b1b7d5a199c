"""Decides when a disconnected provider yields its procedure to a new session.

A service that is stopped without a goodbye leaves a session that waits to be resumed. That session gets no calls, but
its registrations would keep the restarted service out for the whole resume window. So if a new registration conflicts
only with disconnected sessions of the same user in the same realm, they lose theirs.

Only the process that has a session knows that its connection has closed. ``takeover`` asks the other processes, and
the providers of one that does not answer stay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.core.auth.wamp_logins import ANONYMOUS, APPROVED_GUEST
from relay.core.rpc.load_balancing import reachable_providers

if TYPE_CHECKING:
    from relay.core.realm import Procedure
    from relay.core.sessions.session import Session


def verified_user(session: Session) -> str:
    """Return the session's user, or "" for a guest. A guest may have a name, but other guests can have it too."""
    identity = session.identity
    is_guest = identity.source_kind in (ANONYMOUS, APPROVED_GUEST) or identity.wamp_method == ANONYMOUS
    return "" if is_guest or not identity.owner else identity.user


def yields_to(procedure: Procedure | None, user: str) -> bool:
    """Return whether all of this process's providers of ``procedure`` give way to ``user``, a ``verified_user``."""
    providers = [] if procedure is None else procedure.providers
    if not user or reachable_providers(providers):
        return False
    # A migrating session has no connection here, but its client is waiting on another node.
    return all(provider.session.migration is None and verified_user(provider.session) == user for provider in providers)
