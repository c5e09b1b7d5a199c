"""Warns about users whom the API keys cannot log out.

A logout applies in the realm of its key, and succeeds even if the user is logged in to another one. A key that has only
``may_log_out`` is also limited by its ``names``, which are usually chosen with only channels and queues in mind.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.wire.names import EVERY_REALM

REVOKING_ROLES: Final = ("operate", "admin")
ANY_USER_PATTERNS: Final = frozenset(("*", "**"))
PROTOCOLS_WITHOUT_USERS: Final = frozenset(("admin", "proxy"))


def logout_warnings(config: Config) -> Iterator[str]:
    """Yield the warnings about logouts that would be refused or have no effect."""
    yield from _name_warnings(config)
    yield from _realm_warnings(config)


def _name_warnings(config: Config) -> Iterator[str]:
    for key in config.api.keys:
        if key.may_log_out and key.role not in REVOKING_ROLES and ANY_USER_PATTERNS.isdisjoint(key.names):
            yield (
                f"api.keys: the key {key.name} has may_log_out, but can log out only the users that match its `names`; "
                "move may_log_out to a key without `names`, and use that key only for logouts"
            )


def _realm_warnings(config: Config) -> Iterator[str]:
    """Yield one warning if some keys can log users out, but not in every realm that has logins."""
    api = config.api
    covered = {key.realm for key in api.keys if key.may_log_out or key.role in REVOKING_ROLES}
    covered |= {certificate.realm for certificate in api.certificates if certificate.role in REVOKING_ROLES}
    if not covered or not covered.isdisjoint(("", EVERY_REALM)):
        return  # Without such a key, a logout is refused, which nobody can mistake for a success.

    uncovered = sorted(_realms_with_logins(config) - covered)
    if uncovered:
        yield (
            f"api.keys: no key can log out the users of the realm {', '.join(uncovered)}, who stay logged in although "
            'the request succeeds; add a key for that realm, or give one `realm: "*"`'
        )


def _realms_with_logins(config: Config) -> set[str]:
    """Return the realms that the configuration names for logins. Tokens and webhooks can name others."""
    auth = config.auth
    realms = {user.realm for users in (auth.static, auth.keys, auth.wamp) for user in users}
    if auth.procedures is not None:
        realms |= {role.realm for role in auth.procedures.roles if role.realm}
    if config.redis is not None and config.redis.users is not None and config.redis.users.auth_prefix:
        realms.add(config.redis.users.realm)

    if auth.jwt or auth.http:  # Their logins get the listener's realm unless they name one.
        listeners = [each for each in config.listeners if not PROTOCOLS_WITHOUT_USERS.issuperset(each.protocols)]
        realms |= {listener.realm for listener in listeners}
    return realms
