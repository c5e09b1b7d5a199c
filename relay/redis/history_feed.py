"""Subscribes to the pub/sub channels, here called topics, on which Redis sends the publications of its histories.

Each partition has these topics. Only nodes with ``store.kind: redis`` use the second kind.

    PREFIX:feed                        all publications
    PREFIX:feed:REALM NUL CHANNEL      the publications of one channel

A publication can arrive on both, and ``RedisHistorySubscriber`` drops the repetitions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Protocol

from twisted.internet.interfaces import IReactorTime

from relay.redis.client import RedisClient
from relay.redis.history import PARTITIONS, RedisHistory, decode_broadcast
from relay.redis.history_subscriber import ChannelKey, RedisHistorySubscriber
from relay.redis.shard_subscriber import ShardSubscriber


class TopicListener(Protocol):
    """Handles topics of its own on the connections of a ``HistoryFeed``."""

    def message_received(self, topic: bytes, content: bytes) -> None:
        """Handle one pub/sub message."""

    def subscription_changed(self, topic: bytes, *, is_subscribed: bool) -> None:
        """Take note that a subscription has been confirmed or lost. A lost one is retried."""


class HistoryFeed:
    """Passes publications to ``subscriber``, and has it catch up on a partition after any of its topics was lost.

    Attributes:
        receives_all: Whether the feed takes all publications, and not only those of the channels that it follows.
    """

    def __init__(
        self, client: RedisClient, history: RedisHistory, subscriber: RedisHistorySubscriber, clock: IReactorTime
    ) -> None:
        self.shards = ShardSubscriber(client, self._received, self._subscriptions_changed, clock)
        self.receives_all = not history.has_channel_topics
        self._client = client
        self._history = history
        self._subscriber = subscriber
        self._followed: set[ChannelKey] = set()
        self._listeners: dict[bytes, TopicListener] = {}
        self._partition_count = 0
        self._partitions_by_topic: dict[bytes, int] = {}
        self._missing_topics: dict[int, set[bytes]] = {}

    def start(self) -> None:
        """Subscribe as soon as the client knows what kind of server it has."""
        self._client.observers.append(self._topology_changed)
        self.shards.start()

    def stop(self) -> None:
        """Close the connections."""
        self.shards.stop()

    def follow(self, key: ChannelKey) -> None:
        """Subscribe to a channel's publications at the next ``shards.flush``."""
        if key in self._followed:
            return
        self._followed.add(key)
        self._subscriber.begin_following(key, was_receiving=self.receives_all)
        self._add_topic(*self._channel_topic(key))

    def unfollow(self, key: ChannelKey) -> None:
        """Unsubscribe from a channel, if it is followed."""
        if key in self._followed:
            self._followed.remove(key)
            self._subscriber.end_following(key)
            topic, _ = self._channel_topic(key)
            self._remove_topics([topic])

    def add_listener(self, topic: bytes, listener: TopicListener) -> None:
        """Subscribe to a topic for ``listener`` at the next ``shards.flush``."""
        self._listeners[topic] = listener
        self.shards.add(topic)

    def remove_listener(self, topic: bytes) -> None:
        """Undo ``add_listener``."""
        del self._listeners[topic]
        self.shards.remove(topic)

    def set_receives_all(self, receives_all: bool) -> None:
        """Start or stop receiving the publications of all channels."""
        if receives_all != self.receives_all:
            self.receives_all = receives_all
            if receives_all:
                self._subscriber.forget_unfollowed()
            self._update_topics()

    def deliver(self, content: bytes) -> None:
        """Handle one pub/sub message."""
        for realm, channel, epoch, publication in decode_broadcast(content):
            self._subscriber.publication_received(realm, channel, epoch, publication)

    def _received(self, topic: bytes, content: bytes) -> None:
        if topic in self._listeners:
            self._listeners[topic].message_received(topic, content)
            return
        # While a topic is missing, a publication could hide the gap before it. The catch-up reads both.
        if self._partitions_by_topic[topic] not in self._missing_topics:
            self.deliver(content)

    def _topology_changed(self) -> None:
        if self._client.cluster is not None:
            partition_count = PARTITIONS
        else:
            # Without channel topics, the links subscribe to a single server's only topic, and call ``deliver``.
            partition_count = 1 if self._history.has_channel_topics else 0
        if partition_count != self._partition_count:
            self._partition_count = partition_count
            self._update_topics()
            if self._history.has_channel_topics:  # A partition without topics has no subscription to wait for.
                self._subscriber.set_subscribed(True, range(partition_count) - self._missing_topics.keys())

    def _channel_topic(self, key: ChannelKey) -> tuple[bytes, int]:
        return self._history.channel_topic(*key), self._history.partition(*key)

    def _wanted_topics(self) -> Iterator[tuple[bytes, int]]:
        yield from map(self._channel_topic, self._followed)
        if self.receives_all:
            for partition in range(self._partition_count):
                yield self._history.topic(partition).encode(), partition

    def _update_topics(self) -> None:
        wanted = dict(self._wanted_topics())
        for topic in wanted.keys() - self._partitions_by_topic.keys():
            self._add_topic(topic, wanted[topic])
        self._remove_topics(self._partitions_by_topic.keys() - wanted.keys())

    def _add_topic(self, topic: bytes, partition: int) -> None:
        self._partitions_by_topic[topic] = partition
        self.shards.add(topic)

    def _remove_topics(self, topics: Collection[bytes]) -> None:
        self._stop_missing(topics)
        for topic in topics:
            del self._partitions_by_topic[topic]
            self.shards.remove(topic)

    def _subscriptions_changed(self, are_subscribed: bool, topics: Collection[bytes]) -> None:
        for topic in self._listeners.keys() & topics:
            self._listeners[topic].subscription_changed(topic, is_subscribed=are_subscribed)

        topics = self._partitions_by_topic.keys() & topics
        if are_subscribed:
            self._stop_missing(topics)
            return
        for topic in topics:
            self._missing_topics.setdefault(self._partitions_by_topic[topic], set()).add(topic)
        self._subscriber.set_subscribed(False, {self._partitions_by_topic[topic] for topic in topics})

    def _stop_missing(self, topics: Collection[bytes]) -> None:
        restored = []
        for topic in topics:
            partition = self._partitions_by_topic.get(topic)
            if partition is None or partition not in self._missing_topics:
                continue
            self._missing_topics[partition].discard(topic)
            if not self._missing_topics[partition]:
                del self._missing_topics[partition]
                restored.append(partition)
        if restored:
            self._subscriber.set_subscribed(True, restored)
