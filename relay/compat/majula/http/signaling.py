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
from relay.compat.majula.http.auth import ApiAccess, admit, guarded, json_response, reader, refusal
from relay.compat.majula.protocol.signaling import NAME, Signaling, to_datetime
from relay.config.majula import MajulaSignaling
from relay.http.message import Headers, Request, Response
from relay.http.site import Route
from relay.protocols.http.streaming import arrival_of, upgraded

HEALTH_S: Final = 1.0
"""How long the counts in the ``/api/health`` response are cached.

The endpoint needs no authentication, so the cache limits the load that its callers can cause.
"""


class SignalingApi:
    """Serves the signaling endpoints on one listener."""

    def __init__(self, dispatcher: AdminDispatcher, admission: ApiAccess, wall: Callable[[], float]) -> None:
        self._dispatcher = dispatcher
        self._admission = admission
        self._wall = wall
        self._last_seen: dict[tuple[str, str], tuple[str, float]] = {}
        """Maps (realm, ID) to the node's name and last-seen time, oldest first."""
        self._cached_counts = (0.0, 0, 0)

    def routes(self) -> list[Route]:
        """Return the signaling server's HTTP routes."""
        paths = {"/ws": self._connect, "/api/nodes": self._list, "/api/health": self._health}
        return [Route("GET", path, guarded(serve), refusal=refusal) for path, serve in paths.items()]

    async def _connect(self, request: Request, headers: Headers) -> Response:
        caller, listener_context = await self._admission.caller(request), arrival_of(request).listener_context

        def seen(realm: str, node: str, name: str) -> None:
            self._last_seen.pop((realm, node), None)
            self._last_seen[realm, node] = name, self._wall()
            while len(self._last_seen) > listener_context.listener.majula_signaling.nodes_max:
                del self._last_seen[next(iter(self._last_seen))]

        return upgraded(request, Signaling(listener_context, partial(admit, caller), seen))

    async def _list(self, request: Request, headers: Headers) -> Response:
        caller = reader(await self._admission.caller(request))
        nodes = await self._nodes(caller, arrival_of(request).listener_context.listener.majula_signaling)
        return json_response({"nodes": nodes or None, "count": len(nodes)}, headers=headers)

    async def _health(self, request: Request, headers: Headers) -> Response:
        listener, now = arrival_of(request).listener_context.listener, self._wall()
        if not 0 <= now - self._cached_counts[0] < HEALTH_S:
            self._cached_counts = now, *self._cached_counts[1:]
            nodes = await self._nodes(Caller(name="the node", realm=listener.realm), listener.majula_signaling)
            self._cached_counts = now, len(nodes), sum(each["status"] == "online" for each in nodes)
        _, total, online = self._cached_counts
        health = {"status": "healthy", "total_nodes": total, "online_nodes": online, "timestamp": int(now)}
        return json_response(health, headers=headers)

    async def _nodes(self, caller: Caller, options: MajulaSignaling) -> list[dict[str, object]]:
        online: dict[str, str] = {}
        after = ""
        while len(online) < options.nodes_max:
            query = sessions.ListSessions(device=NAME, after=after, limit=min(PAGE_MAX, options.nodes_max))
            page = await self._dispatcher.execute(sessions.LIST_SESSIONS, query, caller)
            online |= {each.user: each.client for each in page.sessions}
            after = page.next
            if not after:
                break
        now, realm = self._wall(), caller.realm or "default"
        found = {node: self._last_seen.get((realm, node), (name, now)) for node, name in online.items()}
        for (node_realm, node), (name, at) in reversed(self._last_seen.items()):
            if node_realm == realm and now - at < options.offline_s:
                found.setdefault(node, (name, at))
        return [
            {
                "id": node,
                "name": name,
                "status": "online" if node in online else "offline",
                "last_seen": to_datetime(at),
            }
            for node, (name, at) in sorted(list(found.items())[: options.nodes_max])
        ]
