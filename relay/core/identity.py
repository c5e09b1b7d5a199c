"""The authenticated identity of a session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from relay.core.permissions import Permissions


@attrs.frozen(eq=False)
class Identity:
    """The result of authentication: a user, a realm and permissions.

    Attributes:
        user: The user name, or "" if the session is not bound to a user.
        method: The name of the authenticator.
        subscriptions: Channels that the server subscribes the session to.
        expires_at: The expiry in Unix seconds, or None for never.
        token_id: The ID used for revocation, or "" if the method has none.
        expires_in: Whether the expiry was given as a duration. If so, it shifts when the system clock is changed.
        issued_at: A token's issue time in Unix seconds, 0 if the token has none, or None for other credentials.
        role: The HTTP API role granted by the token's issuer, or "" for no access.
        authrole: The WAMP role, or "" to derive it from whether there is a user.
        extra: Additional data returned to a WAMP client.
    """

    user: str
    realm: str
    permissions: Permissions
    method: str
    subscriptions: tuple[str, ...] = ()
    expires_at: float | None = None
    token_id: str = ""
    device: str = ""
    expires_in: bool = False
    issued_at: float | None = None
    role: str = ""
    authrole: str = ""
    extra: Any = None

    @property
    def known_as(self) -> str:
        """The role shown to WAMP clients."""
        return self.authrole or ("user" if self.user else "anonymous")
