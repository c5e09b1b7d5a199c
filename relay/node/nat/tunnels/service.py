"""The tunnel service, with its admin operations and metrics.

``TunnelRuntime`` (the runtime) does the actual work. It is imported only if tunnels are configured.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.schema import tunnels as schema
from relay.config import Config
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.protocols.listener_context import PendingConnection, SetupProtocol
from relay.protocols.tunnel import MuxHandshake, MuxTarget
from relay.wire.tunnels.messages import PREFIX

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.node.nat.tunnels.runtime import TunnelRuntime

DISABLED_MESSAGE: Final = "this node has no tunnels; `tunnels: {}` in its configuration switches them on"


class TunnelService(NodeService):
    """Manages the tunnel runtime. ``runtime`` is the runtime, or None until ``tunnels`` is first configured."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._enabled = False
        self.runtime: TunnelRuntime | None = None
        self.collectors = (TunnelCollector(lambda: [] if self.runtime is None else self.runtime.describe("")),)
        core = node[CoreService]
        core.hub.system_procedure_guards[PREFIX] = self._check_access
        core.dispatcher.register(schema.LIST_TUNNELS, self._list)
        core.dispatcher.register(schema.OPEN_TUNNEL, self._open)
        core.dispatcher.register(schema.CLOSE_TUNNEL, self._close)
        self.reconfigure(node.config)

    def create_handshake(self, pending: PendingConnection) -> SetupProtocol:
        """Create the handshake protocol for a multiplexed tunnel connection that a listener has accepted."""
        return MuxHandshake(pending, self._find_by_ticket)

    def reconfigure(self, config: Config) -> None:
        """Apply the new tunnel settings.

        Limits apply to future tunnels, and quotas apply to all tunnels. If the ``tunnels`` section was removed, all
        tunnels are closed.
        """
        self._enabled = config.tunnels is not None
        if config.tunnels is None:
            if self.runtime is not None:
                self.runtime.close_all("tunnels were disabled on the node")
        elif self.runtime is None:
            from relay.node.nat.tunnels.runtime import TunnelRuntime

            self.runtime = TunnelRuntime(self._node, config.tunnels)
        else:
            self.runtime.reconfigure(config.tunnels)

    def tick(self, now_s: float) -> None:
        """Send heartbeats, and drop tunnel connections that have been disconnected for too long."""
        if self.runtime is not None:
            self.runtime.tick()

    def drain(self) -> Deferred[None] | None:
        """Give open streams up to ``drain_s`` seconds to finish.

        The clients' sessions have already been disconnected. The streams still work, because they use separate tunnel
        connections.
        """
        return None if self.runtime is None else Deferred.fromCoroutine(self.runtime.drain())

    def stopService(self) -> None:
        """Close the remaining tunnels."""
        super().stopService()
        if self.runtime is not None:
            self.runtime.close_all("the node has stopped")

    def _check_access(self, session: Session, name: str) -> None:
        """Allow any session to call the tunnel procedures, provided that tunnels are enabled.

        Permissions are checked later, for each tunnel name.
        """
        if not self._enabled:
            raise errors.Unsupported(DISABLED_MESSAGE)

    def _find_by_ticket(self, ticket: bytes) -> MuxTarget | None:
        return None if self.runtime is None else self.runtime.find_carrier(ticket)

    def _list(self, request: schema.ListTunnels, caller: Caller) -> schema.TunnelsShown:
        return schema.TunnelsShown(tunnels=() if self.runtime is None else tuple(self.runtime.describe(caller.realm)))

    async def _open(self, request: schema.OpenTunnel, caller: Caller) -> schema.TunnelOpened:
        if self.runtime is None:
            raise errors.NotFound(DISABLED_MESSAGE)
        return schema.TunnelOpened(url=await self.runtime.request_tunnel(request, caller.realm))

    def _close(self, request: schema.CloseTunnel, caller: Caller) -> schema.TunnelClosed:
        endpoint = None if self.runtime is None else self.runtime.registry.endpoints.get(request.tunnel)
        if self.runtime is None or endpoint is None or caller.realm not in ("", endpoint.owner[0]):
            raise errors.NotFound(f"there is no tunnel {request.tunnel!r}")
        tunnels = list(endpoint.tunnels)
        for tunnel in tunnels:
            self.runtime.registry.close(tunnel, "an operator has closed it")
        return schema.TunnelClosed(clients=len(tunnels))


class TunnelCollector(Collector):
    """Collects the metrics of open tunnels, by name."""

    def __init__(self, describe: Callable[[], list[schema.TunnelShown]]) -> None:
        self._describe = describe

    def collect(self) -> Iterator[Metric]:
        by_name: dict[str, list[schema.TunnelShown]] = {}
        for row in self._describe():
            by_name.setdefault(row.tunnel, []).append(row)
        if not by_name:
            return

        clients = GaugeMetricFamily("relay_tunnel_clients", "Clients serving a tunnel.", labels=["tunnel", "state"])
        streams = GaugeMetricFamily("relay_tunnel_streams", "Open connections.", labels=["tunnel"])
        opened = CounterMetricFamily("relay_tunnel_opened", "Connections and flows.", labels=["tunnel"])
        refused = CounterMetricFamily("relay_tunnel_refused", "Rejected connections and datagrams.", labels=["tunnel"])
        size = CounterMetricFamily("relay_tunnel_bytes", "Bytes through the tunnel.", labels=["tunnel", "direction"])

        for name, rows in by_name.items():
            for state in ("up", "down", "away"):
                clients.add_metric([name, state], sum(row.state == state for row in rows))
            streams.add_metric([name], sum(row.streams for row in rows))
            opened.add_metric([name], sum(row.opened for row in rows))
            refused.add_metric([name], sum(row.refused for row in rows))
            size.add_metric([name, "in"], sum(row.bytes_in for row in rows))
            size.add_metric([name, "out"], sum(row.bytes_out for row in rows))
        yield from (clients, streams, opened, refused, size)
