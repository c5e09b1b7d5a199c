"""Uses Redis to exchange messages between nodes, and to look up users that the application stores in Redis.

Messages use the cluster's routing (``relay.cluster.routing``) with Redis as the transport. For data stored in Redis,
see ``storage``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred

from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.peers import options_for
from relay.core.channels.event_filters import subscribers_of
from relay.core.collaborators import HubCollaborators
from relay.core.internode.lookups import process_id_of
from relay.interfaces import INodeTransport
from relay.interfaces.problems import Problem
from relay.node.cluster.exchange import NodeConnector
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import LeaderlessStatus, describe_peers
from relay.node.core import CoreService
from relay.node.redis.storage import RedisStorageService, now_ms
from relay.node.redis.worker_transport import RedisWorkerTransport
from relay.node.service import NodeService, NodeServices
from relay.redis.history_feed import HistoryFeed
from relay.redis.history_subscriber import ChannelKey, RedisHistorySubscriber
from relay.redis.state.name_table import RedisNameTable
from relay.redis.transport import RedisTransport, cluster_prefix
from relay.redis.users import RedisUserDirectory
from relay.wire.internode import node_of, process_of
from relay.wire.names import is_pattern

ACK_WAIT_S: Final = 0.2
CATCH_UP_S: Final = 1.0
SHARED_STORE_NODES_MAX: Final = 1024
NUMBER_BYTES: Final = 6
FEATURE: Final = "nodes-by-redis"
"""The feature name that is announced to clients in the handshake response (welcome).

