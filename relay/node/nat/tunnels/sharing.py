"""Assembles the components that share tunnels with other workers and nodes."""

from __future__ import annotations

from relay.core.internode.interfaces import PeerRequests
from relay.nat.tunnels.carrier_forwarding import ForwardedCarrier, serve_forwarded_carriers
from relay.nat.tunnels.carrier_host import CarrierHost, OpenTunnel
from relay.nat.tunnels.peer_streams import PeerStreams
from relay.nat.tunnels.peer_tunnels import PeerTunnels
from relay.nat.tunnels.registry import TunnelRegistry
from relay.nat.tunnels.remote_carriers import RemoteCarriers
from relay.nat.tunnels.tickets import issuer_of
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.nat.proxy.service import ProxyService
from relay.node.service import NodeServices
from relay.util.iteration_end import iteration_end_scheduler


class TunnelSharing:
    """Connects ``registry`` to the other processes. Only a node's primary worker has carriers and endpoints.

    Attributes:
        peers: Exchanges tunnels with other nodes. It is None on a single node, and in secondary workers.
    """

    def __init__(
        self, node: NodeServices, registry: TunnelRegistry, requests: PeerRequests, open_tunnel: OpenTunnel
    ) -> None:
        core = node[CoreService]
        self.requests = requests
        self._streams = PeerStreams(requests, core.hub.wheel)
        self._host = CarrierHost(registry, requests, open_tunnel)
        serve_forwarded_carriers(registry, self._streams)

        primary_worker = requests.node if node.worker is None else node.worker.primary_process
        self.carriers = RemoteCarriers(registry, requests, primary_worker)
        core.hooks.add(self.carriers)

        self.peers: PeerTunnels | None = None
        if node.owns_data and has_other_nodes(node.config):
            self.peers = PeerTunnels(
                registry,
                self._streams,
                iteration_end_scheduler(node.reactor),
                node.reactor,
                node[ProxyService].expect_tunnels,
            )

    def forward_carrier(self, ticket: bytes) -> ForwardedCarrier | None:
        """Return a proxy for the carrier of ``ticket``, or None if the ticket names no linked process."""
        return ForwardedCarrier(self._streams, ticket) if issuer_of(ticket) in self.requests.peers() else None

    def tick(self) -> None:
        """Run the periodic checks."""
        self.carriers.sweep()
        self._host.poll()
        if self.peers is not None:
            self.peers.poll()

    def has_open_streams(self) -> bool:
        """Return whether visitors would lose data if this process stopped.

        The connection of another node's carrier does not count, because its client can reconnect elsewhere.
        """
        return any(
            not stream.is_carrier or stream.node == self.carriers.primary_worker or stream.has_unsent_data()
            for stream in self._streams.by_id.values()
        )
