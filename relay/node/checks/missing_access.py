"""Warns about logins that will be refused, or allowed nothing, because they have been given no permissions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct

from relay.config import Config
from relay.config.auth import Jwt
from relay.config.loader.schema import Path, dotted
from relay.config.redis import RedisUsers
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.chain import anonymous_settings_for
from relay.core.auth.dynamic import has_authenticator_for, is_refused_as_unrestricted
from relay.node.checks.guards.sections import walk_sections
from relay.node.checks.wide_access import name_settings


def refused_login_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for the roles and guests that ``auth.procedures.allow_unrestricted`` keeps out."""
    yield from _refused_role_warnings(config)
    yield from _refused_guest_warnings(config)


def omitted_permission_warnings(config: Config, omitted: Iterable[Path]) -> Iterator[str]:
    """Yield one warning if credentials allow nothing because their ``permissions`` are among the ``omitted`` settings.

    A written ``permissions: {}`` has the same value, but says that each login brings its own.
    """
    sections = dict(walk_sections(config))
    credentials = [path[:-1] for path in omitted if path[-1] == "permissions"]
    settings = [dotted(path) for path in credentials if _admits_users(sections[path])]
    if settings:
        yield (
            f"{name_settings(settings)}: without `permissions`, a client that brings none of its own may do nothing; "
            'list what it needs, as in `permissions: {subscribe: ["news.**"]}`, or confirm it with `permissions: {}`'
        )


def _admits_users(credential: Struct) -> bool:
    if isinstance(credential, RedisUsers):
        return bool(credential.auth_prefix)
    return not isinstance(credential, Jwt) or credential.token_kind != "subscription"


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
