"""Warns about credentials that no login reaches."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from relay.config import Config
from relay.config.auth import NOTHING, CallOut, Jwt, Procedures
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.chain import (
    IF_ALONE,
    allows_anonymous,
    anonymous_settings_for,
    credential_settings,
    external_credential_setting,
)


class _Authenticator(NamedTuple):
    """A configured authenticator. ``auth.order`` may refer to it by its ``kind`` or its ``name``."""

    setting: str
    kind: str
    name: str = ""
    section: Jwt | CallOut | Procedures | None = None


def authenticator_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each authenticator that has no effect."""
    yield from _order_warnings(config)
    yield from _redis_user_warnings(config)
    yield from _guest_warnings(config)


def _order_warnings(config: Config) -> Iterator[str]:
    configured = list(_configured_authenticators(config))
    ordered: list[_Authenticator] = []
    for name in config.auth.order:
        ordered += [entry for entry in configured if name in (entry.kind, entry.name) and entry not in ordered]

    for entry in configured:
        if entry not in ordered:
            yield f"{entry.setting} is not used for logins; add {entry.kind} to auth.order"

    if config.auth.allow_anonymous and not {ANONYMOUS, IF_ALONE}.intersection(config.auth.order):
        yield "auth.allow_anonymous has no effect; add anonymous to auth.order"

    if all(entry.kind != ANONYMOUS for entry in ordered):
        # A listener's own anonymous access is tried last.
        for index, listener in enumerate(config.listeners):
            if anonymous_settings_for(config, listener).enabled:
                ordered.append(_Authenticator(f"listeners[{index}].anonymous", ANONYMOUS))

    for index, entry in enumerate(ordered):
        for earlier in ordered[:index]:
            reason = _describe_shadowing(earlier, entry)
            if reason:
                yield f"{entry.setting} is not reached, because {earlier.setting} {reason}"
                break


def _configured_authenticators(config: Config) -> Iterator[_Authenticator]:
    auth = config.auth
    if auth.keys:
        yield _Authenticator("auth.keys", "key")
    if auth.static:
        yield _Authenticator("auth.static", "static")
    for issuer in auth.jwt:
        yield _Authenticator(f"auth.jwt {issuer.name!r}", "jwt", issuer.name, issuer)
    for webhook in auth.http:
        yield _Authenticator(f"auth.http {webhook.name!r}", "http", webhook.name, webhook)
    if "procedures" in credential_settings(auth):
        yield _Authenticator("auth.procedures.authenticator", "procedure", section=auth.procedures)
    if allows_anonymous(auth, not external_credential_setting(config)):
        yield _Authenticator("auth.anonymous", ANONYMOUS, IF_ALONE)


def _describe_shadowing(earlier: _Authenticator, later: _Authenticator) -> str:
    """Return how ``earlier`` takes the logins that are meant for ``later``, and the remedy, or "" if it does not."""
    first = earlier.section
    second = later.section
    reorder = "change auth.order so that it comes first"
    if isinstance(first, CallOut) and first.format == "relay":
        if later.kind == ANONYMOUS:
            return "decides about every login; restrict guests with that entry's guest_permissions"
        if isinstance(second, CallOut):
            return "decides about every login; use one webhook for both"
        return f"decides about every login; {reorder}"
    if earlier.kind == ANONYMOUS and (later.kind == "key" or _uses_headers(second)):
        return f"accepts clients that send no token or password; {reorder}"
    if isinstance(first, Procedures) and first.authenticator and "ticket" in first.methods and later.kind == "static":
        return f"decides about every password; {reorder}"
    if isinstance(first, Jwt) and isinstance(second, Jwt) and _takes_tokens_of(first, second):
        return "has the same key and decides about its tokens; give each entry its own key, issuer or token_kind"
    return ""


def _uses_headers(section: object) -> bool:
    return isinstance(section, CallOut) and bool(section.cookies or section.headers or section.format != "relay")


def _takes_tokens_of(first: Jwt, second: Jwt) -> bool:
    """Return whether ``first`` accepts or rejects every token of ``second``, instead of passing it on."""
    key_settings = ("secret", "public_key", "public_key_file", "jwks_url")
    return (
        all(getattr(first, name) == getattr(second, name) for name in key_settings)
        and set(second.algorithms) <= set(first.algorithms)
        and first.issuer in ("", second.issuer)
        and first.token_kind in ("any", second.token_kind)
    )


def _redis_user_warnings(config: Config) -> Iterator[str]:
    users = None if config.redis is None else config.redis.users
    if users is None:
        return
    if users.auth_prefix and config.auth.static:
        yield (
            "auth.static is not reached, because redis.users.auth_prefix decides about every password; move these "
            "users to Redis"
        )
    if not users.auth_prefix and users.permissions is not NOTHING:
        yield (
            "redis.users.permissions: applies only to users whose passwords are in Redis; set redis.users.auth_prefix, "
            "or move the permissions to the auth section"
        )


def _guest_warnings(config: Config) -> Iterator[str]:
    """Warn if the authenticator procedure is meant to decide about guests, but there are none."""
    procedures = config.auth.procedures
    if procedures is None or not procedures.authenticator or ANONYMOUS not in procedures.methods:
        return
    if not any(anonymous_settings_for(config, listener).enabled for listener in config.listeners):
        yield (
            "auth.procedures.methods: the authenticator is never asked about guests, because no listener admits "
            "them; give a listener an `anonymous` section, or remove anonymous from the methods"
        )
