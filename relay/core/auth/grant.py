"""Validates a token's claims or an auth webhook's response, and builds an ``Identity`` from them.

The issuer is trusted to make the decision, but its output is still checked. The client is rejected if the output
contains a malformed name or too many names. This keeps such names out of the core's tables.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from relay.config.auth import CallOut, Jwt, Permit
from relay.config.types import Secret
from relay.core.identity import Identity
from relay.core.permissions import SHARED_MAX, own_pattern, permissions_for
from relay.errors import BadBody, BadName, ConfigError, RelayError, Unauthenticated
from relay.wire.handshake import Hello
from relay.wire.names import check_pattern

NAME_BYTES_MAX: Final = 255
PATTERNS_MAX: Final = 1000  # per action; a token of 8 KiB holds fewer
SUBSCRIPTIONS_MAX: Final = 1000

_CONTROL_CHARACTER: Final = re.compile("[\x00-\x1f\x7f-\x9f]")


class Declined(Unauthenticated):
    """Raised by an authenticator to pass the client on to the next authenticator.

    The client sees the error message only if all the other authenticators decline too.
    """


class KeyReplaced(Unauthenticated):
    """Raised when a token's signing key is no longer configured, or has left its key set.

    It is raised only if JWT authentication is still configured. The client may then be able to fetch a new
    token, so callers treat this error like an expiry.
    """


class AllTokensRevoked(KeyReplaced):
    """Raised for a token from before a restore, or from before the revocation of everybody's tokens.

    Its holder is not suspected of anything, so a stored session is kept for the next login.
    """


class RecentlyRevoked(Unauthenticated):
    """Raised so soon after a user's revocation that even a new token can look older, if its issuer's clock is behind.

    The client should try another token after ``RENEW_AFTER_S``.
    """

    RENEW_AFTER_S: Final = 1.0


class AllTokensRecentlyRevoked(AllTokensRevoked, RecentlyRevoked):
    """Raised so soon after the revocation of all tokens that even a new one can look older."""


class TokenCheck(Hello, frozen=True):
    """Asks the authenticators about a token that an open session presents.

    The connection's cookies and headers must not be considered, or they would make any token appear valid.
    """


class Decoy(Hello, frozen=True):
    """Asks an authenticator about a wrongly signed copy of a token that it has just accepted.

    Attributes:
        source: The ``Identity.source`` of its answer.
        plugin_index: The ``Identity.plugin_index`` of its answer.
        is_login: Whether the original came with a login, and so with the connection's cookies and headers.
    """

    source: str = ""
    plugin_index: int | None = None
    is_login: bool = False


class Grant(msgspec.Struct, frozen=True):
    """The session details that a token or an auth webhook provides.

    If ``user`` is empty, the session has no user. If ``realm`` is empty, the session is in the default realm.
    ``token_channel`` marks the credential as a subscription token for that channel.
    """

    user: str | int
    realm: str = ""
    device: str = ""
    permissions: Permit | None = None
    subscriptions: tuple[str, ...] = ()
    expires_in_s: Annotated[float, Meta(gt=0)] | None = None
    token_id: str = ""
    meta: Any = None
    authrole: str = ""
    token_channel: str = ""


def check_user(text: str, label: str = "user") -> None:
    """Raise ``BadName`` unless ``text`` is 1-255 bytes of UTF-8 without control characters."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise BadName(f"the {label} is not UTF-8") from None
    if not 1 <= size <= NAME_BYTES_MAX or _CONTROL_CHARACTER.search(text):
        raise BadName(f"the {label} must have 1 to {NAME_BYTES_MAX} bytes, without control characters")


def identity_of(
    grant: Grant,
    *,
    method: str,
    permit: Permit,
    expires_at: float | None = None,
    issued_at: float | None = None,
    valid_until: float | None = None,
    user_subscriptions: tuple[str, ...] = (),
    authrole: str = "",
) -> Identity:
    """Validate ``grant`` and convert it to an identity.

    Args:
        permit: The permissions to use if the grant specifies none.
        expires_at: When the session's access expires, in Unix seconds.
        issued_at: When the credential was issued, in Unix seconds.
        valid_until: The Unix time after which the token is certainly rejected, or None if that is unknown. It can
            differ from ``expires_at``, which applies only to this session.
        user_subscriptions: Further channels to join if the grant has a user. They may contain ``{user}``.
        authrole: The role to use if the grant specifies none.

    Raises:
        BadName, BadBody: If the grant is invalid.
    """
    user = str(grant.user)
    for text, label in ((user, "user"), (grant.realm, "realm"), (grant.device, "device"), (grant.authrole, "role")):
        if text:
            check_user(text, label)
    if grant.permissions is not None:
        permit = _shared_permit(grant.permissions)
    configured = further_subscriptions(grant.subscriptions, user_subscriptions, user)
    subscriptions = grant.subscriptions + configured
    _check_patterns(subscriptions, SUBSCRIPTIONS_MAX)

    return Identity(
        user=user,
        realm=grant.realm,
        permissions=permissions_for(permit, user),
        method=method,
        subscriptions=subscriptions,
        expires_at=expires_at,
        token_id=grant.token_id,
        device=grant.device,
        issued_at=issued_at,
        own_permissions=grant.permissions is not None,
        valid_until=valid_until,
        channel=grant.token_channel,
        meta=grant.meta,
        authrole=grant.authrole or authrole,
        has_configured_authrole=bool(authrole) and not grant.authrole,
        configured_subscriptions=configured,
    )


