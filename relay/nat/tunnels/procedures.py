"""The ``$tunnel.…`` procedures, with which clients manage their tunnels.

See ``docs/reference/service-protocols.md``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import app
from relay.core.external_authorization import authorize_async
from relay.errors import BadBody
from relay.nat.tunnels.registry import TunnelRegistry
from relay.wire.tunnels.messages import PREFIX, Lease, Number, Short, TunnelGrant, TunnelRequest

if TYPE_CHECKING:
    from relay.nat.tunnels.carrier_host import OpenTunnel
    from relay.nat.tunnels.remote_carriers import RemoteCarriers


@app.route(PREFIX)
class TunnelProcedures:
    """Manages the tunnels on the calling session's multiplexed connection (carrier)."""

    def __init__(self, registry: TunnelRegistry, open_tunnel: OpenTunnel, remote: RemoteCarriers | None) -> None:
        self._open_tunnel = open_tunnel
        self._remote = remote
        self._registry = registry

    @app.pull
    async def carrier(self, ctx: app.Context, ticket: Short = "") -> Lease:
        """Resume the multiplexed connection (carrier) that the ticket identifies.

        If there is no such carrier, create an empty one.
        """
        if self._remote is not None:
            return await self._remote.lease(ctx.session, ticket)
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

        request = self._registry.authorize_request(ctx.session, wanted)
        if self._remote is not None and ctx.session in self._remote:
            return await self._remote.open(ctx.session, number, request)
        return await self._open_tunnel(ctx.session, number, request)

    @app.pull
    async def open_protected(self, ctx: app.Context, number: Number, wanted: TunnelRequest) -> TunnelGrant:
        """Open a tunnel that has a password."""
        if not wanted.hashed_password:
            raise BadBody(f"hashed_password is missing; call {PREFIX}.open for a tunnel without a password")
        return await self.open(ctx, number, wanted)

    @app.pull
    async def close(self, ctx: app.Context, number: Number) -> None:
        """Stop accepting connections for a tunnel. Its open streams continue."""
        if self._remote is not None and ctx.session in self._remote:
            await self._remote.withdraw(ctx.session, number)
        else:
            self._registry.withdraw(ctx.session, number)

    @app.pull
    async def health(self, ctx: app.Context, number: Number, healthy: bool) -> None:
        """Report whether the service behind a tunnel is responding."""
        if self._remote is not None and ctx.session in self._remote:
            await self._remote.set_health(ctx.session, number, healthy)
        else:
            self._registry.set_health(ctx.session, number, healthy)
