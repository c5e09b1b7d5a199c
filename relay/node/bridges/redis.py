"""Uses Redis to exchange messages between nodes, and to look up users that the application stores in Redis.

Messages use the cluster's routing (``relay.cluster.routing``) with Redis as the transport. For data stored in Redis,
see ``redis_stores``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.bridges.redis.history import decode_broadcast
from relay.bridges.redis.history_subscriber import ChannelKey, RedisHistorySubscriber
from relay.bridges.redis.shard_subscriber import ShardSubscriber
from relay.bridges.redis.transport import RedisTransport, cluster_prefix
from relay.bridges.redis.users import RedisUserDirectory
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.peers import options_for
from relay.core.channels.event_filters import receivers
from relay.core.collaborators import HubCollaborators
from relay.interfaces.problems import Problem
from relay.node.bridges.redis_stores import RedisStorageService
from relay.node.cluster.exchange import NodeConnector
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import LeaderlessStatus, describe_peers
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.wire.names import is_pattern

ACK_WAIT_S: Final = 0.2
FEATURE: Final = "nodes-by-redis"
"""The feature name that is announced to clients in the handshake response (welcome).

It tells them that messages reach other nodes at most once, and do not reach them at all while Redis is down.
"""


class RedisService(LeaderlessStatus, NodeService):
    """Links this node to the others that share its Redis. Runs when the ``redis`` section is configured.

    Attributes:
        users: The Redis user directory, or None if ``redis.users`` is not set.
    """

    relation_phrase = "share a Redis"

    def __init__(self, node: NodeServices) -> None:
        config = node.config.redis
        assert config is not None
        self._core = node[CoreService]
        self._stores = node[RedisStorageService]
        self._config = config
        self._links: RedisTransport | None = None
        self._shards: ShardSubscriber | None = None
        self._exchange: MessageExchange | None = None
        self._connector: NodeConnector | None = None
        if node.config.cluster is None and node.config.mesh is None:
            self._links = self._create_transport(node)
            self._connector = self._create_connector(self._links, node)
            self._exchange = self._connector.exchange
            self.collectors = (MessageCollector(self._exchange, self._connector.migrations),)
        self.users: RedisUserDirectory | None = None
        if config.users is not None:
            memberships = self._core.sessions.memberships
            self.users = RedisUserDirectory(
                config.users, self._stores.client, memberships, self._is_online, node.reactor
            )

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return found if self._connector is None else self._connector.extend(found)

    def _create_transport(self, node: NodeServices) -> RedisTransport:
        """Create the transport to the other nodes.

        The node must also receive the publications that are stored in Redis histories. With a single Redis server, they
        arrive through this transport. With Redis Cluster, the node subscribes to them separately on each shard.
        """
        config = self._config
        stores = self._stores
        client = stores.client
        history = stores.history
        assert history is not None
        subscriber = RedisHistorySubscriber(
            history,
            self._core.router.histories.deliver_locally,
            self._followed_channels,
            node.reactor,
            lambda: int(time.time() * 1000),
            history.partition,
            config.silent_s,
        )

        def received(content: bytes) -> None:
            for realm, channel, epoch, publication in decode_broadcast(content):
                subscriber.publication_received(realm, channel, epoch, publication)

        def subscription_changed(is_subscribed: bool) -> None:
            if client.cluster is None:
                subscriber.set_subscribed(is_subscribed)

        self._shards = ShardSubscriber(
            client, history.partition_channels, received, subscriber.set_subscribed, node.reactor
        )
        connect = partial(client.connect, cluster_prefix(stores.names))
        options = options_for(config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        # The number is unique to this run of the process, so a copied data directory causes no conflict.
        number = int.from_bytes(os.urandom(6), "big")
        return RedisTransport(
            number,
            connect,
            stores.names,
            node.reactor,
            os.urandom,
            queue_bytes_max=options.send_buffer_bytes,
            silent_s=config.silent_s,
            nodes_max=config.nodes_max,
            others={history.broadcast_channel.encode(): received},
            on_subscribed=subscription_changed,
        )

    def _followed_channels(self, published: Iterable[ChannelKey]) -> Iterator[ChannelKey]:
        """Yield the realm and name of each channel that has a Redis history and local subscribers."""
        hub = self._core.hub
        for realm_name, realm in hub.realms.items():
            for channel in realm.channels:
                if not is_pattern(channel) and not channel.startswith("$"):
                    history = hub.rule(channel).history
                    if history is not None and history.kind == "redis":
                        yield realm_name, channel
        for realm_name, channel in published:
            if realm_name in hub.realms and receivers(hub.realms[realm_name], channel):
                yield realm_name, channel

    def _create_connector(self, links: RedisTransport, node: NodeServices) -> NodeConnector:
        """Create the message exchange on top of ``links``."""
        options = options_for(self._config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        connector = NodeConnector(node, links.node, links.node, links, options, features=(FEATURE,))
        links.use(connector.exchange.peers)
        return connector

    def describe_cluster(self) -> ClusterShown:
        """Return a description, for the admin API, of the nodes that share this Redis server."""
        if self._exchange is None or self._links is None:
            return ClusterShown(by="alone")
        this_node = NodeSeen(node=str(self._links.node), up=self._stores.client.up, here=True)
        return ClusterShown(by="redis", name=self._config.prefix, nodes=(this_node, *describe_peers(self._exchange)))

    def problems(self) -> Iterator[Problem]:
        """Report a problem if Redis answers commands but the node cannot subscribe, for example because of an ACL."""
        if self._shards is None or not self._stores.client.up:
            return
        error = self._shards.error
        if error:
            yield Problem("redis", f"cannot receive publications from Redis: {error}; check the server and its ACL")

    def _is_online(self, user: str) -> bool:
        assert self._config.users is not None
        realm = self._core.hub.realms.get(self._config.users.realm)
        return realm is not None and user in realm.users

    # --- IService -----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Discover the other nodes and start watching for changes to users."""
        super().startService()
        if self._exchange is not None and self._links is not None:
            self._exchange.start()
            self._links.start()
        if self._shards is not None:
            self._shards.start()
        if self.users is not None:
            self.users.start()

    def stopService(self) -> None:
        """Notify the other nodes and stop watching users."""
        super().stopService()
        if self._exchange is not None and self._links is not None:
            self._exchange.stop()
            self._links.stop()
        if self._shards is not None:
            self._shards.stop()
        if self.users is not None:
            self.users.stop()
