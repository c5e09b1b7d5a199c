"""Who a session speaks for, as an authenticator found it out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from relay.core.permissions import Permissions


@attrs.frozen(eq=False)
class Identity:
    """What an authenticator found out.

    ``user``: "" while unbound. ``expires_at``: Unix seconds, None: never. ``token_id``: for revocation, "" when the
    method has none. ``subscriptions``: channels that the server subscribes for the session. ``method``: the
    authenticator's name. ``expires_in``: the proof lasts for a time, of which ``expires_at`` is the end by the clock of
    now; when the machine's clock is set, it moves along. ``issued_at``: of a token, Unix seconds, 0 when it does not
    say; None for other proofs. ``role``: what a token may do over the HTTP API, as its issuer says it; "": nothing.
    ``authrole``: how clients of WAMP name what it may; "": by whether it has a user. ``extra``: what such a client is
    told beside.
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
        """Its role, for clients of WAMP."""
        return self.authrole or ("user" if self.user else "anonymous")
