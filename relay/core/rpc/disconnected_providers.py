"""Decides when a disconnected provider yields its procedure to a new session.

A service that is stopped without a goodbye leaves a session that waits to be resumed. That session gets no calls, but
its registrations would keep the restarted service out for the whole resume window. So if a new registration conflicts
only with disconnected sessions of the same user in the same realm, they lose theirs. The new session must have begun
after their connections closed. An older one is a standby, to which a brief outage must not give the procedure.

Only the process that has a session knows that its connection has closed. ``takeover`` asks the other processes, and
the providers of one that does not answer stay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from relay.core.auth.wamp_logins import ANONYMOUS, APPROVED_GUEST
from relay.core.rpc.load_balancing import reachable_providers
from relay.core.sessions.resume_window import ResumeWindow

if TYPE_CHECKING:
    from relay.core.realm import Procedure
    from relay.core.sessions.session import Session


class Successor(NamedTuple):
    """A session that asks for the procedure of disconnected providers.

    Attributes:
        user: Its ``verified_user``.
        age_s: The time since it began. This is a duration, because the processes' clocks differ. To another process,
            the session seems younger by the request's time in transit, so a delay never keeps a restarted service out.
    """

    user: str
    age_s: float


def as_successor(session: Session) -> Successor | None:
    """Describe ``session`` as of now. Return None for a guest, and for a session that began in another process."""
    user = verified_user(session)
    if not user or session.began_s is None:
        return None
    return Successor(user, age_s=session.hub.clock.seconds() - session.began_s)


def verified_user(session: Session) -> str:
    """Return the session's user, or "" for a guest. A guest may have a name, but other guests can have it too."""
    identity = session.identity
    is_guest = identity.source_kind in (ANONYMOUS, APPROVED_GUEST) or identity.wamp_method == ANONYMOUS
    return "" if is_guest or not identity.owner else identity.user


def yields_to(procedure: Procedure | None, successor: Successor | None) -> bool:
    """Return whether all of this process's providers of ``procedure`` give way to ``successor``."""
    providers = [] if procedure is None else procedure.providers
    if successor is None or reachable_providers(providers):
        return False
    return all(_is_predecessor(provider.session, successor) for provider in providers)


def _is_predecessor(session: Session, successor: Successor) -> bool:
    """Return whether ``session`` has the same user as ``successor``, and has been disconnected since that began."""
    window = session.resume_timer
    # A migrating session has no connection here, but its client is waiting on another node.
    if session.migration is not None or not isinstance(window, ResumeWindow):
        return False
    disconnected_s = session.hub.clock.seconds() - window.opened_s
    return verified_user(session) == successor.user and successor.age_s <= disconnected_s
