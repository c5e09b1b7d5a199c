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
from relay.core.auth.grant import (
    Declined,
    Grant,
    check_configured_patterns,
    check_permit,
    check_user,
    identity_of,
    secret_text,
)
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.passwords import PASSWORD_BYTES_MAX, GeneratedHash, StoredHash, parse
from relay.core.auth.wamp import wamp_hello_of
from relay.core.identity import Identity
from relay.errors import BadName, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

NAME: Final = "static"
LOGIN_FAILED: Final = "wrong user or password"


@attrs.frozen
class _Account:
    identity: Identity
    password: StoredHash


@implementer(IAuthenticator)
class StaticAuthenticator:
    """Authenticates configured users by password."""

    name = NAME

    def __init__(self, users: tuple[StaticUser, ...], pool: PasswordCheckPool) -> None:
        self._pool = pool
        self._users: dict[str, dict[str, _Account]] = {}
        for user in users:
            by_realm = self._users.setdefault(user.name, {})
            if user.realm in by_realm:
                raise ConfigError(f"auth.static: user {user.name!r} is given twice in realm {user.realm!r}")
            by_realm[user.realm] = _load_account(user)

        # Users' hashes may differ in cost, so a given unknown name always gets a decoy made from the same one.
        self._hashes = [account.password for by_realm in self._users.values() for account in by_realm.values()]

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

        account = self._find_account(hello)
        if account is not None:
            stored = account.password
        else:
            template = self._hashes[hash(hello.user) % len(self._hashes)]
            stored = template.decoy(hello.user)

        if isinstance(stored, GeneratedHash):
            return _conclude_login(account, stored.verify(hello.password))
        if account is not None and self._pool.is_verified(stored, hello.password, peer.address):
            return account.identity
        return self._verify_in_pool(account, stored, hello.password, peer.address)

    async def _verify_in_pool(
        self, account: _Account | None, stored: StoredHash, password: str, address: str
    ) -> Identity:
        is_correct = await self._pool(stored, password, address)
        return _conclude_login(account, is_correct)

    def _find_account(self, hello: Hello) -> _Account | None:
        by_realm = self._users.get(hello.user, {})
        if not hello.realm and len(by_realm) == 1:
            return next(iter(by_realm.values()))

        account = by_realm.get(hello.realm)
        wamp = wamp_hello_of(hello)
        if account is None and wamp is not None and not hello.realm:
            # The WAMP handshake leaves the realm empty if the client has asked for the listener's.
            return by_realm.get(wamp.listener_realm)
        return account


def _conclude_login(account: _Account | None, is_correct: bool) -> Identity:
    """Return the account's identity, or raise the error for an unknown user or a wrong password."""
    if account is None:
        raise Declined(LOGIN_FAILED)  # another authenticator may know the user
    if not is_correct:
        raise Unauthenticated(LOGIN_FAILED)
    return account.identity


def _load_account(user: StaticUser) -> _Account:
    setting = f"auth.static, user {user.name!r}"
    check_permit(user.permissions, setting)
    check_configured_patterns(user.subscriptions, setting)
    try:
        check_user(user.name)
        password = parse(secret_text(user.password_scrypt, setting))
    except (ValueError, BadName) as error:
        raise ConfigError(f"{setting}: {error}") from None

    grant = Grant(user.name, user.realm, subscriptions=user.subscriptions)
    return _Account(identity_of(grant, method=NAME, permit=user.permissions, authrole=user.authrole), password)
