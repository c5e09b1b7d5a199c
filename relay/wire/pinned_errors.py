"""The few errors that clients tell from others with the same code only by their text.

An error's wording may change in any release, but these phrases must not, and ``test_pinned_errors`` pins each one. Give
a new case its own code in ``relay.errors``, or its own exception class if it never leaves the process.
"""

from __future__ import annotations

from typing import Final

from relay import errors

NOT_SEATED: Final = "this session is not in {room}"
TUNNEL_TAKEN_OVER: Final = "another client of this user has taken the name"
TOKENS_REVOKED: Final = "tokens were revoked"
LOGGED_OUT: Final = "the user has logged out"


def is_not_seated(error: errors.RelayError, room: str) -> bool:
    """Return whether a request has not reached ``room``, because the session has no seat there."""
    return str(error) == NOT_SEATED.format(room=room)


def is_tunnel_taken_over(error: errors.RelayError) -> bool:
    """Return whether another client of the same user has taken a tunnel's name."""
    return str(error) == TUNNEL_TAKEN_OVER


def is_logout(error: errors.RelayError) -> bool:
    """Return whether a token was refused because of its user's logout, rather than a revocation of its own."""
    return isinstance(error, errors.Unauthenticated) and (TOKENS_REVOKED in str(error) or LOGGED_OUT in str(error))
