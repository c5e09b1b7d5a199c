"""Access control for the server's built-in ``$`` procedures, which are denied by default.

A call such as ``$raft.put`` is allowed in two cases:

- The session has a matching ``call`` permission whose first segment is literally ``$raft``. Wildcards do not count.

- Local access is enabled and the client is local. A local client is connected from this host over plain TCP or a Unix
  socket, belongs to the realm ``default``, and has the ``call`` permission ``**``.

WebSocket and TLS clients never count as local, because behind a reverse proxy they would all appear to come from this
host. Clients behind a proxy that forwards plain TCP appear to come from this host too, and would count as local. With
such a proxy, either use the PROXY protocol, which passes on the client's real address, or disable local access. For
``$raft``, setting ``cluster.api`` to ``permitted`` disables it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.authorization import allows_everything, explicit_patterns, is_explicitly_allowed
from relay.errors import Denied, Unavailable
from relay.wire.names import matches, to_name

if TYPE_CHECKING:
    from relay.config.auth import Procedures
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

LOCAL_TRANSPORTS: Final = ("tcp", "unix")
REALM: Final = "default"
KEY_GROUPS_PREFIX: Final = "$keys."
CROSS_REALM_NAMESPACES: Final = ("$backup",)
"""The procedures that expose the data of every realm. Only sessions in the realm ``default`` may call them."""


class SystemProcedureGuard:
    """The access check for the procedures whose first segment is ``segment``.

    Attributes:
        allows_local: Whether local clients are allowed without an explicit permission.
        unavailable_reason: The reason why the procedures are currently unavailable, or "" if they are available.
    """

    def __init__(self, segment: str, local: bool, closed: str = "") -> None:
        self.unavailable_reason = closed
        self.allows_local = local
        self._prefix = f"{segment}."
        self._covers_all_realms = segment in CROSS_REALM_NAMESPACES

    def __call__(self, session: Session, name: str) -> None:
        """Raise ``Denied`` if ``session`` may not call ``name``, or ``Unavailable`` if ``closed`` is set."""
        is_explicit = is_explicitly_allowed(session.identity.permissions, "call", name, self._prefix)
        if not (is_explicit or self._is_local(session.identity, session.peer)):
            # For a key group, suggest a permission that opens none of the others.
            namespace = name.rpartition(".")[0] + "." if self._prefix == KEY_GROUPS_PREFIX else self._prefix
            message = f"call of {name}: the permission `call` must name it, for example as {namespace}**"
            if session.identity.source_kind == "api-session" and name.startswith(("$backup.", "$keys.", "$raft.")):
                message += '; an API key has it with role: admin and realm: "*" (api.keys)'
            raise Denied(message)
        if self._covers_all_realms and session.identity.realm != REALM:
            raise Denied(f"call of {name}: it covers all realms, so the caller must belong to the realm {REALM}")
        if self.unavailable_reason:
            raise Unavailable(self.unavailable_reason)

    def admits(self, identity: Identity, peer: IPeer) -> bool:
        """Return whether a session with ``identity`` could call any of the procedures."""
        return bool(explicit_patterns(identity.permissions, "call", self._prefix)) or self._is_local(identity, peer)

    def _is_local(self, identity: Identity, peer: IPeer | None) -> bool:
        if not self.allows_local or peer is None or not peer.local or peer.transport not in LOCAL_TRANSPORTS:
            return False
        return identity.realm == REALM and allows_everything(identity.permissions, "call")


CONFIGURED_USER_KINDS: Final = ("key", "static", "wamp")
"""The types of authenticator whose users are listed in the configuration."""


def check_provider(settings: Procedures | None, session: Session, pattern: str, prefix: str = "") -> None:
    """Raise ``Denied`` if ``session`` may not register the dynamic authenticator or authorizer procedure.

    A session that provides these procedures sees other clients' credentials and decides who is admitted. It must
    therefore belong to a user listed in the configuration, or have a ``register`` permission for the exact name.

    Args:
        prefix: Restricts ``pattern`` to the names that start with this prefix.
    """
    if settings is None or session.is_in_process or _is_configured_user(session.identity):
        return
    for uri in _auth_procedures_in(settings, session.realm.name):
        name = to_name(uri)
        is_explicit = name in explicit_patterns(session.identity.permissions, "register", name)
        if matches(pattern, name) and name.startswith(prefix) and not is_explicit:
            raise Denied(f"no permission `register` for {name}, an auth procedure: the permission must name it exactly")


def _is_configured_user(identity: Identity) -> bool:
    """Return whether a user in the configuration has just proved its own credential."""
    return identity.source_kind in CONFIGURED_USER_KINDS and not identity.is_from_cookie


def _auth_procedures_in(settings: Procedures, realm: str) -> list[str]:
    """Return the URIs of the authenticators and authorizers that may be called in ``realm``."""
    uris = [settings.authenticator, settings.authorizer] if realm == settings.realm else []
    uris += [entry.procedure for entry in settings.authenticators if entry.realm in ("", realm)]
    uris += [role.authorizer for role in settings.roles if role.realm in ("", realm)]
    return [uri for uri in uris if uri]
