"""Anonymous authentication: which listeners accept clients without credentials, and on what terms."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from zope.interface import implementer

from relay.config import Listener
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

    A client that sends credentials expects to be logged in, so it is not downgraded to anonymous if they cannot be
    verified.

    There is one exception, for devices that always send a factory-default password. Their protocols set
    ``password_optional``. On a node that has no credentials configured, the password of such a client is ignored.

    Args:
        config: The node's ``auth.anonymous`` settings. ``config.enabled`` applies only to the listeners that have no
            ``anonymous`` section of their own.
        public: Whether listeners without an ``anonymous`` section accept remote clients as well as local ones.
        reserved: User names that have credentials and so cannot be claimed anonymously.
        listeners: The node's listeners.
        has_credentials: Whether the node authenticates users. If so, an anonymous client may choose a user name only if
            the ``names`` setting allows it, because the name might belong to a real user.
    """

    name = NAME

    def __init__(
        self,
        config: Anonymous,
        public: bool,
        reserved: Collection[str],
        listeners: Iterable[Listener] = (),
        has_credentials: bool = False,
    ) -> None:
        self._default = (config, public)
        self._by_listener = {
            listener.label: (listener.anonymous.applied_to(config), listener.anonymous.access == "public")
            for listener in listeners
            if listener.anonymous is not None
        }
        self._reserved = reserved
        self.has_credentials = has_credentials

        check_permit(config.permit, "auth.anonymous.permissions")
        for label, (settings, _) in self._by_listener.items():
            check_permit(settings.permit, f"listener {label}, anonymous.permissions")

    def settings_on(self, listener: str) -> Anonymous:
        """Return the settings of a listener's guests."""
        settings, _ = self._by_listener.get(listener, self._default)
        return settings

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """Return an anonymous identity in the realm named by ``hello``, or by default in the listener's realm."""
        settings, is_public = self._by_listener.get(peer.listener, self._default)
        if not settings.enabled or hello.token:
            return None

        if hello.password:
            if self.has_credentials:
                return None
            if peer.machine is None or not peer.machine.password_optional:
                raise Declined("a password was sent, but this node has no passwords configured; connect without one")
        if not is_public and not peer.local:
            raise Declined(
                "a token or password is needed; without one the server accepts only clients on its own machine "
                "(loopback, no proxy)"
            )

        if hello.user:
            if hello.user in self._reserved and settings.names is not False:
                raise Declined(f"user {hello.user} needs a password")
            may_choose_name = not self.has_credentials if settings.names is None else settings.names
            if not may_choose_name:
                raise Declined("logging in as a user needs a token or password; omit the user to connect anonymously")

        try:
            return identity_of(
                Grant(hello.user, hello.realm), method=NAME, permit=settings.permit, authrole=settings.authrole
            )
        except BadName as error:
            raise Unauthenticated(str(error)) from None