It tells them that messages reach other nodes at most once, and do not reach them at all while Redis is down.
"""


class RedisService(LeaderlessStatus, NodeService):
    """Links this node to the others that share its Redis. Runs when the ``redis`` section is configured.

    Attributes:
        users: The Redis user directory, or None if ``redis.users`` is not set.
        connector: The link between the core and the other nodes, or None if a cluster or mesh provides that.
        worker_transport: The transport that the links between workers must join, or None without workers.
        feed: Receives the publications of the histories in Redis, or is None in a cluster or mesh.
        name_table: Lists the processes of each user and channel, or is None without ``store.kind: redis``.
        on_store_changed: Functions to call with the hash tag of stored state that any process has changed.
    """

    relation_phrase = "share a Redis"

    def __init__(self, node: NodeServices) -> None:
        config = node.config.redis
        assert config is not None
        self._core = node[CoreService]
        self._stores = node[RedisStorageService]
        self._config = config
        self._reactor = node.reactor
        self._shares_store = node.config.store.kind == "redis"
        self._nodes_max = SHARED_STORE_NODES_MAX if self._shares_store else config.nodes_max
        self.worker_transport: RedisWorkerTransport | None = None
        self.on_store_changed: list[Callable[[str], object]] = []
        self.name_table: RedisNameTable | None = None
        if self._stores.routing_client is not None:
            process = process_id_of(self._core.prefix)
            self.name_table = RedisNameTable(self._stores.routing_client, self._stores.names, process, node.reactor)
        self._links: RedisTransport | None = None
        self.feed: HistoryFeed | None = None
        self._exchange: MessageExchange | None = None
        self.connector: NodeConnector | None = None
        if node.config.cluster is None and node.config.mesh is None:
            self._links = self._create_transport(node)
            self.connector = self._create_connector(self._links, node)
            self._exchange = self.connector.exchange
            self.collectors = (MessageCollector(self._exchange, self.connector.migrations),)
        self.users: RedisUserDirectory | None = None
        if config.users is not None:
            memberships = self._core.sessions.memberships
            self.users = RedisUserDirectory(
                config.users, self._stores.client, memberships, self._is_online, node.reactor
            )

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return found if self.connector is None else self.connector.extend(found)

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
        subscriber = self.history_subscriber = RedisHistorySubscriber(
            history,
            self._core.router.histories.queue_shared,
            self._followed_channels,
            node.reactor,
            now_ms,
            history.partition,
            config.silent_s,
        )

        feed = self.feed = HistoryFeed(client, history, subscriber, node.reactor)

        def subscription_changed(is_subscribed: bool) -> None:
            if self._shares_store:
                assert self._links is not None
                is_usable = is_subscribed and client.cluster is None
                feed.shards.share_connection(self._links.subscriber if is_usable else None)
            elif client.cluster is None:
                subscriber.set_subscribed(is_subscribed)

        connect = partial(client.connect, cluster_prefix(stores.names))
        options = options_for(config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        # The number is unique to this run of the process, so a copied data directory causes no conflict.
        number = _random_number()
        if node.worker is not None:
            if node.owns_data:
                node.worker.node = number
            number = process_of(node.worker.node, node.worker.number)

        channels: dict[bytes, Callable[[bytes], object]] = {}
        if self._shares_store:
            channels[f"{stores.names}:changes".encode()] = self._store_changed
        else:
            channels[history.broadcast_channel.encode()] = feed.deliver
        return RedisTransport(
            number,
            connect,
            stores.names,
            node.reactor,
            os.urandom,
            queue_bytes_max=options.send_buffer_bytes,
            silent_s=config.silent_s,
            nodes_max=self._nodes_max,
            others=channels,
            shares_store=self._shares_store,
            sharding_client=stores.routing_client,
            on_subscribed=subscription_changed,
        )

    def _store_changed(self, tag: bytes) -> None:
        for callback in self.on_store_changed:
            callback(tag.decode(errors="replace"))

    def _catch_up(self, done: Callable[[bool], object]) -> None:
        """Call ``done(True)`` once everything stored so far has been delivered here, or ``done(False)`` if in doubt."""
        assert self.feed is not None
        replies = self.feed.shards.drain()
        replies.addTimeout(CATCH_UP_S, self._reactor)
        replies.addCallbacks(lambda _: done(self.history_subscriber.is_live), lambda failure: done(False))

    def _followed_channels(self, published: Iterable[ChannelKey]) -> Iterator[ChannelKey]:
        """Yield the realm and name of each channel that has a Redis history and local subscribers."""
        hub = self._core.hub
        for realm_name, realm in hub.realms.items():
            for channel in realm.channels:
                if not is_pattern(channel) and not channel.startswith("$"):
                    history = hub.channel_rule(channel).history
                    if history is not None and (self._shares_store or history.kind == "redis"):
                        yield realm_name, channel
        for realm_name, channel in published:
            if realm_name in hub.realms and subscribers_of(hub.realms[realm_name], channel):
                yield realm_name, channel

    def _create_connector(self, links: RedisTransport, node: NodeServices) -> NodeConnector:
        """Create the message exchange on top of ``links``."""
        options = options_for(self._config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        transport: INodeTransport = links
        if node.worker is not None:
            transport = self.worker_transport = RedisWorkerTransport(node.worker.node, links)
        connector = NodeConnector(
            node, links.node, _random_number(), transport, options, features=(FEATURE,), name_table=self.name_table
        )
        if self._shares_store:
            connector.migrations.set_catch_up(self._catch_up)
        links.set_receiver(connector.exchange.peers)
        return connector

    def describe_cluster(self) -> ClusterShown:
        """Return a description, for the admin API, of the nodes that share this Redis server."""
        if self._exchange is None or self._links is None:
            return ClusterShown(by="alone")
        this_node = NodeSeen(node=str(node_of(self._links.node)), up=self._stores.client.up, here=True)
        peers = describe_peers(self._exchange, omit_expired=True)
        return ClusterShown(by="redis", name=self._config.prefix, nodes=(this_node, *peers))

    def problems(self) -> Iterator[Problem]:
        """Report nodes that disagree about the store, are too many or are missing, and a rejected subscription."""
        count = 0 if self._links is None else self._links.count_disagreeing_nodes()
        if count:
            here, there = ("in Redis", "locally") if self._shares_store else ("locally", "in Redis")
            yield Problem(
                "redis",
                f"this node keeps its state {here}, but {count} of the other nodes keep theirs {there}, so they do not "
                "share queues, histories or revocations; give all nodes the same store.kind",
            )

        if self._links is not None and self._exchange is not None and self._links.is_ignoring_nodes():
            remedy = "run fewer nodes" if self._shares_store else "raise redis.nodes_max"
            this_node = str(node_of(self._links.node))
            yield Problem(
                "redis",
                f"more than {self._nodes_max} other nodes share the Redis, so some receive no messages from "
                f"this one; {remedy}",
                unready=not any(peer.up for peer in describe_peers(self._exchange) if peer.node != this_node),
            )

        if self.feed is None or not self._stores.client.up:
            return
        missing_count = 0 if self._links is None else self._links.missing_nodes.count()
        if missing_count:
            yield Problem(
                "missing-node",
                f"{missing_count} of the nodes that share the Redis went silent without shutting down; "
                "look for a crash, and start a replacement",
            )
        error = self.feed.shards.error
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
            if not self._shares_store:  # Otherwise ``RedisStateService`` waits for the nodes in its roster.
                self._exchange.remote_nodes.startup.begin_with_discovery(
                    self._links.discovered_nodes, self._links.is_discovering, self._config.messages.meeting_s
                )
        if self.feed is not None:
            self.feed.start()
        if self.users is not None:
            self.users.start()

    def stopService(self) -> Deferred[None] | None:
        """Stop watching users, and notify the other nodes."""
        super().stopService()
        if self.feed is not None:
            self.feed.stop()
        if self.users is not None:
            self.users.stop()
        if self._exchange is None or self._links is None:
            return None
        self._exchange.stop()
        return self._links.stop()


def _random_number() -> int:
    return int.from_bytes(os.urandom(NUMBER_BYTES), "big")
