"""Keeps a node subscribed to a changing set of pub/sub channels, which are sharded channels in a Redis Cluster.

A cluster forwards an ordinary PUBLISH to all its servers, so adding shards would not increase throughput. A sharded
channel, by contrast, belongs to a hash slot as a key does, and its messages stay within one shard. When the slot moves
to another shard, the subscriber has to subscribe again there. It misses any messages that are published in the
meantime.

The reply to SUNSUBSCRIBE looks like the notice that a slot has moved, so replies cannot be matched to commands. Each
batch of commands therefore ends with a PING, and the subscriptions that are not confirmed before its reply have failed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError

from relay.config.addresses import format_host_port
from relay.redis.client import RedisClient
from relay.redis.cluster import Address, slot_of
from relay.redis.connection import RedisConnection
from relay.util.beat import delay_to_beat

CHECK_INTERVAL_S: Final = 1.0
CHECK_SOON_S: Final = 0.02
SINGLE_SERVER: Final = ("", 0)
"""Stands for the address of a Redis that is not a cluster."""


class _Shard:
    """The subscriber connection to one primary.

    Attributes:
        wanted: The channels that belong on this connection.
        subscribed: The channels whose subscription has been confirmed.
        changed: The channels that the next batch has to subscribe to or unsubscribe from.
        requested: The unconfirmed channels of the batch in flight.
        batch_sent_at: When that batch was sent, or None if there is none.
        waiters, next_waiters: The Deferreds that wait for that batch, and for the next one.
        rejection: The error with which the server rejected the latest subscription. Redirections are not recorded.
    """

    connection: RedisConnection

    def __init__(self) -> None:
        self.wanted: set[bytes] = set()
        self.subscribed: set[bytes] = set()
        self.changed: set[bytes] = set()
        self.requested: set[bytes] = set()
        self.batch_sent_at: float | None = None
        self.waiters: list[Deferred[None]] = []
        self.next_waiters: list[Deferred[None]] = []
        self.rejection = ""


class ShardSubscriber:
    """Subscribes to each channel at the primary of its slot, or on the connection given to ``share_connection``.

    Args:
        message: Called with the channel and the content of each message.
        on_subscribed: Called with True and some channels before their first messages, and with False when subscriptions
            fail or are lost. Those are retried until the channels are removed.
    """

    def __init__(
        self,
        client: RedisClient,
        message: Callable[[bytes, bytes], object],
        on_subscribed: Callable[[bool, Collection[bytes]], object],
        clock: IReactorTime,
    ) -> None:
        self._client = client
        self._message = message
        self._on_subscribed = on_subscribed
        self._clock = clock
        self._shards: dict[Address, _Shard] = {}
        self._unplaced: set[bytes] = set()
        """The channels that are waiting for a connection, or for another attempt."""
        self._unreported: set[bytes] = set()
        """The new subscriptions that have not been reported to ``on_subscribed`` yet. They are reported in batches."""
        self._has_new_slot_map = True
        self._next_search_s = 0.0
        self._timer: IDelayedCall | None = None

    @property
    def error(self) -> str:
        """Why the messages of some shard cannot be received, or "" if no such problem is known."""
        for address, shard in self._shards.items():
            reason = shard.connection.error or shard.rejection
            if reason:
                return reason if address == SINGLE_SERVER else f"cluster primary {format_host_port(*address)}: {reason}"
        return ""

    @property
    def is_subscribing(self) -> bool:
        """Whether ``flush`` has anything to wait for."""
        return any(shard.changed or shard.requested for shard in self._shards.values())

    def start(self) -> None:
        """Follow the slot map, and retry failed subscriptions."""
        self._client.observers.append(self._slot_map_changed)
        self._timer = self._clock.callLater(CHECK_SOON_S, self._check)

    def stop(self) -> None:
        """Close all connections."""
        if self._timer is not None:
            self._client.observers.remove(self._slot_map_changed)
            self._timer.cancel()
            self._timer = None
        for address in list(self._shards):
            self._close(address)

    def share_connection(self, connection: RedisConnection | None) -> None:
        """Use another object's subscriber connection to a single server. Pass None when it is lost."""
        if SINGLE_SERVER in self._shards:
            self._close(SINGLE_SERVER)
        if connection is not None:
            shard = self._shards[SINGLE_SERVER] = _Shard()
            shard.connection = connection
            self._connected(shard, connection.protocol)

    def add(self, channel: bytes) -> None:
        """Subscribe to a channel at the next ``flush``."""
        if not self._place(channel):
            self._unplaced.add(channel)
            self._on_subscribed(False, [channel])

    def remove(self, channel: bytes) -> None:
        """Unsubscribe from a channel within a second."""
        self._unplaced.discard(channel)
        for shard in self._shards.values():
            if channel in shard.wanted:
                shard.wanted.remove(channel)
                shard.changed.add(channel)

    def flush(self) -> Deferred[Any]:
        """Send the changes so far, and wait until each subscription has been confirmed or has failed."""
        busy = [shard for shard in self._shards.values() if shard.changed or shard.requested]
        waits = [self._await_batch(shard, needs_new_batch=bool(shard.changed)) for shard in busy]
        return gatherResults(waits, consumeErrors=True)

    def drain(self) -> Deferred[Any]:
        """Like ``flush``, and also wait for all messages published so far. Redis answers a PING only after those."""
        return self._drain(list(self._shards.values()))

    def drain_shard_of(self, channel: bytes) -> Deferred[Any]:
        """Like ``drain``, for only the connection that has ``channel``, if any."""
        return self._drain([shard for shard in self._shards.values() if channel in shard.wanted])

    def _drain(self, shards: list[_Shard]) -> Deferred[Any]:
        waits = [self._await_batch(shard, needs_new_batch=True) for shard in shards]
        return gatherResults(waits, consumeErrors=True)  # A caller's timeout cancels each of them.

    # --- connections ------------------------------------------------------------------------------------------------

    def _address_of(self, channel: bytes) -> Address | None:
        cluster = self._client.cluster
        return SINGLE_SERVER if cluster is None else cluster.owner(slot_of(channel))

    def _place(self, channel: bytes) -> bool:
        """Assign a channel to its shard. Return False if there is no connection to that shard."""
        address = self._address_of(channel)
        shard = None if address is None else self._shards.get(address)
        if shard is None or shard.connection.protocol is None:
            return False
        shard.wanted.add(channel)
        shard.changed.add(channel)
        return True

    def _slot_map_changed(self) -> None:
        self._has_new_slot_map = True
        self._check_soon()

    def _check_soon(self) -> None:
        if self._timer is not None and self._timer.getTime() > self._clock.seconds() + CHECK_SOON_S:
            self._timer.reset(CHECK_SOON_S)

    def _check(self) -> None:
        """Bring the connections and subscriptions in line with the slot map, and test the connections."""
        self._timer = self._clock.callLater(delay_to_beat(self._clock, CHECK_INTERVAL_S), self._check)
        if self._has_new_slot_map:
            self._follow_slot_map()
        self._unplaced = {channel for channel in self._unplaced if not self._place(channel)}

        timeout_s = self._client.timeout_s
        for shard in list(self._shards.values()):
            if shard.batch_sent_at is None:
                self._send_batch(shard)
            elif self._clock.seconds() - shard.batch_sent_at > timeout_s:
                shard.connection.drop(f"no answer for {timeout_s:g} s")

    def _follow_slot_map(self) -> None:
        cluster = self._client.cluster
        owners = set() if cluster is None else cluster.owners()
        for address in self._shards.keys() - owners - {SINGLE_SERVER}:
            self._close(address)
        for address in owners - self._shards.keys():
            self._open(address)

        # Servers report moved channels themselves, so this search may lag behind a resharding.
        if self._clock.seconds() < self._next_search_s:
            return
        self._next_search_s = self._clock.seconds() + CHECK_INTERVAL_S
        self._has_new_slot_map = False
        for address, shard in self._shards.items():
            moved = {channel for channel in shard.wanted if self._address_of(channel) != address}
            shard.changed |= moved
            self._unplace(shard, moved)

    def _open(self, address: Address) -> None:
        shard = self._shards[address] = _Shard()
        shard.connection = self._client.connect_to(
            address,
            up=partial(self._connected, shard),
            down=partial(self._disconnected, shard),
            message=lambda channel, content: None,  # ``_intercept`` takes the messages that are still wanted.
        )
        shard.connection.start()

    def _close(self, address: Address) -> None:
        shard = self._shards.pop(address)
        self._disconnected(shard)
        if address != SINGLE_SERVER:
            shard.connection.stop()

    def _connected(self, shard: _Shard, protocol: Any) -> None:
        protocol.intercept = partial(self._intercept, shard)
        self._check_soon()

    def _disconnected(self, shard: _Shard) -> None:
        shard.subscribed.clear()
        shard.changed.clear()
        shard.requested.clear()
        self._unplace(shard, set(shard.wanted))

    def _unplace(self, shard: _Shard, channels: set[bytes]) -> None:
        """Report channels as lost, and leave them to the next check."""
        if not channels:
            return
        shard.wanted -= channels
        self._unplaced |= channels
        self._unreported -= channels
        if self._client.cluster is not None:
            self._client.cluster.refresh_soon()
        self._on_subscribed(False, channels)

    # --- batches ----------------------------------------------------------------------------------------------------

    def _await_batch(self, shard: _Shard, *, needs_new_batch: bool) -> Deferred[None]:
        finished: Deferred[None] = Deferred()
        if needs_new_batch:
            shard.next_waiters.append(finished)
        else:
            shard.waiters.append(finished)
        if shard.batch_sent_at is None:
            self._send_batch(shard)
        return finished

    def _send_batch(self, shard: _Shard) -> None:
        added = shard.changed & shard.wanted
        removed = (shard.changed - added) & shard.subscribed
        self._unreported |= added & shard.subscribed  # These were added again before they had been unsubscribed.
        shard.requested = added - shard.subscribed
        shard.subscribed -= removed
        shard.changed = set()
        shard.waiters += shard.next_waiters
        shard.next_waiters = []
        shard.batch_sent_at = self._clock.seconds()

        prefix = "S" if shard.connection.cluster else ""
        commands = [(f"{prefix}SUBSCRIBE", channel) for channel in shard.requested]
        commands += [(f"{prefix}UNSUBSCRIBE", channel) for channel in removed]
        shard.connection.send_untracked(commands)
        shard.connection.execute("PING").addBoth(self._batch_finished, shard)

    def _batch_finished(self, reply: object, shard: _Shard) -> None:
        if isinstance(reply, Failure) and not reply.check(ResponseError):
            reply.trap(RedisError)
            self._disconnected(shard)
        if not shard.requested:
            shard.rejection = ""
        self._unplace(shard, shard.requested & shard.wanted)
        self._report_subscribed()

        waiters = shard.waiters
        shard.waiters = []
        shard.requested = set()
        shard.batch_sent_at = None
        if shard.next_waiters or shard.changed:
            self._send_batch(shard)
        for waiter in waiters:
            waiter.callback(None)

    def _intercept(self, shard: _Shard, reply: Any) -> bool:
        """Handle what arrives on a connection. Return False if it is a reply to PING, or somebody else's message."""
        if isinstance(reply, ResponseError):
            if str(reply).startswith("MISCONF"):
                return False  # A server that cannot save answers PING like this, although pub/sub still works.
            shard.rejection = "" if str(reply).startswith("MOVED") else str(reply)
            return True
        if not isinstance(reply, list) or reply[0] == b"pong":
            return False

        kind, channel, content = reply
        if kind in (b"message", b"smessage"):
            if channel not in shard.wanted or channel not in shard.subscribed:
                return False
            self._report_subscribed()
            self._message(channel, content)
        elif kind in (b"subscribe", b"ssubscribe"):
            if channel in shard.requested:
                shard.requested.remove(channel)
                shard.subscribed.add(channel)
                self._unreported |= shard.wanted & {channel}
        elif channel in shard.subscribed:  # The server has ended the subscription, because the slot has moved.
            shard.subscribed.remove(channel)
            self._unplace(shard, shard.wanted & {channel})
        return True

    def _report_subscribed(self) -> None:
        if self._unreported:
            channels = self._unreported
            self._unreported = set()
            self._on_subscribed(True, channels)
