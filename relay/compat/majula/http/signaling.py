"""The HTTP endpoints of Majula's signaling server.

Majula is a third-party messaging system, whose nodes use a signaling server to reach each other through NATs. The
server lists the Majula nodes that have registered with it. To find the Majula nodes that are online, it queries the
sessions of all relay nodes. Majula nodes that have gone offline are remembered separately by each listener.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import sessions
from relay.admin.schema.base import PAGE_MAX
from relay.compat.majula.http.auth import (
    ApiAccess,
    credentials_for_session,
    error_response,
    json_response,
    with_origin_check,
    with_read_access,
)
from relay.compat.majula.protocol.signaling import NAME, Signaling, to_datetime
from relay.config.majula import MajulaSignaling
from relay.http.message import Headers, Response
from relay.http.request import Request
from relay.http.site import Route
from relay.protocols.http.streaming import pending_connection_of, upgrade_to_websocket
from relay.util.bounded_table import BoundedTable

HEALTH_CACHE_S: Final = 1.0
"""How long the counts in the ``/api/health`` response are cached.

The endpoint needs no authentication, so the cache limits the load that its callers can cause.
"""


class SignalingApi:
    """Serves the signaling endpoints on one listener."""

    def __init__(self, dispatcher: AdminDispatcher, admission: ApiAccess, wall: Callable[[], float]) -> None:
        self._dispatcher = dispatcher
        self._access = admission
        self._wall = wall
        self._last_seen: BoundedTable[tuple[str, str], tuple[str, float]] = BoundedTable(0)
        """Maps (realm, ID) to the node's name and last-seen time, oldest first. Each write sets the limit."""
        self._counted_at = 0.0
        self._total_count = 0
        self._online_count = 0

    def routes(self) -> list[Route]:
        """Return the signaling server's HTTP routes."""
        paths = {"/ws": self._connect, "/api/nodes": self._list, "/api/health": self._health}
        return [Route("GET", path, with_origin_check(serve), refusal=error_response) for path, serve in paths.items()]

    async def _connect(self, request: Request, headers: Headers) -> Response:
        caller = await self._access.authenticate(request)
        listener_context = pending_connection_of(request).listener_context

        def record_activity(realm: str, node: str, name: str) -> None:
            self._last_seen.size_max = listener_context.listener.majula_signaling.nodes_max
            self._last_seen.put_newest((realm, node), (name, self._wall()))

        return upgrade_to_websocket(
            request, Signaling(listener_context, partial(credentials_for_session, caller), record_activity)
        )

    async def _list(self, request: Request, headers: Headers) -> Response:
        caller = with_read_access(await self._access.authenticate(request))
        nodes = await self._describe_nodes(
            caller, pending_connection_of(request).listener_context.listener.majula_signaling
        )
        return json_response({"nodes": nodes or None, "count": len(nodes)}, headers=headers)

    async def _health(self, request: Request, headers: Headers) -> Response:
        listener = pending_connection_of(request).listener_context.listener
        now = self._wall()
        if not 0 <= now - self._counted_at < HEALTH_CACHE_S:
            self._counted_at = now  # set first, so that concurrent requests use the old counts
            nodes = await self._describe_nodes(Caller(name="the node", realm=listener.realm), listener.majula_signaling)
            self._total_count = len(nodes)
            self._online_count = sum(node["status"] == "online" for node in nodes)

        health = {
            "status": "healthy",
            "total_nodes": self._total_count,
            "online_nodes": self._online_count,
            "timestamp": int(now),
        }
        return json_response(health, headers=headers)

    async def _describe_nodes(self, caller: Caller, options: MajulaSignaling) -> list[dict[str, object]]:
        online: dict[str, str] = {}
        after = ""
        while len(online) < options.nodes_max:
            query = sessions.ListSessions(device=NAME, after=after, limit=min(PAGE_MAX, options.nodes_max))
            page = await self._dispatcher.execute(sessions.LIST_SESSIONS, query, caller)
            online |= {session.user: session.client for session in page.sessions}
            after = page.next
            if not after:
                break

        now = self._wall()
        realm = caller.realm or "default"
        listed = {node: self._last_seen.get((realm, node), (name, now)) for node, name in online.items()}
        for (node_realm, node), (name, seen_at) in reversed(self._last_seen.items()):
            if node_realm == realm and now - seen_at < options.offline_s:
                listed.setdefault(node, (name, seen_at))

        return [
            {
                "id": node,
                "name": name,
                "status": "online" if node in online else "offline",
                "last_seen": to_datetime(seen_at),
            }
            for node, (name, seen_at) in sorted(list(listed.items())[: options.nodes_max])
        ]
