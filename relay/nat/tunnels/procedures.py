"""The ``$tunnel.…`` procedures, with which clients manage their tunnels. See ``docs/guides/tunnels.md``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import app
from relay.core.authorization import authorize_async
from relay.nat.tunnels.registry import TunnelRegistry
from relay.wire.tunnels.messages import PREFIX, Lease, Number, Short, TunnelGrant, TunnelRequest

if TYPE_CHECKING:
    from relay.nat.tunnels.peer_tunnels import PeerTunnels


@app.route(PREFIX)
class TunnelProcedures:
    """Manages the tunnels on the calling session's multiplexed connection (carrier)."""

    def __init__(self, registry: TunnelRegistry, peers: PeerTunnels | None = None) -> None:
        self._peers = peers
        self._registry = registry

    @app.pull
    def carrier(self, ctx: app.Context, ticket: Short = "") -> Lease:
        """Resume the multiplexed connection (carrier) that the ticket identifies.

        If there is no such carrier, create an empty one.
        """
        return self._registry.lease(ctx.session, ticket)

    @app.pull
    async def open(self, ctx: app.Context, number: Number, wanted: TunnelRequest) -> TunnelGrant:
        """Open a tunnel under a number that the client chooses."""
        if wanted.name:
            await authorize_async(ctx.session, "expose", "tunnel", wanted.name)
        if wanted.host:
            subdomain = self._registry.subdomain(ctx.session, wanted.host)
            if subdomain and subdomain != wanted.name:
                await authorize_async(ctx.session, "expose", "tunnel", subdomain)
        if self._peers is not None:
            return await self._peers.open(ctx.session, number, wanted)
        return self._registry.open(ctx.session, number, wanted)

    @app.pull
    def close(self, ctx: app.Context, number: Number) -> None:
        """Stop accepting connections for a tunnel. Its open streams continue."""
        tunnel = self._registry.mux_session_of(ctx.session).tunnels.get(number)
        if tunnel is not None:
            self._registry.close(tunnel)

    @app.pull
    def health(self, ctx: app.Context, number: Number, healthy: bool) -> None:
        """Report whether the service behind a tunnel is responding."""
        tunnel = self._registry.mux_session_of(ctx.session).tunnels.get(number)
        if tunnel is not None and tunnel.healthy != healthy:
            tunnel.healthy = healthy
            tunnel.endpoint.ingress.changed()
