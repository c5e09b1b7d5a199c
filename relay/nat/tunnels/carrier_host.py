"""Serves the requests of sessions in other processes for the carriers in this one. See ``remote_sessions``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable

from twisted.internet.defer import Deferred

from relay import errors
from relay.core.internode.interfaces import PeerRequests
from relay.nat.tunnels.registry import TunnelRegistry
from relay.nat.tunnels.remote_sessions import (
    CLOSE,
    HEALTH,
    LEASE,
    OPEN,
    RELEASE,
    REVIEW,
    CarrierSession,
    RemoteSession,
    SessionDescription,
)
from relay.util.node_ids import NodeId
from relay.wire.tunnels.messages import PREFIX, Lease, TunnelGrant, TunnelRequest

OpenTunnel = Callable[[CarrierSession, int, TunnelRequest], Awaitable[TunnelGrant]]
"""Opens a tunnel whose request has been authorized."""


class CarrierHost:
    """Keeps a ``RemoteSession`` for each session elsewhere that has a carrier here."""

    def __init__(self, registry: TunnelRegistry, requests: PeerRequests, open_tunnel: OpenTunnel) -> None:
        self._registry = registry
        self._requests = requests
        self._open_tunnel = open_tunnel
        self._sessions: dict[tuple[NodeId, str], RemoteSession] = {}
        requests.register(LEASE, tuple[SessionDescription, str, bool], self._lease)
        requests.register(OPEN, tuple[SessionDescription, int, TunnelRequest], self._open)
        requests.register(CLOSE, tuple[SessionDescription, int, str], self._close)
        requests.register(HEALTH, tuple[SessionDescription, int, bool], self._set_health)
        requests.register(RELEASE, SessionDescription, lambda description: self._end(self._find(description)))

    def poll(self) -> None:
        """Detect the sessions that have ended without notice, as in a crash. Call this every second."""
        sessions_by_process = defaultdict(list)
        for session in self._sessions.values():
            sessions_by_process[session.process].append(session)
        for process, sessions in sessions_by_process.items():
            Deferred.fromCoroutine(self._review(process, sessions))

    async def _review(self, process: NodeId, sessions: list[RemoteSession]) -> None:
        try:
            active_ids = await self._requests.call(process, REVIEW, self._requests.node, set[str])
        except errors.RelayError:
            if process in self._requests.peers():
                return  # The process is slow, or has only just started.
            active_ids = set()
        for session in sessions:
            if session.id not in active_ids:
                self._end(session)

    def _end(self, session: RemoteSession) -> None:
        if not session.ended:
            session.ended = True
            del self._sessions[session.process, session.id]
            self._registry.session_ended(session, "")

    def _find(self, description: SessionDescription) -> RemoteSession:
        session = self._sessions.get((description.process, description.id))
        if session is None:
            raise errors.NotFound(f"this session has no carrier: call {PREFIX}.carrier first", temporary=True)
        session.update_identity(description)
        return session

    def _lease(self, content: tuple[SessionDescription, str, bool]) -> tuple[Lease, dict[int, TunnelRequest]]:
        description, ticket, may_create = content
        if not may_create and ticket not in self._registry.mux_sessions:
            raise errors.NotFound("no carrier has this ticket")

        key = description.process, description.id
        session = self._sessions.get(key) or RemoteSession(description, self._requests)
        lease = self._registry.lease(session, ticket)
        self._sessions[key] = session
        tunnels = self._registry.mux_session_of(session).tunnels
        return lease, {number: tunnel.request for number, tunnel in tunnels.items()}

    async def _open(
        self, content: tuple[SessionDescription, int, TunnelRequest]
    ) -> tuple[TunnelGrant, dict[int, TunnelRequest]]:
        description, number, request = content
        session = self._find(description)
        tunnels = self._registry.mux_session_of(session).tunnels
        grant = await self._open_tunnel(session, number, request)
        return grant, {tunnel.number: tunnel.request for tunnel in tunnels.values()}

    def _close(self, content: tuple[SessionDescription, int, str]) -> None:
        description, number, reason = content
        self._registry.withdraw(self._find(description), number, reason)

    def _set_health(self, content: tuple[SessionDescription, int, bool]) -> None:
        description, number, is_healthy = content
        self._registry.set_health(self._find(description), number, is_healthy)
