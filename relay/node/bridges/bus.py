"""Exchanges messages between nodes through a broker, using the cluster's routing (``relay.cluster.routing``)."""

from __future__ import annotations

import os
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from relay.admin.handlers.cluster import ClusterBackend
from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.bridges.brokers.bus import BusConnection
from relay.bridges.brokers.interfaces import ConnectionParams, import_broker_module
from relay.cluster.routing.peers import options_for
from relay.cluster.routing.startup_sync import DISCOVERY_S
from relay.core.collaborators import HubCollaborators
from relay.node.bridges.broker_metrics import BrokerCollector
from relay.node.bridges.webhook_handover import WebhookHandoverService
from relay.node.cluster.exchange import NodeConnector
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import LeaderlessStatus, describe_peers
from relay.node.core import CoreService
from relay.node.deployment import Deployment
from relay.node.service import NodeService, NodeServices, ServiceClasses

ACK_WAIT_S: Final = 0.5
FEATURE: Final = "nodes-by-bus"
"""The feature name that is announced to clients in the handshake response (welcome).

It tells them that the nodes share messages and presence, but no stored data.
"""


class BusDeployment(Deployment):
    """A node on a bus, which shares messages with the others but has its own store."""

    has_separate_queues = True

    def link_services(self) -> ServiceClasses:
        return BusService, WebhookHandoverService

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[BusService]


class BusService(LeaderlessStatus, NodeService):
    """Links this node to other nodes through a message broker. Runs when the ``bus`` section is configured."""

    relation_phrase = "are on a bus"

    def __init__(self, node: NodeServices) -> None:
        config = node.config.bus
        core = node[CoreService]
        assert config is not None
        self._group = config.group
        self._reactor = node.reactor
        self._startup_wait_s = config.messages.meeting_s
        self._discovery_ends_s: float | None = None
        options = options_for(config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        # Buffer events for a silent node for as long as its link stays open.
        options = attrs.evolve(options, silent_s=config.silent_s)

        number = 1 + int.from_bytes(os.urandom(6), "big")
        params = ConnectionParams(node.reactor, config, "bus", core.node_id)
        self._bus = BusConnection(config, params, import_broker_module(config.kind), number, options.send_buffer_bytes)
        self._connector = NodeConnector(
            node, number, number, self._bus.links, options, features=(FEATURE,), is_cut_off=lambda: not self._bus.up
        )
        self._connector.track_history_gaps()
        self._exchange = self._connector.exchange
        self._bus.links.set_receiver(self._exchange.peers)
        self.collectors = (
            MessageCollector(self._exchange, self._connector.migrations),
            BrokerCollector("bus", [self._bus]),
        )

    def collaborators(self, collaborators: HubCollaborators) -> HubCollaborators:
        return self._connector.extend(collaborators)

    def describe_cluster(self) -> ClusterShown:
        """Describe the nodes on the bus for the admin API."""
        this_node = NodeSeen(node=str(self._bus.links.node), up=self._bus.up, here=True)
        peers = describe_peers(self._exchange, omit_expired=True)
        return ClusterShown(by="bus", name=self._group, nodes=(this_node, *peers))

    # --- IService -----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Connect to the broker and discover the other nodes."""
        super().startService()
        self._exchange.start()
        self._bus.startService()
        self._exchange.remote_nodes.startup.begin_with_discovery(
            self._bus.links.discovered_nodes, self._is_discovering, self._startup_wait_s
        )

    def _is_discovering(self) -> bool:
        """Return True until the other nodes have had time to respond to this node's first heartbeat."""
        now_s = self._reactor.seconds()
        if self._discovery_ends_s is None and self._bus.up:
            self._discovery_ends_s = now_s + DISCOVERY_S
        return self._discovery_ends_s is None or now_s < self._discovery_ends_s

    def stopService(self) -> Deferred[None]:
        """Notify the other nodes and disconnect."""
        super().stopService()
        self._exchange.stop()
        return self._bus.stopService()
