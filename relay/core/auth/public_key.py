"""Authenticates clients by their public key.

The handshake of the secure channel has already verified the key. This module finds the configured user who owns it.
"""

from __future__ import annotations

from typing import Final

from zope.interface import implementer

from relay.config.auth import KeyUser
from relay.core.auth.grant import Declined, Grant, check_configured_patterns, check_permit, check_user, identity_of
from relay.core.identity import Identity
from relay.errors import BadName, ConfigError
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

NAME: Final = "key"


@implementer(IAuthenticator)
class KeyAuthenticator:
    """Authenticates clients whose secure-channel key is listed in ``auth.keys``."""

    name = NAME

    def __init__(self, users: tuple[KeyUser, ...]) -> None:
        self._users: dict[str, Identity] = {}
        for user in users:
            setting = f"auth.keys, user {user.name!r}"
            if user.key in self._users:
                raise ConfigError(f"{setting}: the key is given twice")
            check_permit(user.permissions, setting)
            check_configured_patterns(user.subscriptions, setting)
            try:
                check_user(user.name)
            except BadName as error:
                raise ConfigError(f"{setting}: {error}") from None

            grant = Grant(user.name, user.realm, subscriptions=user.subscriptions)
            self._users[user.key] = identity_of(grant, method=NAME, permit=user.permissions, authrole=user.authrole)

    @property
    def names(self) -> frozenset[str]:
        """The configured user names, across all realms."""
        return frozenset(identity.user for identity in self._users.values())

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """Return the identity of the user who owns the client's key.

        If the hello has other credentials or names a different user, it is left to the next authenticator.
        """
        if not peer.key or hello.token or hello.password:
            return None

        identity = self._users.get(peer.key)
        if identity is None:
            raise Declined("no user has this key (auth.keys)")
        if hello.user and hello.user != identity.user:
            raise Declined(f"the key does not belong to user {hello.user}")
        return identity
