"""Replaces a procedure's providers on other nodes, for WAMP's ``force_reregister``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.core.realm import procedure_key
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

REVOKE_PROVIDERS: Final = "procedures.revoke_providers"


class RemoteTakeover:
    """Asks the other processes to revoke a procedure's providers, and does so when they ask."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        requests.register(REVOKE_PROVIDERS, tuple[str, str], self._revoke_for_peer)

    def is_needed(self, session: Session, message: Message) -> bool:
        """Return whether a register request is meant to replace providers in another process."""
        peers = self._hub.remote_nodes
        requests = self._hub.peer_requests
        if not message.get(kinds.TAKE_OVER) or peers is None or requests is None or not requests.peers():
            return False
        return bool(peers.provider_policy(session.realm.name, _key_of(message)))

    async def revoke_providers(self, session: Session, message: Message) -> None:
        """Revoke the providers in the other processes. The caller has authorized the register request.

        A process that does not answer, or runs 0.4, keeps its providers. That is not an error here: the registration
        is checked against the providers that remain, like any other.
        """
        requests = self._hub.peer_requests
        assert requests is not None
        await requests.call_each(requests.peers(), REVOKE_PROVIDERS, (session.realm.name, _key_of(message)), None)

    def _revoke_for_peer(self, request: tuple[str, str]) -> Deferred[None] | None:
        realm_name, key = request
        realm = self._hub.realms.get(realm_name)
        if realm is None or key not in realm.procedures:
            return None
        self._procedures.revoke_providers(realm, key)

        # The peer must see the withdrawal before the answer, or it would find the procedure still taken.
        announced: Deferred[None] = Deferred()
        assert self._hub.remote_nodes is not None
        self._hub.remote_nodes.when_announced(lambda: announced.callback(None))
        return announced


def _key_of(message: Message) -> str:
    return procedure_key(message.name, message.get(kinds.BEYOND, ""))
