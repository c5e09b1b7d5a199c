"""Replaces a procedure's providers on other nodes.

That happens for WAMP's ``force_reregister``, for a user whose earlier sessions are ``disconnected_providers``, and for
a client whose earlier sessions are ``abandoned_providers``. A node answers only when the one that asked has seen the
withdrawal, which would otherwise find the procedure still taken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay import errors
from relay.core.internode.announcing import until_announced
from relay.core.realm import procedure_key
from relay.core.rpc.disconnected_providers import Successor, as_successor, yields_to
from relay.wire import kinds
from relay.wire.handshake import RegisterOptions, read

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.realm import Procedure
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

CHECK_TAKEOVER: Final = "procedures.check_takeover"
REVOKE_PROVIDERS: Final = "procedures.revoke_providers"
WOULD_YIELD: Final = "procedures.would_yield"
DISPLACE_DISCONNECTED: Final = "procedures.displace_disconnected"

TakeoverRequest = tuple[str, str, bool]
"""The realm's name, the procedure's key, and whether the session that wants to take it over runs inside a node."""
YieldRequest = tuple[str, str, Successor | None]
"""The realm's name, the procedure's key, and the session that wants to register it."""


def check_takeover(procedure: Procedure | None, is_by_in_process: bool) -> None:
    """Raise ``Conflict`` if a client's ``force_reregister`` would replace code that runs inside this process."""
    if procedure is None or is_by_in_process:
        return
    # Such code registers only when it starts, so it would have lost the procedure until the node restarts.
    if any(provider.session.is_in_process for provider in procedure.providers):
        raise errors.Conflict(
            f"{procedure.name} is provided by a component or plugin, which force_reregister cannot replace; "
            "register another name, or remove that provider from the node"
        )


class RemoteTakeover:
    """Asks the other processes to revoke a procedure's providers, and does so when they ask."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of the other processes."""
        requests.register(CHECK_TAKEOVER, TakeoverRequest, self._check_for_peer)
        requests.register(REVOKE_PROVIDERS, TakeoverRequest, self._revoke_for_peer)
        requests.register(WOULD_YIELD, YieldRequest, self._would_yield)
        requests.register(DISPLACE_DISCONNECTED, YieldRequest, self._displace_for_peer)
        self._procedures.abandoned.serve(requests)

    def is_needed(self, session: Session, message: Message) -> bool:
        """Return whether a register request may replace providers in another process."""
        peers = self._hub.remote_nodes
        requests = self._hub.peer_requests
        if peers is None or requests is None or not requests.peers():
            return False
        if not peers.provider_policy(session.realm.name, _key_of(message)):
            return False
        if message.get(kinds.TAKE_OVER) or self._may_displace(session, message):
            return True
        return bool(session.instance) and self._has_conflict(session, message)

    async def revoke_providers(self, session: Session, message: Message) -> None:
        """Revoke the providers in the other processes. The caller has authorized the register request.

        A process that does not answer, or does not know the request, keeps its providers. That is not an error here:
        the registration is checked against the providers that remain, like any other.

        Raises:
            Conflict: If another process refuses a takeover.
        """
        requests = self._hub.peer_requests
        assert requests is not None
        if message.get(kinds.TAKE_OVER):
            await _take_over(requests, (session.realm.name, _key_of(message), session.is_in_process))
        if self._has_conflict(session, message):
            await self._procedures.abandoned.displace_elsewhere(session, _key_of(message))
        if self._may_displace(session, message):
            await self._displace_disconnected(requests, session, _key_of(message))

    def _has_conflict(self, session: Session, message: Message) -> bool:
        policy = read(message, RegisterOptions).policy
        return self._procedures.has_remote_conflict(session.realm, _key_of(message), policy)

    def _may_displace(self, session: Session, message: Message) -> bool:
        """Return whether only the other processes can tell if a conflicting registration succeeds."""
        procedure = session.realm.procedures.get(_key_of(message))
        return self._has_conflict(session, message) and yields_to(procedure, as_successor(session))

    async def _displace_disconnected(self, requests: PeerRequests, session: Session, key: str) -> None:
        assert self._hub.remote_nodes is not None
        nodes = requests.peers(self._hub.remote_nodes.provider_nodes(session.realm.name, key))
        request = (session.realm.name, key, as_successor(session))

        # If one process keeps a provider, the registration will be refused, and so must not remove the others'.
        answers = await requests.call_each(nodes, WOULD_YIELD, request, bool)
        if all(answer is True for answer in answers):
            await requests.call_each(nodes, DISPLACE_DISCONNECTED, request, None)

    # --- requests from other processes ------------------------------------------------------------------------------

    def _check_for_peer(self, request: TakeoverRequest) -> None:
        realm_name, key, is_by_in_process = request
        realm = self._hub.realms.get(realm_name)
        if realm is not None:
            check_takeover(realm.procedures.get(key), is_by_in_process)

    def _revoke_for_peer(self, request: TakeoverRequest) -> Deferred[None] | None:
        self._check_for_peer(request)  # A component may have registered since the first check.
        realm_name, key, _ = request
        realm = self._hub.realms.get(realm_name)
        if realm is None or key not in realm.procedures:
            return None
        self._procedures.revoke_providers(realm, key)
        return until_announced(self._hub)

    def _would_yield(self, request: YieldRequest) -> bool:
        realm_name, key, successor = request
        realm = self._hub.realms.get(realm_name)
        return realm is None or yields_to(realm.procedures.get(key), successor)

    def _displace_for_peer(self, request: YieldRequest) -> Deferred[None]:
        realm_name, key, successor = request
        realm = self._hub.realms.get(realm_name)
        if realm is not None:
            # This decides again, because a provider may have resumed since ``_would_yield``.
            self._procedures.displace_disconnected(realm, key, successor)
        return until_announced(self._hub)


async def _take_over(requests: PeerRequests, request: TakeoverRequest) -> None:
    # Ask everybody first, because a takeover that one process refuses must not remove the providers of the others.
    nodes = requests.peers()
    answers = await requests.call_each(nodes, CHECK_TAKEOVER, request, None)
    for answer in answers:
        if isinstance(answer, errors.Conflict):
            raise answer
    consenting = [node for node, answer in zip(nodes, answers, strict=True) if answer is None]
    await requests.call_each(consenting, REVOKE_PROVIDERS, request, None)


def _key_of(message: Message) -> str:
    return procedure_key(message.name, message.get(kinds.NAME_PREFIX, ""))
