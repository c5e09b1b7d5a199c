"""Waits for the external authorizer. These coroutines are apart from ``authorization``, which is compiled."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.core.authorization import AccessRequest, TargetKind, authorize

if TYPE_CHECKING:
    from relay.core.permissions import Action
    from relay.core.sessions.session import Session


async def authorize_async(session: Session, action: Action, kind: TargetKind, name: str) -> None:
    """Like ``authorize``, but also consult the external authorizer.

    Use this for a target that ``access_requests_of`` cannot see, such as a room named in the body of a call. It
    suspends only if an external authorizer is configured.
    """
    authorize(session, action, kind, name)
    await consult_authorizer(session, action, kind, name)
    authorize(session, action, kind, name)  # the session's identity may have changed during the wait


async def consult_authorizer(session: Session, action: Action, kind: TargetKind, name: str) -> None:
    """Ask the external authorizer, if there is one, and raise ``RelayError`` if it does not approve.

    The session's own permissions are not checked.
    """
    if session.hub.authorizer is not None:
        await session.hub.authorizer.approve(session, AccessRequest(action, kind, name))
