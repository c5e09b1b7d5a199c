"""Admin operations that issue and inspect client tokens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import tokens as schema
from relay.admin.schema.tokens import CheckToken, IssueToken, TokenIssued, TokenSeen
from relay.config.auth import Jwt
from relay.core.auth.grant import pattern_lists
from relay.core.auth.token_issuer import find_issuer, make_token
from relay.core.identity import Identity
from relay.errors import ConfigError, RelayError, Unsupported


class TokenOperations:
    """Handles ``token.issue`` and ``token.check``.

    Args:
        issuers: Returns the entries of ``auth.jwt``.
        identify: Verifies a token and returns its identity.
        wall: Returns the Unix time in seconds.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        issuers: Callable[[], tuple[Jwt, ...]],
        identify: Callable[[str, str], Awaitable[Identity]],
        wall: Callable[[], float],
    ) -> None:
        self._issuers = issuers
        self._identify = identify
        self._wall = wall
        dispatcher.register(schema.ISSUE_TOKEN, self._issue)
        dispatcher.register(schema.CHECK_TOKEN, self._check)

    def _issue(self, request: IssueToken, caller: Caller) -> TokenIssued:
        try:
            entry = find_issuer(self._issuers(), request.issuer)
        except ConfigError as error:
            raise Unsupported(str(error)) from None

        realm = "" if caller.realm in ("", "default") else caller.realm
        token, claims = make_token(entry, request.user, request.permissions, request.lifetime_s, self._wall(), realm)
        return TokenIssued(token=token, id=claims["jti"], expires_at_ms=claims["exp"] * 1000)

    async def _check(self, request: CheckToken, caller: Caller) -> TokenSeen:
        try:
            identity = await self._identify(request.token, caller.realm or "default")
        except RelayError as error:
            return TokenSeen(valid=False, why=str(error))

        if caller.realm not in ("", identity.realm):
            return TokenSeen(valid=False, why="the token belongs to another realm")
        if identity.channel:
            reason = f"it is a subscription token for the channel {identity.channel}, which cannot be used to log in"
            return TokenSeen(valid=False, why=reason, user=identity.user, realm=identity.realm, id=identity.token_id)

        return TokenSeen(
            valid=True,
            user=identity.user,
            realm=identity.realm,
            issuer=identity.method,
            id=identity.token_id,
            role=identity.role,
            expires_at_ms=int((identity.expires_at or 0) * 1000),
            subscriptions=identity.subscriptions,
            permissions=dict(pattern_lists(identity.permissions.permit)),
        )
