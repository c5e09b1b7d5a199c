"""Warns about logins that will be refused, or allowed nothing, because they have been given no permissions."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from relay.config import Config
from relay.config.auth import NOTHING, Jwt
from relay.config.loader.schema import dotted
from relay.config.redis import RedisUsers
from relay.core.auth.dynamic import is_unrestricted
from relay.node.checks.common import name_settings
from relay.node.checks.guards.sections import walk_sections


def omitted_permission_warnings(config: Config) -> Iterator[str]:
    """Yield one warning if credentials allow nothing because they have no ``permissions``.

    A written ``permissions: {}`` is equal to the default but another object, and says that each login brings its own.
    """
    settings = [
        dotted(path)
        for path, section in walk_sections(config)
        if getattr(section, "permissions", None) is NOTHING and _admits_users(section)
    ]
    if settings:
        yield (
            f"{name_settings(settings)}: without `permissions`, a client that brings none of its own may do nothing; "
            'list what it needs, as in `permissions: {subscribe: ["news.**"]}`, or confirm it with `permissions: {}`'
        )


def _admits_users(credential: Struct) -> bool:
    if isinstance(credential, RedisUsers):
        return bool(credential.auth_prefix)
    return not isinstance(credential, Jwt) or credential.token_kind != "subscription"


def refused_login_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each role that the authenticator cannot assign, because nothing restricts it."""
    procedures = config.auth.procedures
    if procedures is None or not procedures.has_authenticator:
        return
    remedy = "`permissions`, `rules` or an `authorizer`"
    if not procedures.roles and not procedures.authorizer:
        yield f"auth.procedures.roles: is empty, so the authenticator's logins are refused; list roles with {remedy}"
    for role in procedures.roles:
        if is_unrestricted(config.auth, role.permissions, role.name, role.realm):
            yield f"auth.procedures.roles: the authenticator cannot assign {role.name!r}; give that role {remedy}"
