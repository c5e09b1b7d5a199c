"""Exchanges messages between nodes through a broker, using the cluster's routing (``relay.internode``)."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.admin.handlers.cluster import ClusterBackend
from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.bridges.brokers.bus import BusConnection
from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams, import_broker_module
from relay.config import Config
from relay.config.bridges import Bus as BusConfig
from relay.core.collaborators import HubCollaborators
from relay.interfaces.problems import Problem
from relay.internode.peers import options_for
from relay.internode.startup_sync import DISCOVERY_S
from relay.node.bridges.broker_metrics import BrokerCollector
from relay.node.bridges.webhook_handover import WebhookHandoverService
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import LeaderlessStatus, describe_peers
from relay.node.core import CoreService
from relay.node.deployment import Deployment
from relay.node.exchange import NodeConnector
from relay.node.service import NodeService, NodeServices, ServiceClasses
from relay.util.blocking import run_on_private_reactor
from relay.util.reactor_interface import IReactor

log = Logger()

ACK_WAIT_S: Final = 0.5
FEATURE: Final = "nodes-by-bus"
"""The feature name that is announced to clients in the handshake response (welcome).

It tells them that the nodes share messages and presence, but no stored data.
"""


class BusDeployment(Deployment):
    """A node on a bus, which shares messages with the others but has its own store."""

    has_separate_queues = True

    def find_incompatible_nodes(self, config: Config) -> Collection[str]:
        assert config.bus is not None
        return run_on_private_reactor(partial(_find_incompatible_nodes, config.bus))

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

        number = _random_number()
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

    def problems(self) -> Iterator[Problem]:
        """Report the nodes that are ignored because of their version."""
        return self._bus.links.incompatible_nodes.problems()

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


async def _find_incompatible_nodes(config: BusConfig, reactor: IReactor) -> list[str]:
    """Listen on the first server that works. A broker that is down does not keep the node from starting."""
    number = _random_number()
    for attempt in range(len(config.servers)):
        params = ConnectionParams(reactor, config, "bus", str(number), attempt=attempt)
        bus = BusConnection(config, params, import_broker_module(config.kind), number, queue_bytes_max=0)
        try:
            await bus.listen_for_incompatible_nodes()
        except BrokerError as error:
            # The node's own connection reports an outage.
            log.debug("cannot look for nodes of another release: {error}", error=str(error))
            if not bus.links.incompatible_nodes.names():
                continue
        return bus.links.incompatible_nodes.names()
    return []


def _random_number() -> int:
    return 1 + int.from_bytes(os.urandom(6), "big")
