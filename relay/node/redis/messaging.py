"""Uses Redis to exchange messages between nodes.

Messages use the cluster's routing (``relay.internode``) with Redis as the transport. For data stored in Redis,
see ``storage``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred

from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.config import Config
from relay.core.channels.event_filters import subscribers_of
from relay.core.collaborators import HubCollaborators
from relay.core.internode.lookups import process_id_of
from relay.interfaces import INodeTransport
from relay.interfaces.problems import Problem
from relay.internode.peers import options_for
from relay.node.cluster.metrics import MessageCollector
from relay.node.cluster.status import LeaderlessStatus, describe_peers
from relay.node.core import CoreService
from relay.node.exchange import NodeConnector
from relay.node.redis.history_values import HistoryValues
from relay.node.redis.missed_channels import MissedChannels
from relay.node.redis.storage import RedisOnlyStorageService, RedisStorageService
from relay.node.redis.worker_transport import RedisWorkerTransport
from relay.node.service import NodeService, NodeServices
from relay.redis.history_confirmer import HistoryConfirmer
from relay.redis.history_feed import HistoryFeed
from relay.redis.history_subscriber import ChannelKey, RedisHistorySubscriber
from relay.redis.state.name_table import RedisNameTable
from relay.redis.transport import RedisTransport, cluster_prefix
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
    """The base class of the services that link this process to the others that share its Redis.

    Attributes:
        connector: The link between the core and the other nodes.
        links: The transport to the other nodes.
        feed: Receives the publications of the histories in Redis.
    """

    name = "redis"
    relation_phrase = "share a Redis"
    _state_locations: tuple[str, str]
    """Where this node keeps its state, and where a node with another ``store.kind`` does."""
    _too_many_remedy: str

    def __init__(self, node: NodeServices, nodes_max: int) -> None:
        self._core = node[CoreService]
        self._stores = node[RedisStorageService]
        self._config = self._stores.settings
        self._reactor = node.reactor
        self._nodes_max = nodes_max
        self._options = options_for(self._config.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)

        history = self._stores.history
        self._missed_channels = MissedChannels(self._core.hub, self._stores.catalog, lambda: self.history_subscriber)
        self._confirmer = self._create_confirmer()
        self.history_subscriber: RedisHistorySubscriber = RedisHistorySubscriber(
            history,
            self._core.router.histories.queue_shared,
            self._followed_channels,
            node.reactor,
            self._stores.clock.now_ms,
            history.partition,
            self._config.silent_s,
            self._missed_channels,
            self._confirmer,
        )
        self.feed = HistoryFeed(self._stores.client, history, self.history_subscriber, node.reactor)

    def _create_confirmer(self) -> HistoryConfirmer:
        return HistoryConfirmer(
            self._stores.history,
            lambda: self.history_subscriber,
            self._core.hub.fan_out,
            self._core.router.histories.deliver_shared,
            self._has_stored_sessions,
            self._reactor,
        )

    def _has_stored_sessions(self, key: ChannelKey) -> bool:
        realm_name, channel = key
        realm = self._core.hub.realms.get(realm_name)
        return realm is not None and any(session.persistent is not None for session in subscribers_of(realm, channel))

    def _create_links(self, number: int, **options: Any) -> RedisTransport:
        """Create the transport to the other nodes. ``options`` are passed on to it."""
        self.links = RedisTransport(
            number,
            partial(self._stores.client.connect, cluster_prefix(self._stores.names)),
            self._stores.names,
            self._reactor,
            os.urandom,
            queue_bytes_max=self._options.send_buffer_bytes,
            silent_s=self._config.silent_s,
            nodes_max=self._nodes_max,
            **options,
        )
        return self.links

    def _connect(self, node: NodeServices, transport: INodeTransport, names: RedisNameTable | None = None) -> None:
        """Create the message exchange on top of ``transport``."""
        self.connector = NodeConnector(
            node,
            self.links.node,
            _random_number(),
            transport,
            self._options,
            features=(FEATURE,),
            name_table=names,
            is_cut_off=lambda: not self.links.is_working,
        )
        self._exchange = self.connector.exchange
        self.links.set_receiver(self._exchange.peers)
        self.collectors = (MessageCollector(self._exchange, self.connector.migrations),)

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return self.connector.extend(found)

    def _followed_channels(self, published: Iterable[ChannelKey]) -> Iterator[ChannelKey]:
        """Yield the realm and name of each channel that has a Redis history and local subscribers."""
        hub = self._core.hub
        for realm_name, realm in hub.realms.items():
            for channel in realm.channels:
                if not is_pattern(channel) and not channel.startswith("$"):
                    history = hub.channel_rule(channel).history
                    if history is not None and hub.stores.history(history.kind).tracks_positions:
                        yield realm_name, channel
        for realm_name, channel in published:
            if realm_name in hub.realms and subscribers_of(hub.realms[realm_name], channel):
                yield realm_name, channel

    def describe_cluster(self) -> ClusterShown:
        """Return a description, for the admin API, of the nodes that share this Redis server."""
        this_node = NodeSeen(node=str(node_of(self.links.node)), up=self._stores.client.up, here=True)
        peers = describe_peers(self._exchange, omit_expired=True)
        return ClusterShown(by="redis", name=self._config.prefix, nodes=(this_node, *peers))

    def problems(self) -> Iterator[Problem]:
        """Report nodes that differ in their version or store, are too many or missing, and a rejected subscription."""
        yield from self.links.incompatible_nodes.problems()
        count = self.links.count_disagreeing_nodes()
        if count:
            here, there = self._state_locations
            yield Problem(
                "redis",
                f"this node keeps its state {here}, but {count} of the other nodes keep theirs {there}, so they do not "
                "share queues, histories or revocations; give all nodes the same store.kind",
            )

        if self.links.is_ignoring_nodes():
            this_node = str(node_of(self.links.node))
            yield Problem(
                "redis",
                f"more than {self._nodes_max} other nodes share the Redis, so some receive no messages from "
                f"this one; {self._too_many_remedy}",
                unready=not any(peer.up for peer in describe_peers(self._exchange) if peer.node != this_node),
            )

        if not self._stores.client.up:
            return
        missing_count = self.links.missing_nodes.count()
        if missing_count:
            yield Problem(
                "missing-node",
                f"{missing_count} of the nodes that share the Redis went silent without shutting down; "
                "look for a crash, and start a replacement",
            )
        error = self.feed.shards.error
        if error:
            yield Problem("redis", f"cannot receive publications from Redis: {error}; check the server and its ACL")

    def startService(self) -> None:
        """Discover the other nodes, and subscribe to publications."""
        super().startService()
        self._exchange.start()
        self.links.start()
        self.feed.start()
        self._missed_channels.poller.start()

    def stopService(self) -> Deferred[None] | None:
        """Notify the other nodes."""
        super().stopService()
        self._missed_channels.poller.stop()
        self.feed.stop()
        self._exchange.stop()
        return self.links.stop()


class RedisBroadcastService(RedisService):
    """Links nodes that have their own stores. Each is told all names, and receives all publications of histories."""

    _state_locations = ("locally", "in Redis")
    _too_many_remedy = "raise redis.nodes_max"

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node, node[RedisStorageService].settings.nodes_max)
        channels = {self._stores.history.broadcast_channel.encode(): self.feed.deliver}
        links = self._create_links(_random_number(), others=channels, on_subscribed=self._subscription_changed)
        self._connect(node, links)
        self.connector.track_history_gaps()
        self._history_values = HistoryValues(self._core, self._stores, self.history_subscriber)

    def reconfigured(self, config: Config) -> None:
        """Fetch the last values of the channels whose history is now in Redis."""
        self._history_values.follow_rules(config)

    def _subscription_changed(self, is_subscribed: bool) -> None:
        # In a Redis Cluster, publications arrive from each shard instead of on the links' connection.
        if self._stores.client.cluster is None:
            self.history_subscriber.set_subscribed(is_subscribed)

    def startService(self) -> None:
        super().startService()
        self._history_values.follow_rules(self._core.hub.config)
        self._exchange.remote_nodes.startup.begin_with_discovery(
            self.links.discovered_nodes, self.links.is_discovering, self._config.messages.meeting_s
        )


class RedisLookupService(RedisService):
    """Links processes with ``store.kind: redis``, which look names up. ``RedisStateService`` orders their start-up.

    Attributes:
        name_table: Lists the processes of each user and channel.
        on_store_changed: Functions to call with the hash tag of stored state that any process has changed.
        worker_transport: In a worker, the transport that the links between workers must join.
    """

    _state_locations = ("in Redis", "locally")
    _too_many_remedy = "run fewer nodes"

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node, SHARED_STORE_NODES_MAX)
        client = node[RedisOnlyStorageService].routing_client
        self.on_store_changed: list[Callable[[str], object]] = []
        create_links = partial(
            self._create_links,
            others={f"{self._stores.names}:changes".encode(): self._store_changed},
            shares_store=True,
            sharding_client=client,
            on_subscribed=self._subscription_changed,
        )

        worker = node.worker
        transport: INodeTransport
        if worker is None:
            transport = create_links(_random_number())
        else:
            worker.node = worker.node or _random_number()  # Secondary workers inherit the number.
            links = create_links(process_of(worker.node, worker.number))
            transport = self.worker_transport = RedisWorkerTransport(worker.node, links)
        process = process_id_of(self._core.prefix)
        self.name_table = RedisNameTable(client, self._stores.names, process, node.reactor, self.links)
        self._connect(node, transport, self.name_table)
        self.connector.migrations.set_catch_up(self._catch_up)

    def _subscription_changed(self, is_subscribed: bool) -> None:
        is_usable = is_subscribed and self._stores.client.cluster is None
        self.feed.shards.share_connection(self.links.subscriber if is_usable else None)

    def _store_changed(self, tag: bytes) -> None:
        for callback in self.on_store_changed:
            callback(tag.decode(errors="replace"))

    def _catch_up(self, done: Callable[[bool], object]) -> None:
        """Call ``done(True)`` once everything stored so far has been delivered here, or ``done(False)`` if in doubt."""
        replies = self.feed.shards.drain()
        replies.addCallback(lambda _: self._confirmer.drain())
        replies.addTimeout(CATCH_UP_S, self._reactor)
        replies.addCallbacks(lambda _: done(self.history_subscriber.is_live), lambda failure: done(False))


def _random_number() -> int:
    """Return a number that is unique to this run, so that a copied data directory causes no conflict."""
    return int.from_bytes(os.urandom(NUMBER_BYTES), "big")