def further_subscriptions(own: tuple[str, ...], patterns: tuple[str, ...], user: str) -> tuple[str, ...]:
    """Return the channels that an issuer's or webhook's ``subscriptions`` add to those of a user's credential."""
    if not user or not patterns:
        return ()
    channels = (own_pattern(pattern, user) for pattern in patterns)
    return tuple(channel for channel in channels if channel not in own)


@functools.lru_cache(maxsize=SHARED_MAX)
def _shared_permit(permit: Permit) -> Permit:
    """Validate and intern ``permit``. Most users of an issuer have equal permissions, which take about 1 KB."""
    for _, patterns in pattern_lists(permit):
        _check_patterns(patterns, PATTERNS_MAX)
    return permit


def pattern_lists(section: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the dotted name and the patterns of each list in a ``Permit`` and its subsections."""
    for name, value in msgspec.structs.asdict(section).items():
        if isinstance(value, msgspec.Struct):
            yield from pattern_lists(value, f"{name}.")
        elif value is not msgspec.UNSET:
            yield prefix + name, value


def permit_from_lists(lists: Mapping[str, tuple[str, ...]]) -> Permit:
    """Build a ``Permit`` from lists with dotted names. Actions that only a later version knows are ignored."""
    fields: dict[str, Any] = {}
    for name, patterns in lists.items():
        field, _, subfield = name.partition(".")
        if field not in Permit.__struct_fields__:
            continue
        if subfield:
            fields.setdefault(field, {})[subfield] = patterns
        else:
            fields[field] = patterns
    return msgspec.convert(fields, Permit)


def _check_patterns(patterns: tuple[str, ...], count_max: int) -> None:
    if len(patterns) > count_max:
        raise BadBody(f"{len(patterns)} patterns are given; at most {count_max} are allowed")
    for pattern in patterns:
        check_pattern(pattern)


def convert_value(value: Any, type_: Any, label: str) -> Any:
    """Convert ``value`` to ``type_``, or raise a ``BadBody`` error that mentions ``label``."""
    try:
        return msgspec.convert(value, type_)
    except msgspec.ValidationError as error:
        raise BadBody(f"{label}: {error}") from None


def as_unauthenticated(error: RelayError, label: str) -> Unauthenticated:
    """Convert an error from :func:`identity_of` into an authentication failure."""
    return Unauthenticated(f"{label}: {error}")


def secret_text(secret: Secret | None, label: str) -> str:
    """Return a secret's text. Raises ``ConfigError`` if it is empty or its reference was never resolved."""
    if not isinstance(secret, str) or not secret:
        raise ConfigError(f"{label}: the secret is missing or was not read from its file or variable")
    return secret


def check_permit(permit: Permit, label: str) -> None:
    """Raise ``ConfigError`` if any permission pattern is malformed."""
    for name, patterns in pattern_lists(permit):
        check_configured_patterns(patterns, f"{label}.{name}")


def check_issuer_patterns(issuer: Jwt | CallOut, label: str) -> None:
    """Raise ``ConfigError`` if a token issuer or auth webhook has a malformed pattern."""
    check_permit(issuer.permissions, label)
    check_permit(issuer.guest_permissions or Permit(), f"{label}.guest_permissions")
    check_configured_patterns(issuer.subscriptions, f"{label}.subscriptions")


def default_permit(issuer: Jwt | CallOut, user: str | int) -> Permit:
    """Return the configured permissions for ``user``, who is a guest if the name is empty."""
    if user == "" and issuer.guest_permissions is not None:
        return issuer.guest_permissions
    return issuer.permissions


def default_authrole(issuer: Jwt | CallOut, user: str | int) -> str:
    """Return the configured role for ``user``. A guest does not get the role of the issuer's users."""
    return "" if user == "" else issuer.authrole


def check_configured_patterns(patterns: Iterable[str], label: str) -> None:
    """Raise ``ConfigError`` if any of the configured patterns is malformed."""
    for pattern in patterns:
        try:
            check_pattern(pattern)
        except BadName as error:
            raise ConfigError(f"{label}: {error}") from None
