"""Anonymous authentication: allowed for local clients, and for remote ones only if configured."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from zope.interface import implementer

from relay.config.auth import Anonymous
from relay.core.auth.grant import Declined, Grant, check_permit, identity_of
from relay.core.identity import Identity
from relay.errors import BadName, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello

NAME: Final = "anonymous"


@implementer(IAuthenticator)
class AnonymousAuthenticator:
    """Accepts clients that present neither a token nor a password.

    A client whose credentials could not be verified is never downgraded to anonymous, because it expects to be logged
    in.

    Args:
        public: Whether to accept remote clients as well as local ones.
        reserved: User names that have credentials and so cannot be claimed anonymously.
    """

    name = NAME

    def __init__(self, config: Anonymous, public: bool, reserved: Collection[str]) -> None:
        check_permit(config.permissions, "auth.anonymous.permissions")
        self._config = config
        self._public = public
        self._reserved = reserved

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """Return an anonymous identity in the realm named by ``hello``, or by default in the listener's realm."""
        if hello.token or hello.password:
            return None
        if not self._public and not peer.local:
            raise Declined(
                "a token or password is needed; without one the server accepts only clients on its own machine "
                "(loopback, no proxy)"
            )
        if hello.user:
            if not self._config.names:
                raise Declined("logging in as a user needs a token or password; omit the user to connect anonymously")
            if hello.user in self._reserved:
                raise Declined(f"user {hello.user} needs a password")
        try:
            grant = Grant(hello.user, hello.realm)
            return identity_of(grant, method=NAME, permit=self._config.permissions)
        except BadName as error:
            raise Unauthenticated(str(error)) from None
