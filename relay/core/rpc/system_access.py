"""Who may call the server's own procedures, whose names begin with ``$``: everybody is refused but through a door.

======================================================  ==============================================================
a call of ``$raft.put`` comes in                        when
======================================================  ==============================================================
by a permission                                         a pattern of the session's ``call`` whose first segment is
                                                        literally ``$raft`` matches; ``**`` and ``*`` do not
from this machine, while the door is ``local``          the peer came over a plain TCP or Unix socket from this machine,
                                                        is in the realm ``default``, and may call everything (``**``)
======================================================  ==============================================================

Over WebSocket and TLS nobody is taken to be on this machine: behind a proxy in front of the node, everybody would be. A
proxy that forwards plain TCP must send the PROXY protocol, or the door be ``permitted``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.errors import Denied, Unavailable
from relay.wire.names import matches, to_name

if TYPE_CHECKING:
    from relay.config.auth import Procedures
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

LOCAL_TRANSPORTS: Final = ("tcp", "unix")
REALM: Final = "default"


class SystemProcedureGuard:
    """The door to the procedures whose first segment is ``segment``. ``local``: open to this machine. ``closed``: why
    nobody is let in now, '' when it is open."""

    def __init__(self, segment: str, local: bool, closed: str = "") -> None:
        self.closed = closed
        self.local = local
        self._segment = segment

    def __call__(self, session: Session, name: str) -> None:
        """Raises ``Denied`` when ``session`` may not call ``name``, ``Unavailable`` while the door is closed."""
        named = any(matches(each, name) for each in self._patterns(session.identity))
        if not (named or self._is_local(session.identity, session.peer)):
            raise Denied(f"call of {name}: the permission `call` must name it, for example as {self._segment}.**")
        if self.closed:
            raise Unavailable(self.closed)

    def opens_to(self, identity: Identity, peer: IPeer) -> bool:
        """Whether a session of ``identity`` could call any of the procedures."""
        return bool(self._patterns(identity)) or self._is_local(identity, peer)

    def _patterns(self, identity: Identity) -> list[str]:
        return [each for each in identity.permissions.permit.call if each.partition(".")[0] == self._segment]

    def _is_local(self, identity: Identity, peer: IPeer | None) -> bool:
        if not self.local or peer is None or not peer.local or peer.transport not in LOCAL_TRANSPORTS:
            return False
        return identity.realm == REALM and "**" in identity.permissions.permit.call


CONFIGURED: Final = ("key", "static", "wamp")
"""The authenticators of users whom the configuration names."""


def check_provider(settings: Procedures | None, session: Session, pattern: str, prefix: str = "") -> None:
    """Raises ``Denied`` when ``session`` may not provide what decides about others, as ``settings`` say: who does gets
    their tickets and passwords, and lets in whom it likes. That is for users whom the configuration names, and for who
    has a permission ``register`` with the very name. ``prefix``: of the names that ``pattern`` stands for."""
    if settings is None or session.realm.name != settings.realm or session.identity.method in CONFIGURED:
        return
    named = session.identity.permissions.permit.register
    for uri in filter(None, (settings.authenticator, settings.authorizer)):
        name = to_name(uri)
        if matches(pattern, name) and name.startswith(prefix) and name not in named:
            raise Denied(f"no permission `register` for {name}, which decides about others: it must name that")
