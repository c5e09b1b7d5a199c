"""Keeps a client from losing a procedure to a session that it has itself abandoned.

A client can notice a dead link, or a paused node, long before the node does. It then registers in a new session, while
its old one still seems connected. Both have the same ``Hello.instance``, and a client uses only its newest session. So
wherever a registration is about to be refused or removed because of a conflict, the older session gives way first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from twisted.internet.defer import Deferred, succeed

from relay import errors
from relay.core.internode.announcing import until_announced
from relay.core.sessions.rights import notify_revoked
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.realm import Realm
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session

DISPLACE_ABANDONED: Final = "procedures.displace_abandoned"


class ClientSession(NamedTuple):
    """One of a client's sessions. ``age_s`` is a duration, because the processes' clocks differ."""

    user: str
    instance: str
    age_s: float

    @classmethod
    def of(cls, session: Session) -> ClientSession:
        """Describe ``session`` as of now."""
        return cls(session.user, session.instance, session.hub.unix_time() - session.started_at)

    def replaces(self, other: ClientSession) -> bool:
        """Return whether ``other`` is an earlier session of the same client."""
        is_same_client = bool(self.instance) and (self.user, self.instance) == (other.user, other.instance)
        return is_same_client and self.age_s < other.age_s


class AbandonedProviders:
    """Ends the registrations of a client's earlier sessions, in this process and in the others."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        requests.register(DISPLACE_ABANDONED, tuple[str, str, ClientSession], self._displace_for_peer)

    def displace_here(self, realm: Realm, key: str, successor: ClientSession) -> bool:
        """End the registrations that ``successor`` replaces in this process, and return whether there were any."""
        procedure = realm.procedures.get(key)
        if procedure is None:
            return False
        sessions = [provider.session for provider in procedure.providers]
        abandoned = [session for session in sessions if successor.replaces(ClientSession.of(session))]
        error = errors.Conflict(f"this client has registered {procedure.name} in a later session")
        for session in abandoned:
            self._procedures.remove_provider(session, key)
            notify_revoked(session, kinds.UNREGISTER, procedure.name, error, procedure.prefix)
        return bool(abandoned)

    def displace_elsewhere(self, session: Session, key: str) -> Deferred[Any]:
        """End the registrations that ``session`` replaces in the other processes, and wait until this one sees that.

        A process that does not answer, or does not know the request, keeps its providers.
        """
        requests = self._hub.peer_requests
        peers = self._hub.remote_nodes
        if requests is None or peers is None or not session.instance:
            return succeed(None)
        realm_name = session.realm.name
        nodes = requests.peers(peers.provider_nodes(realm_name, key))
        return requests.call_each(nodes, DISPLACE_ABANDONED, (realm_name, key, ClientSession.of(session)), None)

    def _displace_for_peer(self, request: tuple[str, str, ClientSession]) -> Deferred[None] | None:
        realm_name, key, successor = request
        realm = self._hub.realms.get(realm_name)
        if realm is None or not self.displace_here(realm, key, successor):
            return None
        return until_announced(self._hub)
