"""Warns about logins that will be refused, or allowed nothing, because they have been given no permissions."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from relay.config import Config
from relay.config.auth import CallOut, JanusTokens, Jwt, KeyUser, Permit, StaticUser, WampUser
from relay.config.loader.schema import dotted
from relay.config.redis import RedisUsers
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.chain import anonymous_settings_for
from relay.core.auth.dynamic import has_authenticator_for, is_refused_as_unrestricted
from relay.node.checks.guards.sections import walk_sections
from relay.node.checks.wide_access import name_settings


def missing_access_warnings(config: Config) -> Iterator[str]:
    """Yield a warning, with the remedy, for each kind of login that lacks permissions."""
    settings = [dotted(path) for path, section in walk_sections(config) if _allows_nothing(section)]
    if settings:
        yield (
            f"{name_settings(settings)}: without `permissions`, a client that brings none of its own may do nothing; "
            'list what it needs, as in `permissions: {subscribe: ["news.**"]}`. If that is intended, write '
            "`permissions: {enqueue: []}` to silence this warning"
        )
    yield from _refused_role_warnings(config)
    yield from _refused_guest_warnings(config)


def _allows_nothing(section: Struct) -> bool:
    """Return whether ``section`` admits users, and gives them neither permissions nor subscriptions."""
    if isinstance(section, RedisUsers):
        return bool(section.auth_prefix) and section.permissions == Permit()
    if isinstance(section, Jwt) and section.token_kind == "subscription":
        return False
    if isinstance(section, CallOut | JanusTokens | Jwt | KeyUser | StaticUser | WampUser):
        return section.permissions == Permit() and not section.subscriptions
    return False


def _refused_role_warnings(config: Config) -> Iterator[str]:
    procedures = config.auth.procedures
    if procedures is None or procedures.allow_unrestricted or not procedures.has_authenticator:
        return
    remedy = "`permissions`, `rules` or an `authorizer`, or set auth.procedures.allow_unrestricted"
    if not procedures.roles and not procedures.authorizer:
        yield f"auth.procedures.roles: is empty, so the authenticator's logins are refused; list roles with {remedy}"
    for role in procedures.roles:
        if is_refused_as_unrestricted(config.auth, role.permissions, role.name, role.realm):
            yield f"auth.procedures.roles: the authenticator cannot assign {role.name!r}; give that role {remedy}"


def _refused_guest_warnings(config: Config) -> Iterator[str]:
    for listener in config.listeners:
        guests = anonymous_settings_for(config, listener)
        if not guests.enabled or has_authenticator_for(config.auth.procedures, ANONYMOUS, listener.label):
            continue
        if is_refused_as_unrestricted(config.auth, guests.permissions, guests.authrole or ANONYMOUS, listener.realm):
            yield (
                f"guests are refused on listener {listener.label}, because they would bypass the authenticator with "
                "every permission; give them `permissions` in auth.anonymous, or set auth.procedures.allow_unrestricted"
            )
