"""Schema of ``token.issue`` and ``token.check``, which create client tokens for testing and inspect them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal

from msgspec import structs

from relay.admin.schema.base import PATTERN_PATTERN, InRealm, Operation, Reply, Request, field, name
from relay.config._permission_lists import LIST_NAMES
from relay.config.types import NAME_BYTES_MAX, SECONDS_MAX
from relay.wire._masked_repr import masked_repr

if TYPE_CHECKING:
    Action = str
else:
    Action = Literal[LIST_NAMES]
Pattern = Annotated[str, field(0, "a name or pattern", pattern=PATTERN_PATTERN, max_length=NAME_BYTES_MAX)]
PATTERNS_MAX: Final = 100


class IssueToken(Request, frozen=True, kw_only=True):
    """Request to sign a token with a secret from the configuration."""

    user: Annotated[str, name(1, "the user who logs in with it", required=True)]
    lifetime_s: Annotated[float, field(2, "lifetime in seconds", ge=1, le=SECONDS_MAX)] = 3600.0
    permissions: Annotated[
        dict[Action, Annotated[tuple[Pattern, ...], field(0, "names and patterns", max_length=PATTERNS_MAX)]],
        field(3, "names and patterns by list, such as `publish` or `deny.publish`; empty: the issuer's defaults"),
    ] = {}
    issuer: Annotated[str, field(4, "the auth.jwt entry to sign with; required if several have a secret")] = ""

    def reaches_all_realms(self) -> bool:
        """Return whether the token opens backups or keys, or ``$admin``, with which it could issue one that does."""
        calls = self.permissions.get("call", ())
        return any(pattern.startswith(("$admin.", "$backup.", "$keys.", "$raft.")) for pattern in calls)


class TokenIssued(InRealm, frozen=True, kw_only=True):
    """A new token."""

    token: Annotated[str, field(1, "the token for the client to send")]
    id: Annotated[str, field(2, "token id (the jti claim), used to revoke it")]
    expires_at_ms: Annotated[int, field(3, "when it expires, Unix time in ms")]

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class CheckToken(Request, frozen=True, kw_only=True):
    """Request to verify and inspect a token."""

    token: Annotated[str, field(1, "the token")]

    def redacted(self) -> CheckToken:
        """Mask the token, for logging."""
        return structs.replace(self, token="…")

    def __repr__(self) -> str:
        return masked_repr(self, "token")


class TokenSeen(Reply, frozen=True, kw_only=True):
    """A token's validity, identity and permissions."""

    valid: Annotated[bool, field(1, "true: a client can log in with it")]
    why: Annotated[str, field(2, "why it is not valid")] = ""
    user: Annotated[str, field(3, "the user who logs in with it")] = ""
    realm: Annotated[str, field(4, "the realm")] = ""
    issuer: Annotated[str, field(5, "the entry of auth.jwt that accepts it")] = ""
    id: Annotated[str, field(6, "token id (the jti claim), used to revoke it")] = ""
    expires_at_ms: Annotated[int, field(7, "when it expires, Unix time in ms; 0: never")] = 0
    role: Annotated[str, field(8, "its role in the HTTP API; empty: none")] = ""
    permissions: Annotated[dict[str, tuple[str, ...]], field(9, "names and patterns, by action")] = {}
    subscriptions: Annotated[tuple[str, ...], field(10, "channels that its sessions join automatically")] = ()


ISSUE_TOKEN: Final = Operation(
    name="token.issue",
    about="Create a token for a user, signed with a secret from the configuration.",
    request=IssueToken,
    reply=TokenIssued,
    permission="admin",
    is_idempotent=False,
)
CHECK_TOKEN: Final = Operation(
    name="token.check",
    about="Verify a token, and show its user and permissions.",
    request=CheckToken,
    reply=TokenSeen,
    permission="operate",
    is_idempotent=True,
)
