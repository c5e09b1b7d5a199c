"""Selects the sessions to invite to a peer-to-peer call, and combines their responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay import errors
from relay.core.authorization import Delegation, session_may
from relay.wire.signaling import CallInvite

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

CombineErrors = Callable[[list[BaseException | None]], errors.RelayError]


class CallTarget(msgspec.Struct, frozen=True):
    """The intended callee of a call.

    ``ring`` is the invitation to send. ``may`` contains patterns for the users that the caller is permitted to call
    (its ``direct`` permission). The sessions in ``skip`` are not invited.
    """

    ring: CallInvite
    user: str
    session: str
    device: str
    may: tuple[str, ...]
    skip: tuple[str, ...] = ()


def eligible_sessions(hub: Hub, realm: str, target: CallTarget) -> list[Session]:
    """Return the local sessions to invite, newest first. Raises ``Denied`` or ``NoReceiver``."""
    local_realm = hub.realms.get(realm)
    caller = target.ring
    if local_realm is None or target.session:
        candidates = [hub.sessions.get(target.session)]
    else:
        candidates = list(local_realm.users.get(target.user, ()))

    connected = [
        session
        for session in reversed(candidates)
        if session is not None
        and session.realm is local_realm
        and session.peer is not None
        and session.id != caller.session
        and target.device in ("", session.device)
    ]
    if target.session and connected:
        Delegation("direct", target.may, caller.user).require_session(target.session, connected[0])
    if not connected:
        description = f"user {target.user}" if target.user else f"session {target.session}"
        raise errors.NoReceiver(f"{description} is not connected")

    permitted = [
        session for session in connected if session_may(session, "direct", "user", caller.user or caller.session)
    ]
    if not permitted:
        raise errors.Denied("the other side has no permission `direct` for this user")
    invited = [session for session in permitted if session.id not in target.skip]
    if not invited:
        raise errors.NoProvider("the caller has skipped all of the user's sessions")
    return invited


async def first_accepted(attempts: list[Deferred[CallInvite]], combine_errors: CombineErrors) -> CallInvite:
    """Return the first acceptance and cancel the other invitations. Raise one combined error if all fail."""
    accepted: Deferred[CallInvite] = Deferred()
    refusals: list[BaseException | None] = []

    def refused(failure: Failure) -> None:
        if accepted.called:
            return
        refusals.append(failure.value)
        if len(refusals) == len(attempts):
            accepted.errback(combine_errors(refusals))

    for attempt in attempts:
        attempt.addCallbacks(lambda invite: None if accepted.called else accepted.callback(invite), refused)
    try:
        return await accepted
    finally:
        for attempt in attempts:
            attempt.cancel()
        refusals.clear()  # One of them may be the error whose traceback refers to this frame.


def combined_error(refusals: list[BaseException | None]) -> errors.RelayError:
    """Combine the errors from all of a user's clients into one."""
    relay_errors = [error for error in refusals if isinstance(error, errors.RelayError)]
    rejections = [error for error in relay_errors if not isinstance(error, errors.NoReceiver)]
    if relay_errors and not rejections:
        return relay_errors[0]
    if rejections and all(isinstance(error, errors.NoProvider) for error in rejections):
        return errors.Refused("none of the user's clients accepts direct connections")
    if any(isinstance(error, errors.DeadlineExceeded) for error in rejections):
        return errors.Refused("no client accepted the call in time", temporary=True)
    reportable = (errors.Refused, errors.Denied, errors.LimitExceeded, errors.Unavailable)
    for error in rejections:
        if isinstance(error, reportable):
            return error
    return errors.Refused("the call was declined")


def combined_rejoin_error(refusals: list[BaseException | None]) -> errors.RelayError:
    """Combine the responses to a request to rejoin a call. Only the client that was in the call can say it is over."""
    for error_class in (errors.Gone, errors.Conflict, errors.Denied, errors.LimitExceeded):
        for error in refusals:
            if isinstance(error, error_class):
                return error
    return errors.NoReceiver("the other side of the call is not connected")
