"""Authenticates clients with a ``twisted.cred`` portal."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING

from twisted.cred.credentials import UsernamePassword
from twisted.cred.error import LoginDenied, UnauthorizedLogin
from zope.interface import Interface, classImplements, implementer

from relay.core.auth.grant import Declined
from relay.core.auth.passwords import PASSWORD_BYTES_MAX
from relay.core.auth.static import LOGIN_FAILED
from relay.core.identity import Identity
from relay.errors import Unauthenticated
from relay.interfaces import IAuthenticator, IPeer

if TYPE_CHECKING:
    from twisted.cred.portal import Portal

    from relay.wire.handshake import Hello


class IIdentity(Interface):
    """The interface that ``PortalAuthenticator`` requests from a realm. The avatar must be an ``Identity``."""


classImplements(Identity, IIdentity)


@implementer(IAuthenticator)
class PortalAuthenticator:
    """A plugin that checks user names and passwords with a ``twisted.cred`` portal.

    The portal receives ``IUsernamePassword`` credentials in UTF-8, and the client's ``IPeer`` as the mind. Its realm
    must return an ``Identity`` for ``IIdentity``. The avatar's ``logout`` is called as soon as the login has been
    decided, because a session can outlive this process.

    After ``UnauthorizedLogin``, the configured authenticators are tried. ``LoginDenied`` refuses the client at once.

    Args:
        portal: The portal to log in to.
        name: The plugin's name, for logs and metrics.
    """

    def __init__(self, portal: Portal, name: str = "portal") -> None:
        self.name = name
        self._portal = portal

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Log in to the portal, or return None if the client has sent no user name and password."""
        if not hello.user or not hello.password:
            return None
        username = hello.user.encode("utf-8", "surrogatepass")
        password = hello.password.encode("utf-8", "surrogatepass")
        if len(password) > PASSWORD_BYTES_MAX:
            raise Unauthenticated(LOGIN_FAILED)
        return self._log_in(UsernamePassword(username, password), peer)

    async def _log_in(self, credentials: UsernamePassword, peer: IPeer) -> Identity:
        try:
            _, avatar, logout = await self._portal.login(credentials, peer, IIdentity)
        except UnauthorizedLogin:
            raise Declined(LOGIN_FAILED) from None  # Another authenticator may know the user.
        except LoginDenied:
            raise Unauthenticated("the application does not allow this user to log in") from None

        logout()
        if not isinstance(avatar, Identity):
            raise TypeError(f"the realm must return an Identity for IIdentity, not {type(avatar).__name__}")
        return avatar
