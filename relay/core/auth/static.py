"""Password authentication for the users listed in ``auth.static``.

An unknown user's password is checked against a decoy hash of the same cost, so that response times do not reveal which
users exist. ``password_pool`` schedules the hashing and remembers its results.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

import attrs
from zope.interface import implementer

from relay.config.auth import StaticUser
from relay.core.auth.grant import Declined, Grant, check_configured, check_permit, check_user, identity_of, secret_text
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.passwords import PASSWORD_BYTES_MAX, StoredHash, parse
from relay.core.identity import Identity
from relay.errors import BadName, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

NAME: Final = "static"
LOGIN_FAILED: Final = "wrong user or password"


@attrs.frozen
class _Known:
    identity: Identity
    password: StoredHash


@implementer(IAuthenticator)
class StaticAuthenticator:
    """Authenticates configured users by password."""

    name = NAME

    def __init__(self, users: tuple[StaticUser, ...], pool: PasswordCheckPool) -> None:
        self._pool = pool
        self._users: dict[str, dict[str, _Known]] = {}
        for user in users:
            of_name = self._users.setdefault(user.name, {})
            if user.realm in of_name:
                raise ConfigError(f"auth.static: user {user.name!r} is given twice in realm {user.realm!r}")
            of_name[user.realm] = _known(user)
        # Users' hashes may differ in cost, so a given unknown name always gets a decoy made from the same one.
        self._hashes = [each.password for of_name in self._users.values() for each in of_name.values()]

    @property
    def names(self) -> frozenset[str]:
        """The configured user names, across all realms."""
        return frozenset(self._users)

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity] | None:
        """Verify the hello's user and password. A configured user who presents no credentials is rejected."""
        if not hello.user or not self._users or (hello.token and not hello.password):
            return None
        if not hello.password:
            if hello.user in self._users:
                raise Unauthenticated(f"user {hello.user} needs a password")
            return None
        if len(hello.password.encode("utf-8", "surrogatepass")) > PASSWORD_BYTES_MAX:
            raise Unauthenticated(LOGIN_FAILED)
        known = self._find(hello)
        if known is not None and self._pool.is_verified(known.password, hello.password, peer.address):
            return known.identity
        return self._verify(hello, known, peer.address)

    async def _verify(self, hello: Hello, known: _Known | None, address: str) -> Identity:
        stored = known.password if known else self._hashes[hash(hello.user) % len(self._hashes)].decoy(hello.user)
        right = await self._pool(stored, hello.password, address)
        if known is None:
            raise Declined(LOGIN_FAILED)  # another authenticator may know the user
        if not right:
            raise Unauthenticated(LOGIN_FAILED)
        return known.identity

    def _find(self, hello: Hello) -> _Known | None:
        of_name = self._users.get(hello.user, {})
        if not hello.realm and len(of_name) == 1:
            return next(iter(of_name.values()))
        return of_name.get(hello.realm)


def _known(user: StaticUser) -> _Known:
    setting = f"auth.static, user {user.name!r}"
    check_permit(user.permissions, setting)
    check_configured(user.subscriptions, setting)
    try:
        check_user(user.name)
        password = parse(secret_text(user.password_scrypt, setting))
    except (ValueError, BadName) as error:
        raise ConfigError(f"{setting}: {error}") from None
    grant = Grant(user.name, user.realm, subscriptions=user.subscriptions)
    return _Known(identity_of(grant, method=NAME, permit=user.permissions), password)
