"""Recognizes the few errors that differ from others with the same code only by their text.

An error's wording may change in any release, but these phrases must not: released nodes and clients send them, or look
for them. ``test_pinned_errors`` pins each one. Add one only if released programs rely on the error's code. Give a new
case its own code in ``relay.errors``, or its own exception class if it never leaves the process.
"""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.wire.contracts import ALL_BUSY, ALL_DECLINED, OTHER_POLICY

NOT_SEATED: Final = "this session is not in {room}"
TUNNEL_TAKEN_OVER: Final = "another client of this user has taken the name"
UNKNOWN_QUEUE_COMMAND: Final = "op must be one of"
SESSION_NOT_HERE: Final = "the session is not here"
SESSION_OVERTAKEN: Final = "the session has gone on over a later connection"
TOKENS_REVOKED: Final = "tokens were revoked"
LOGGED_OUT: Final = "the user has logged out"
_CHALLENGE: Final = "the session is connected; confirm that its client is still waiting at "


# --- from a node to a client ------------------------------------------------------------------------------------------


def is_not_seated(error: errors.RelayError, room: str) -> bool:
    """Return whether a request has not reached ``room``, because the session has no seat there."""
    return str(error) == NOT_SEATED.format(room=room)


def is_tunnel_taken_over(error: errors.RelayError) -> bool:
    """Return whether another client of the same user has taken a tunnel's name."""
    return str(error) == TUNNEL_TAKEN_OVER


def is_logout(error: errors.RelayError) -> bool:
    """Return whether a token was refused because of its user's logout, rather than a revocation of its own."""
    return isinstance(error, errors.Unauthenticated) and (TOKENS_REVOKED in str(error) or LOGGED_OUT in str(error))


# --- between nodes ----------------------------------------------------------------------------------------------------


def is_unknown_queue_command(error: errors.RelayError) -> bool:
    """Return whether a queue's leader has rejected a command that its version does not have."""
    return isinstance(error, errors.BadBody) and str(error).startswith(UNKNOWN_QUEUE_COMMAND)


def is_session_not_here(error: errors.RelayError | None) -> bool:
    """Return whether the node that was asked to hand over a session does not have it."""
    return str(error) == SESSION_NOT_HERE


def is_session_overtaken(error: errors.RelayError | None) -> bool:
    """Return whether a session stays on its node, because a later connection has resumed it."""
    return isinstance(error, errors.Conflict) and str(error) == SESSION_OVERTAKEN


def format_challenge(now_s: float) -> str:
    """Build the error text that asks a node to repeat its request for a session."""
    return f"{_CHALLENGE}{now_s!r}"


def parse_challenge(error: errors.RelayError | None) -> float | None:
    """Return the time that was passed to ``format_challenge``, or None if ``error`` is not a challenge."""
    text = str(error)
    if not text.startswith(_CHALLENGE):
        return None
    return float(text.removeprefix(_CHALLENGE))


# --- error frames, possibly from another node, for which WAMP has its own URIs ----------------------------------------


def is_policy_conflict(code: int, text: str) -> bool:
    """Return whether a registration has failed because the other providers use another sharing policy."""
    return code == errors.Conflict.code and OTHER_POLICY in text


def are_all_providers_busy(code: int, text: str) -> bool:
    """Return whether a call has failed because every provider is at its concurrency limit."""
    return code == errors.LimitExceeded.code and ALL_BUSY in text


def have_all_providers_declined(code: int, text: str) -> bool:
    """Return whether a call has failed because every provider has declined it."""
    return code == errors.NoProvider.code and ALL_DECLINED in text
