"""Holds the client's token, and requests a new one when it expires or is rejected."""

from __future__ import annotations

from relay.client.options import Identity
from relay.client.protocol.effects import Effect, WantToken
from relay.errors import Denied, Expired, Unauthenticated

_INF = float("inf")
_SIGNED_OUT = (Unauthenticated, Denied)
"""The errors with which a token callback says that it will not provide a token. All others are retried."""
TOKEN_REJECTIONS = (Unauthenticated, Denied, Expired)
"""The errors with which a server can reject a request's token."""


class Credentials:
    """The token state of one client.

    Attributes:
        token: The token to send in the next handshake, or "".
        fresh: Whether the token is new and the server has not accepted it yet. If the server rejects such a token, the
            client does not retry with another one.
        offered: The latest token that the application has passed to ``refresh`` or ``bind``, if the server has not
            decided on it, or "".
        bound: The token of the session's ``bind``, or "".
    """

    def __init__(self, identity: Identity, effects: list[Effect]) -> None:
        self.token = identity.token
        self.fresh = False
        self.offered = ""
        self.bound = ""
        self._has_callback = identity.token_wanted
        self._is_requested = False
        self._expires_at = _INF
        self._effects = effects

    def missing(self, now: float) -> bool:
        """Return whether a new token must be obtained before connecting."""
        return self._has_callback and (not self.token or now >= self._expires_at)

    def want(self) -> None:
        """Request a token, unless there is no token callback or a request is already pending."""
        if self._has_callback and not self._is_requested:
            self._is_requested = True
            self._effects.append(WantToken())

    def made(self, token: str) -> None:
        """Store a new token from the application."""
        self.token = token
        self.fresh = True
        self._is_requested = False
        self._expires_at = _INF

    def not_made(self) -> None:
        """Record that the token callback failed."""
        self._is_requested = False

    def accepted(self, until: float | None, token: str | None = None) -> None:
        """Record that the server accepted a token.

        Args:
            until: When the accepted token expires, or None if that is not known.
            token: After a refresh, the token that replaces the stored one. None means that the server accepted the
                stored token.
        """
        if token is not None:
            self.token = token
            self._expires_at = _INF
        self.fresh = False
        if until is not None:
            self._expires_at = until

    def withdraw(self, token: str) -> None:
        """Stop offering ``token``, because its request has been decided."""
        if self.offered == token:
            self.offered = ""

    def discard(self) -> bool:
        """Drop the token if the callback can provide another, and return whether it can."""
        if self._has_callback:
            self.token = ""
        return self._has_callback

    def refused(self, is_login: bool = True) -> bool:
        """Handle a rejected token, and return whether it is worth retrying with a new one.

        Args:
            is_login: Whether the server has rejected a login. Otherwise it has ended a session, whose token may be
                that of a ``bind``.
        """
        if self._has_callback:
            if not self.fresh:
                self.token = ""
            return not self.fresh
        if not is_login:
            return bool(self.offered)

        spare = self.offered or self.bound
        if not self.token or spare in ("", self.token):
            return False
        self.token = spare
        self.offered = ""
        return True
