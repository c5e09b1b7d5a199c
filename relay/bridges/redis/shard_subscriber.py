"""Keeps a node subscribed to a fixed list of sharded pub/sub channels in a Redis Cluster.

A cluster forwards an ordinary PUBLISH to all its servers, so adding shards would not increase throughput. A sharded
channel, by contrast, belongs to a hash slot as a key does, and its messages stay within one shard. When the slot moves
to another shard, the subscriber has to subscribe again there. It misses any messages that are published in the
meantime.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import gatherResults
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure
from txredisapi import RedisError

from relay.bridges.redis.client import RedisClient
from relay.bridges.redis.cluster import Address, slot_of
from relay.bridges.redis.connection import RedisConnection
from relay.config.addresses import format_host_port

CHECK_INTERVAL_S: Final = 1.0
CHECK_SOON_S: Final = 0.02


class _Shard:
    """The subscriber connection to one primary. Channels are identified by their index in the list of channels.

    Attributes:
        requested: The channels whose subscription has been requested or confirmed.
        subscribed: The channels whose subscription has been confirmed.
        pinged_at: When the unanswered PING was sent, if there is one.
        rejection: The error with which the server rejected the latest subscription. Redirections are not recorded.
    """

    connection: RedisConnection

    def __init__(self) -> None:
        self.requested: set[int] = set()
        self.subscribed: set[int] = set()
        self.pinged_at: float | None = None
        self.rejection = ""


class ShardSubscriber:
    """Subscribes to each channel at the primary of its slot.

    It does nothing unless the client is connected to a Redis Cluster.

    Args:
        channels: Returns the names of the channels.
        message: Called with the content of each message.
        on_subscribed: Called with True when subscriptions start, and with False when they end. The second argument
            lists the indexes of the channels. A channel's messages are passed on only between these two calls.
    """

    def __init__(
        self,
        client: RedisClient,
        channels: Callable[[], Sequence[bytes]],
        message: Callable[[bytes], object],
        on_subscribed: Callable[[bool, Collection[int]], object],
        clock: IReactorTime,
    ) -> None:
        self._client = client
        self._list_channels = channels
        self._message = message
        self._on_subscribed = on_subscribed
        self._clock = clock
        self._channels: list[tuple[bytes, int]] = []
        """The name and slot of each channel."""
        self._indexes: dict[bytes, int] = {}
        self._shards: dict[Address, _Shard] = {}
        self._unreported: set[int] = set()
        """The new subscriptions that have not been reported to ``on_subscribed`` yet. They are reported in batches."""
        self._timer: IDelayedCall | None = None

    @property
    def error(self) -> str:
        """Why the messages of some shard cannot be received, or "" if no such problem is known."""
        for address, shard in self._shards.items():
            reason = shard.connection.error or shard.rejection
            if reason:
                return f"cluster primary {format_host_port(*address)}: {reason}"
        return ""

    @property
    def connections(self) -> list[RedisConnection]:
        """The connections on which messages arrive."""
        return [shard.connection for shard in self._shards.values()]

    def start(self) -> None:
        """Subscribe as soon as the client has found a cluster."""
        self._client.observers.append(self._check_soon)
        self._check_soon()

    def stop(self) -> None:
        """Close all connections."""
        if self._check_soon in self._client.observers:
            self._client.observers.remove(self._check_soon)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for address in list(self._shards):
            self._close(address)

    def _check_soon(self) -> None:
        if self._timer is None:
            self._timer = self._clock.callLater(CHECK_SOON_S, self._check)
        elif self._timer.getTime() > self._clock.seconds() + CHECK_SOON_S:
            self._timer.reset(CHECK_SOON_S)

    def _check(self) -> None:
        """Bring the connections and subscriptions in line with the slot map."""
        self._timer = None
        cluster = self._client.cluster
        desired: dict[Address, set[int]] = {}
        if cluster is not None:
            self._timer = self._clock.callLater(CHECK_INTERVAL_S, self._check)
            if not self._channels:
                self._channels = [(name, slot_of(name)) for name in self._list_channels()]
                self._indexes = {name: index for index, (name, _) in enumerate(self._channels)}
            for index, (_, slot) in enumerate(self._channels):
                owner = cluster.owner(slot)
                if owner is not None:
                    desired.setdefault(owner, set()).add(index)

        for address, shard in list(self._shards.items()):
            if address in desired:
                self._remove_channels(shard, shard.requested - desired[address])
            else:
                self._close(address)

        for address, indexes in desired.items():
            shard = self._shards.get(address) or self._open(address)
            if shard.connection.protocol is not None:
                self._subscribe(shard, indexes - shard.requested)
                self._ping(shard)

    def _open(self, address: Address) -> _Shard:
        shard = self._shards[address] = _Shard()

        def up(protocol: object) -> None:
            if self._shards.get(address) is shard:
                self._check_soon()

        def down() -> None:
            self._remove_channels(shard, set(shard.requested))

        shard.connection = self._client.connect_to(address, up, down, partial(self._received, shard))
        shard.connection.unsubscribed = partial(self._unsubscribed, shard)
        shard.connection.start()
        return shard

    def _close(self, address: Address) -> None:
        shard = self._shards.pop(address)
        self._remove_channels(shard, set(shard.requested))
        shard.connection.stop()

    def _subscribe(self, shard: _Shard, indexes: set[int]) -> None:
        def confirmed(_: object, index: int) -> None:
            if index in shard.requested and index not in shard.subscribed:
                shard.rejection = ""
                shard.subscribed.add(index)
                self._unreported.add(index)

        def rejected(failure: Failure, index: int) -> None:
            failure.trap(RedisError)
            text = failure.getErrorMessage()
            shard.rejection = "" if text.startswith("MOVED") else text
            self._subscription_ended(shard, index)

        if not indexes:
            shard.rejection = ""
            return

        shard.requested |= indexes
        requests = []
        for index in indexes:
            name, _ = self._channels[index]
            request = shard.connection.execute("SSUBSCRIBE", name)
            request.addCallbacks(confirmed, rejected, callbackArgs=(index,), errbackArgs=(index,))
            requests.append(request)
        gatherResults(requests).addCallback(self._report_subscribed)

    def _ping(self, shard: _Shard) -> None:
        """Send a PING, to distinguish a dead connection from one that merely has no messages."""

        def answered(reply: Any) -> None:
            shard.pinged_at = None  # an error is an answer too, and a lost connection is reported separately

        now = self._clock.seconds()
        timeout_s = self._client.timeout_s
        if shard.pinged_at is None:
            shard.pinged_at = now
            shard.connection.execute("PING").addBoth(answered)
        elif now - shard.pinged_at > timeout_s:
            shard.connection.drop(f"no answer for {timeout_s:g} s")

    def _received(self, shard: _Shard, channel: bytes, content: bytes) -> None:
        index = self._indexes.get(channel)
        if index in shard.subscribed:
            if index in self._unreported:
                self._report_subscribed()
            self._message(content)

    def _report_subscribed(self, _: object = None) -> None:
        indexes = self._unreported
        self._unreported = set()
        if indexes:
            self._on_subscribed(True, indexes)

    def _unsubscribed(self, shard: _Shard, channel: bytes) -> None:
        index = self._indexes.get(channel)
        if index in shard.subscribed:
            self._subscription_ended(shard, index)

    def _subscription_ended(self, shard: _Shard, index: int) -> None:
        """Handle a subscription that the server has rejected or ended, usually because the slot has moved."""
        self._remove_channels(shard, shard.requested & {index})
        if self._client.cluster is not None:
            self._client.cluster.refresh_soon()

    def _remove_channels(self, shard: _Shard, indexes: set[int]) -> None:
        lost = indexes & shard.subscribed
        shard.requested -= indexes
        shard.subscribed -= lost
        self._unreported -= lost
        if lost:
            self._on_subscribed(False, lost)
