"""Lets the sessions in this process control carriers in other processes. See ``remote_sessions``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import attrs

from relay import errors
from relay.core.identity import Identity
from relay.core.internode.interfaces import PeerRequests
from relay.nat.tunnels.registry import TunnelRegistry
from relay.nat.tunnels.remote_sessions import (
    CALL,
    CLOSE,
    HEALTH,
    LEASE,
    OPEN,
    PUSH,
    RELEASE,
    REQUEST_TIMEOUT_S,
    REVIEW,
    SessionDescription,
    SessionMessage,
)
from relay.nat.tunnels.tickets import issuer_of
from relay.util.node_ids import NodeId
from relay.wire.tunnels.messages import Lease, TunnelGrant, TunnelRequest

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


@attrs.define(eq=False)
class RemoteCarrier:
    """A session's carrier in the process ``home``.

    Attributes:
        user: The user that the session had when it leased the carrier.
        tunnels: The requests of the carrier's tunnels, by number. Some may have closed since the home listed them.
        checked_identity: The identity against whose permissions ``tunnels`` were last checked.
    """

    session: Session
    home: NodeId
    user: str
    tunnels: dict[int, TunnelRequest] = attrs.Factory(dict)
    checked_identity: Identity | None = None


class RemoteCarriers:
    """Forwards sessions' requests to their carriers. New carriers are created in the process ``primary_worker``.

    It is registered as a plugin so that it is notified when a session ends.
    """

    name = "remote tunnels"

    def __init__(self, registry: TunnelRegistry, requests: PeerRequests, primary_worker: NodeId) -> None:
        self.primary_worker = primary_worker
        self._registry = registry
        self._requests = requests
        self._carriers: dict[str, RemoteCarrier] = {}
        requests.register(REVIEW, NodeId, self._list_sessions)
        requests.register(PUSH, SessionMessage, self._push)
        requests.register(CALL, SessionMessage, self._call)

    def __contains__(self, session: Session) -> bool:
        return session.id in self._carriers

    async def lease(self, session: Session, ticket: str) -> Lease:
        """Resume the carrier of ``ticket`` wherever it is, or create one on this node. Raises ``RelayError``."""
        self._registry.check_may_lease(session)
        issuer = issuer_of(ticket)
        if issuer != self.primary_worker and issuer in self._requests.peers():
            try:
                return await self._lease_from(issuer, session, ticket)
            except errors.NotFound, errors.Unavailable:
                pass  # The carrier has expired, or its node is stopping. The client reopens its tunnels on a new one.

        if self.primary_worker != self._requests.node:
            return await self._lease_from(self.primary_worker, session, ticket)
        self._release(session)
        return self._registry.lease(session, ticket)

    async def open(self, session: Session, number: int, request: TunnelRequest) -> TunnelGrant:
        """Open an authorized tunnel. Raises ``RelayError``."""
        carrier = self._carriers[session.id]
        authorized_identity = session.identity
        grant: TunnelGrant
        grant, carrier.tunnels = await self._request(
            carrier, OPEN, (number, request), tuple[TunnelGrant, dict[int, TunnelRequest]]
        )
        if session.identity is not authorized_identity:
            self._recheck_permissions(carrier)
        return grant

    async def withdraw(self, session: Session, number: int) -> None:
        """Close a tunnel to new connections. Raises ``RelayError``."""
        await self._request(self._carriers[session.id], CLOSE, (number, ""), None)

    async def set_health(self, session: Session, number: int, is_healthy: bool) -> None:
        """Report whether a tunnel's service responds. Raises ``RelayError``."""
        await self._request(self._carriers[session.id], HEALTH, (number, is_healthy), None)

    def sweep(self) -> None:
        """Release the carriers of sessions that have migrated, and recheck permissions. Call this every second."""
        for carrier in list(self._carriers.values()):
            session = carrier.session
            if self._registry.has_left(session) or session.user != carrier.user:
                self._release(session)
            elif session.identity is not carrier.checked_identity:
                self._recheck_permissions(carrier)

    def session_ended(self, session: Session, text: str) -> None:
        """Disconnect the carrier of a session that has ended. This is a plugin hook."""
        self._release(session)

    async def _lease_from(self, home: NodeId, session: Session, ticket: str) -> Lease:
        previous = self._carriers.get(session.id)
        if previous is not None and (previous.home, previous.user) != (home, session.user):
            self._release(session)
        self._registry.session_ended(session, "")  # A session has one carrier, so it gives up any local one.

        carrier = self._carriers[session.id] = RemoteCarrier(session, home, session.user)
        may_create = home == self.primary_worker
        lease: Lease
        try:
            lease, carrier.tunnels = await self._request(
                carrier, LEASE, (ticket, may_create), tuple[Lease, dict[int, TunnelRequest]]
            )
        except errors.RelayError:
            self._release(session)
            raise
        self._recheck_permissions(carrier)
        return lease

    async def _request(self, carrier: RemoteCarrier, method: str, arguments: tuple[Any, ...], result_type: Any) -> Any:
        content = self._describe(carrier.session), *arguments
        return await self._requests.call(carrier.home, method, content, result_type, REQUEST_TIMEOUT_S)

    def _describe(self, session: Session) -> SessionDescription:
        identity = session.identity
        return SessionDescription(
            self._requests.node,
            session.id,
            identity.realm,
            session.user,
            session.device,
            identity.token_id,
            subject=identity.subject,
            issued_at=identity.issued_at,
            authenticated_at=identity.authenticated_at,
        )

    def _release(self, session: Session) -> None:
        """Give up a session's carrier. If the request is lost, the home's next review has the same effect."""
        carrier = self._carriers.pop(session.id, None)
        if carrier is not None:
            self._requests.call_each([carrier.home], RELEASE, self._describe(session), None)

    def _recheck_permissions(self, carrier: RemoteCarrier) -> None:
        def repeat_if_lost(responses: list[object]) -> None:
            if isinstance(responses[0], errors.Unavailable):
                carrier.checked_identity = None

        session = carrier.session
        carrier.checked_identity = session.identity
        for number, request in carrier.tunnels.items():
            reason = self._registry.missing_permission(session, request)
            if reason:
                content = self._describe(session), number, reason
                self._requests.call_each([carrier.home], CLOSE, content, None).addCallback(repeat_if_lost)

    # --- requests from a carrier's home -----------------------------------------------------------------------------

    def _list_sessions(self, home: NodeId) -> list[str]:
        return [session_id for session_id, carrier in self._carriers.items() if carrier.home == home]

    def _find_recipient(self, message: SessionMessage) -> Session:
        carrier = self._carriers.get(message.session)
        # A former home must not close the tunnels that the client has reopened elsewhere under the same numbers.
        if carrier is None or carrier.home != message.home:
            raise errors.NoReceiver("the client has left this carrier")
        return carrier.session

    def _push(self, message: SessionMessage) -> None:
        self._registry.push(self._find_recipient(message), message.name, message.body)

    async def _call(self, message: SessionMessage) -> None:
        await self._registry.call(self._find_recipient(message), message.name, message.body)
