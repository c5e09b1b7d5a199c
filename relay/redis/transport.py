"""Carries messages between nodes over Redis pub/sub, implementing ``INodeTransport`` for ``relay.internode``.

::

    PREFIX:DATABASE:nodes      every node announces its link versions, number and inbox here, at least once a second
    PREFIX:DATABASE:to:INBOX   frames for one node: ``node u64 · publisher generation u32 · frame``, big-endian

Each node has a publisher connection and a subscriber connection. A node receives frames on its inbox, a pub/sub channel
with a random name. It picks a new name each time its subscriber reconnects. A frame that is
sent to the old inbox therefore has no recipients, and Redis reports that to the sender. Each publisher connection has a
generation number, and frames from an older generation are ignored once a newer one has been seen.

Together, these rules make the logical link between two nodes behave like a TCP connection. Frames arrive in order and
at most once. If one frame is lost, all later frames on that link are lost too.

A node also receives its own announcements. If they stop arriving, it reopens both connections.

A node with an incompatible link version is reported, and gets no link.

In a Redis Cluster, PUBLISH does not count the recipients on other servers, and does not report lost messages. The links
therefore use sharded pub/sub, with the prefix ``PREFIX:DATABASE:{links}``. Both connections go to the primary that
serves the hash tag ``{links}``. Between nodes with ``store.kind: redis``, that primary carries only the announcements,
and the frames use ``shard_inboxes``. Each such link has its own generation.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from struct import Struct
from types import MappingProxyType
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import ConnectionError as NotConnected
from txredisapi import RedisError
from zope.interface import implementer

from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.interfaces.link_version import LINK_VERSION, LINK_VERSION_MIN, IncompatibleNodes, is_compatible
from relay.redis.client import RedisClient, replication_id_of
from relay.redis.connection import RETRY_S_MIN, RedisConnection, Word
from relay.redis.missing_nodes import MissingNodes
from relay.redis.script_sender import ScriptSender
from relay.redis.shard_inboxes import ShardInboxes
from relay.util.beat import start_aligned
from relay.util.log_throttle import LogThrottle
from relay.wire.internode import node_of, worker_of

log = Logger()

POLL_INTERVAL_S: Final = 1.0
SHUTDOWN_TIMEOUT_S: Final = 1.0
"""How long a stopping node waits for Redis to confirm its last announcement."""
VERSIONS: Final = (LINK_VERSION, LINK_VERSION_MIN)
INBOX_NAME_BYTES: Final = 9
GENERATIONS: Final = 1 << 31
_HEADER: Final = Struct(">QI")


def cluster_prefix(names: str) -> str:
    """Return the prefix of the links' channels in a Redis Cluster, which also determines their slot."""
    return f"{names}:{{links}}"


def _generation_from_clock() -> int:
    return int(time.monotonic() / RETRY_S_MIN) % GENERATIONS


def _report_unconfirmed_shutdown(result: object, timeout_s: float) -> None:
    log.warn(
        "Redis did not respond within {timeout_s:g} s, so the other nodes may report this one as missing",
        timeout_s=timeout_s,
    )


class NodeAnnouncement(msgspec.Struct, array_like=True, frozen=True):
    """The start of a node's heartbeat, which is the same in every link version.

    Attributes:
        versions: The newest and the oldest link version that the node speaks. The nodes that send a single number do
            not check it, but they cannot decode a pair, and so never learn this node's inbox.
        inbox: The name of the node's inbox, or "" on shutdown.
    """

    versions: tuple[int, int] | int
    node: int
    inbox: str

    def check_version(self, incompatible_nodes: IncompatibleNodes) -> bool:
        """Return whether the sender is compatible. If it is not, bring ``incompatible_nodes`` up to date."""
        if isinstance(self.versions, tuple) and is_compatible(*self.versions):
            return True
        name = f"node {node_of(self.node)}"
        if self.inbox:
            incompatible_nodes.record(name)
        else:
            incompatible_nodes.forget(name)
        return False


class StoreAnnouncement(NodeAnnouncement, frozen=True):
    """The whole heartbeat of a compatible node, which also says whether it has ``store.kind: redis``.

    ``shard_inboxes`` is None if the node does not use any, and empty while it has none.
    """

    shares_store: bool
    shard_inboxes: tuple[str, ...] | None


class RedisPeer:
    """The state of the link to one peer node."""

    __slots__ = (
        "chosen_inbox",
        "has_announced",
        "inbox",
        "last_frame",
        "last_seen_at",
        "link_generation",
        "node_count",
        "publisher_generation",
        "shard_inboxes",
        "shares_store",
        "up",
    )

    def __init__(self) -> None:
        self.has_announced = False
        self.inbox = ""
        self.last_frame: Deferred[bool] = succeed(False)  # Fires with whether Redis has accepted it.
        self.last_seen_at = 0.0
        self.publisher_generation = 0
        self.shares_store = False
        self.up = False
        self.shard_inboxes: tuple[str, ...] | None = None
        self.chosen_inbox = ""  # The one of ``shard_inboxes`` that the link uses.
        self.link_generation = 0
        self.node_count = 0  # How many other nodes were running when this one was last heard from.


class RedisSubscription:
    """The subscriber connection.

    ``name`` is the current inbox name, or "" while there is no subscription. The callback ``on_subscribed`` is called
    with True when the subscription starts, and with False when it is lost.
    """

    def __init__(
        self,
        connect: Callable[..., RedisConnection],
        names: str,
        random_bytes: Callable[[int], bytes],
        on_subscribed: Callable[[bool], object],
        message: Callable[[bytes, bytes], object],
        others: Iterable[bytes],
    ) -> None:
        self.name = ""
        self.connection = connect(self._subscribe, self._lost, message)
        self._names = names
        self._random_bytes = random_bytes
        self._on_subscribed = on_subscribed
        self._extra_channels = others

    def _subscribe(self, protocol: Any) -> None:
        name = self._random_bytes(INBOX_NAME_BYTES).hex()

        def subscribed(_: object) -> None:
            self.name = name
            self._on_subscribed(True)

        def refused(failure: Failure) -> None:
            if self.connection.protocol is protocol:
                self.connection.drop(failure.getErrorMessage())

        if self.connection.cluster:
            prefix = cluster_prefix(self._names)
            # The server confirms each channel separately, so send one command for each.
            for channel in self._extra_channels:
                self.connection.execute("SUBSCRIBE", channel).addErrback(refused)
            self.connection.execute("SSUBSCRIBE", f"{prefix}:to:{name}").addErrback(refused)
            self.connection.execute("SSUBSCRIBE", f"{prefix}:nodes").addCallbacks(subscribed, refused)
        else:
            channels = [f"{self._names}:nodes", f"{self._names}:to:{name}", *self._extra_channels]
            protocol.subscribe(channels).addCallbacks(subscribed, refused)

    def _lost(self) -> None:
        self.name = ""
        self._on_subscribed(False)


@implementer(INodeTransport)
class RedisTransport:
    """Implements ``INodeTransport`` with Redis pub/sub.

    Args:
        node: A unique number, chosen at random for each run of the node, combined with the worker's number.
            The workers of one node are not linked through Redis.
        connect: Creates a ``RedisConnection`` from ``(up, down, message)``.
        queue_bytes_max: The limit on bytes not yet acknowledged by Redis, for all peers together.
        others: Additional channels to subscribe to, with their handlers.
        on_subscribed: Called with True when the subscription starts, and with False when it is lost.
        shares_store: Whether this node keeps all its state in Redis.
        sharding_client: If given, the client through which links are spread over the shards of a Redis Cluster.

    Attributes:
        is_working: Whether this node has received its own announcement since it last lost either connection.
        on_interrupted: Functions to call when ``is_working`` becomes false.
        incompatible_nodes: The nodes that are ignored because of their link version.
    """

    def __init__(
        self,
        node: int,
        connect: Callable[..., RedisConnection],
        names: str,
        clock: IReactorTime,
        random_bytes: Callable[[int], bytes],
        queue_bytes_max: int,
        silent_s: float,
        nodes_max: int = 64,
        others: Mapping[bytes, Callable[[bytes], object]] = MappingProxyType({}),
        on_subscribed: Callable[[bool], object] = lambda _: None,
        shares_store: bool = False,
        sharding_client: RedisClient | None = None,
    ) -> None:
        self._inboxes: ShardInboxes | None = None
        if sharding_client is not None:
            self._inboxes = ShardInboxes(
                sharding_client, f"{names}:to:", self._frame_received, self._inboxes_changed, clock
            )
        self._shares_store = shares_store
        self.node = node
        self.is_working = False
        self.on_interrupted: list[Callable[[], object]] = []
        self._receiver: IRaftReceiver | None = None
        self.waiting = 0
        self._publisher = connect(self._publisher_up, self._publisher_down)
        # All commands use one key, so that no frame overtakes a script that has to be repeated.
        self._commands = ScriptSender(lambda key, words, durable: self._publisher.execute(*words))
        self._names = names
        self._extra_channels = others
        self._link_channel_prefixes = tuple(map(str.encode, (f"{names}:nodes", f"{names}:to:", cluster_prefix(names))))

        def listening(subscribed: bool) -> None:
            if subscribed:
                self._bring_up_links()
            else:
                self._report_interruption()
            on_subscribed(subscribed)

        self._subscription = RedisSubscription(connect, names, random_bytes, listening, self._received, others)
        self._clock = clock
        self._queue_bytes_max = queue_bytes_max
        self._silent_s = silent_s
        self._nodes_max = nodes_max
        self.missing_nodes = MissingNodes(clock.seconds)
        self.incompatible_nodes = IncompatibleNodes(clock.seconds)
        self._polled_at = clock.seconds()
        self._peers: dict[int, RedisPeer] = {}
        # A restarted worker has the number of its predecessor, so it must start with a higher generation.
        self._publisher_generation = _generation_from_clock() if worker_of(node) else 0
        self._own_heartbeat_at = clock.seconds()
        self._stopped = False
        self._subscriber_count: int | None = None  # How many processes received the latest announcement.
        self._ignored_node_at = -math.inf
        self._log_throttle = LogThrottle(clock, 60.0)
        self._poll_loop = LoopingCall(self._poll)
        self._poll_loop.clock = clock

    def set_receiver(self, receiver: IRaftReceiver) -> None:
        """Set the receiver of link events and frames. Call this before ``start``."""
        self._receiver = receiver

    @property
    def subscriber(self) -> RedisConnection:
        """The connection on which messages arrive."""
        return self._subscription.connection

    def discovered_nodes(self) -> Iterable[int]:
        """Return the processes from which something has arrived."""
        return self._peers.keys()

    def is_discovering(self) -> bool:
        """Return whether some of the nodes that received this node's announcement have yet to respond."""
        return self._subscriber_count is None or len(self._peers) < self._subscriber_count - 1

    def is_ignoring_nodes(self) -> bool:
        """Return whether more than ``nodes_max`` other nodes are running."""
        return self._clock.seconds() - self._ignored_node_at < self._silent_s

    def count_disagreeing_nodes(self) -> int:
        """Return how many linked nodes differ from this one in whether they keep their state in Redis."""
        peers = self._peers.items()
        return len({node_of(node) for node, peer in peers if peer.up and peer.shares_store != self._shares_store})

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Connect and start sending heartbeats."""
        if self._inboxes is not None:
            self._inboxes.start()
        self._publisher.start()
        self._subscription.connection.start()
        # Send several heartbeats per timeout, so that one late heartbeat does not drop the link.
        start_aligned(self._poll_loop, min(POLL_INTERVAL_S, self._silent_s / 4))

    def stop(self) -> Deferred[None]:
        """Announce the shutdown and disconnect.

        The process must not exit before the Deferred fires, or the other nodes will take it for crashed.
        """
        if self._poll_loop.running:
            self._poll_loop.stop()
        self._stopped = True
        self._receiver = None
        announced = self._announce()
        announced.addTimeout(SHUTDOWN_TIMEOUT_S, self._clock, onTimeoutCancel=_report_unconfirmed_shutdown)
        return announced.addCallback(lambda _: self._disconnect())

    def _disconnect(self) -> None:
        if self._inboxes is not None:
            self._inboxes.stop()
        for connection in (self._publisher, self._subscription.connection):
            connection.stop().addErrback(
                lambda failure: log.failure("closing the connection to redis", failure=failure)
            )

    # --- INodeTransport ---------------------------------------------------------------------------------------------

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Publish ``frame`` to ``node``. Return False if there is no link or the send buffer is full."""
        peer = self._peers.get(node)
        if peer is None or not peer.up or self.waiting + len(frame) > self._queue_bytes_max:
            return False

        size = len(frame)
        self.waiting += size
        if self._inboxes is not None and peer.chosen_inbox:
            sent = self._inboxes.publish(peer.chosen_inbox, _HEADER.pack(self.node, peer.link_generation) + frame)
            peer.last_frame = sent.addBoth(self._published_on_shard, node, peer.link_generation, size)
            return True

        sent = self._publish(f"to:{peer.inbox}", _HEADER.pack(self.node, self._publisher_generation) + frame)
        peer.last_frame = sent.addCallbacks(
            partial(self._published, node, peer.inbox, size), partial(self._publish_failed, size)
        )
        return True

    def when_accepted(self, node: int, callback: Callable[[bool], object]) -> None:
        """Call ``callback`` with whether Redis has accepted the frame that was just sent to ``node``."""

        def report(is_accepted: bool | None) -> bool:
            callback(bool(is_accepted))
            return bool(is_accepted)

        peer = self._peers.get(node)
        if peer is None:
            callback(False)
        else:
            peer.last_frame.addCallback(report)

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the number of bytes that Redis has not acknowledged yet.

        This is the total for all peers, because they share one connection.
        """
        peer = self._peers.get(node)
        return self.waiting if peer is not None and peer.up else 0

    def drop(self, node: int) -> None:
        """Do nothing; peers are removed when they stop or time out."""

    def _publish(self, name: str, content: bytes) -> Any:
        if self._publisher.cluster:
            return self._publisher.execute("SPUBLISH", f"{cluster_prefix(self._names)}:{name}", content)
        return self._commands.execute("", ("PUBLISH", f"{self._names}:{name}", content), durable=False)

    def _published(self, node: int, inbox: str, size: int, recipients: int) -> bool:
        """Handle the reply to PUBLISH, dropping the link if the frame had no recipients. Return True."""
        self.waiting -= size
        if recipients == 0:
            self._unlink(node, inbox)
        return True

    def _published_on_shard(self, recipients: int | Failure, node: int, generation: int, size: int) -> bool:
        """Drop the link if the frame may be lost, and return whether Redis has accepted the frame.

        The peer's next announcement restores the link, on a working shard.
        """
        self.waiting -= size
        if isinstance(recipients, Failure):
            recipients.trap(RedisError)
            if not recipients.check(NotConnected) and self._log_throttle.check("refused") is not None:
                log.warn("cannot publish to redis: {why}", why=recipients.getErrorMessage())
        elif recipients:
            return True
        peer = self._peers.get(node)
        if peer is not None and peer.link_generation == generation:
            self._unlink(node, peer.inbox)
        return not isinstance(recipients, Failure)

    def _publish_failed(self, size: int, failure: Failure) -> None:
        self.waiting -= size
        if failure.check(NotConnected):
            return
        if self._publisher.cluster:
            self._publisher.drop(failure.getErrorMessage())  # the slot has moved, and no frame may follow a lost one
        elif self._log_throttle.check("refused") is not None:
            log.error("cannot publish to redis: {why}", why=failure.getErrorMessage())

    # --- scripts that publish frames on a single server --------------------------------------------------------------

    @property
    def replication_id(self) -> str:
        """The replication ID of the server on which ``run_script`` runs."""
        return replication_id_of(self._publisher.info)

    @property
    def frame_header(self) -> bytes:
        """The bytes that must precede each frame."""
        return _HEADER.pack(self.node, self._publisher_generation)

    def find_inbox(self, node: int) -> str:
        """Return the pub/sub channel for the frames to ``node``, or "" if it has no link through Redis."""
        peer = self._peers.get(node)
        return f"{self._names}:to:{peer.inbox}" if peer is not None and peer.up else ""

    def run_script(self, words: tuple[Word, ...], size: int) -> Deferred[Any]:
        """Run a script with ``size`` bytes of records, in order with other frames. Its result is None if it fails."""

        def succeeded(reply: object) -> object:
            self.waiting -= size
            return reply

        self.waiting += size
        reply = self._commands.execute("", words, durable=False)
        return reply.addCallbacks(succeeded, partial(self._publish_failed, size))

    def report_unreceived(self, node: int, channel: str) -> None:
        """Drop the link to ``node``, because a script's frame had no recipients on a channel from ``find_inbox``."""
        self._unlink(node, channel.rpartition(":")[2])

    # --- the publisher connection -----------------------------------------------------------------------------------

    def _publisher_up(self, protocol: object) -> None:
        self._publisher_generation += 1
        self._bring_up_links()

    def _bring_up_links(self) -> None:
        """Announce this node and bring up the links, provided that both connections are ready."""
        self._own_heartbeat_at = self._clock.seconds()
        self._announce()
        for node in list(self._peers):
            self._link(node)

    def _inboxes_changed(self) -> None:
        if not self._stopped:
            self._bring_up_links()

    def _report_interruption(self) -> None:
        if self.is_working:
            self.is_working = False
            for callback in self.on_interrupted:
                callback()

    def _publisher_down(self) -> None:
        self._report_interruption()
        for node, peer in list(self._peers.items()):
            self._unlink(node, peer.inbox)

    def _announce(self) -> Deferred[None]:
        """Announce this node's number and inbox, if it is connected. The Deferred fires when Redis has responded."""
        if self._publisher.protocol is None or not self._subscription.name:
            return succeed(None)

        inbox = "" if self._stopped else self._subscription.name
        shard_inboxes = self._inboxes.names if self._inboxes is not None and self._publisher.cluster else None
        announcement = StoreAnnouncement(VERSIONS, self.node, inbox, self._shares_store, shard_inboxes)
        reply = self._publish("nodes", msgspec.msgpack.encode(announcement))
        reply.addCallbacks(self._announced, partial(self._publish_failed, 0))
        finished: Deferred[None] = Deferred()
        reply.chainDeferred(finished)  # Cancelling ``finished`` leaves txredisapi's queue of replies intact.
        return finished

    def _announced(self, recipients: int) -> None:
        self._subscriber_count = recipients

    # --- the subscriber connection ----------------------------------------------------------------------------------

    def _received(self, channel: bytes, content: bytes) -> None:
        handler = self._extra_channels.get(channel)
        if handler is not None:
            handler(content)
            return
        if not channel.startswith(self._link_channel_prefixes):
            return  # Another user of the connection has just unsubscribed from it.
        if channel.endswith(b":nodes"):
            self._on_announcement(content)
        else:
            self._frame_received(content)

    def _frame_received(self, content: bytes) -> None:
        if len(content) <= _HEADER.size:
            return  # It is malformed.

        node, generation = _HEADER.unpack_from(content)
        peer = self._touch_peer(node)
        if peer is None or generation < peer.publisher_generation or self._receiver is None:
            return  # It comes from an unknown node or a stale link.

        peer.publisher_generation = generation
        try:
            self._receiver.received(node, content[_HEADER.size :])
        except RemoteProtocolError as error:
            if self._log_throttle.check("frame") is not None:
                log.error("a node that shares the redis sent an unreadable message: {error}", error=error)
            self._subscription.connection.abort()  # a new inbox resets all links

    # --- the other nodes --------------------------------------------------------------------------------------------

    def _on_announcement(self, content: bytes) -> None:
        try:
            if not msgspec.msgpack.decode(content, type=NodeAnnouncement).check_version(self.incompatible_nodes):
                return
            announcement = msgspec.msgpack.decode(content, type=StoreAnnouncement)
        except msgspec.DecodeError as error:
            if self._log_throttle.check("here") is not None:
                name = f"{self._names}:nodes"
                log.error("{name} in redis has a message not sent by a node: {error}", name=name, error=error)
            return

        if announcement.node == self.node:
            self.is_working = self._publisher.protocol is not None
            self._own_heartbeat_at = self._clock.seconds()
        if node_of(announcement.node) == node_of(self.node):
            return

        if not announcement.inbox:
            # The peer is shutting down. It may say so twice, and a frame without recipients may have cleared its inbox.
            self._forget_peer(announcement.node)
            return

        peer = self._touch_peer(announcement.node)
        if peer is None:
            return
        peer.has_announced = True
        peer.shares_store = announcement.shares_store
        peer.shard_inboxes = announcement.shard_inboxes
        if peer.chosen_inbox and peer.chosen_inbox not in (peer.shard_inboxes or ()):
            self._unlink(announcement.node, peer.inbox)
        if peer.inbox != announcement.inbox:
            self._unlink(announcement.node, peer.inbox)
            peer.inbox = announcement.inbox
            self._announce()  # so that the peer need not wait for our next heartbeat
        self._link(announcement.node)

    def _touch_peer(self, node: int) -> RedisPeer | None:
        """Find or create a peer and mark it as alive. Return None if there are too many."""
        peer = self._peers.get(node)
        if peer is None:
            if len({node_of(process) for process in (*self._peers, node)}) > self._nodes_max:
                self._ignored_node_at = self._clock.seconds()
                if self._log_throttle.check("many") is not None:
                    log.error(
                        "more than {most} other nodes share the redis (redis.nodes_max); this node ignores the others",
                        most=self._nodes_max,
                    )
                return None
            peer = self._peers[node] = RedisPeer()
        peer.last_seen_at = self._clock.seconds()
        return peer

    def _forget_peer(self, node: int) -> None:
        if node in self._peers:
            self._unlink(node, self._peers[node].inbox)
            del self._peers[node]

    def _link(self, node: int) -> None:
        peer = self._peers[node]
        is_connected = self._publisher.protocol is not None and self._subscription.name
        if not is_connected or not peer.inbox or peer.up or self._receiver is None:
            return

        if self._inboxes is not None and peer.shard_inboxes is not None:
            in_use = [other.chosen_inbox for other in self._peers.values() if other.chosen_inbox]
            peer.chosen_inbox = self._inboxes.choose(peer.shard_inboxes, in_use)
            if not peer.chosen_inbox:
                return
            peer.link_generation = max(peer.link_generation + 1, _generation_from_clock())
        peer.up = True
        self._receiver.linked(node)

    def _unlink(self, node: int, inbox: str) -> None:
        """Mark the link to ``node`` as down, provided that the node's inbox is still named ``inbox``."""
        peer = self._peers.get(node)
        if peer is not None and peer.inbox == inbox and peer.up:
            peer.up = False
            if self._publisher.protocol is not None and not peer.chosen_inbox:
                peer.inbox = ""
            peer.chosen_inbox = ""
            if self._receiver is not None:
                self._receiver.unlinked(node)

    def _poll(self) -> None:
        """Send a heartbeat and drop silent peers. Reconnect if this node has stopped receiving its own heartbeats."""
        now = self._clock.seconds()
        is_cut_off = now - self._own_heartbeat_at > self._silent_s
        if is_cut_off:
            self.missing_nodes.wait_for_return(self._silent_s)
            reason = f"no answer for {self._silent_s:g} s"
            since_poll_s = now - self._polled_at
            if since_poll_s > self._silent_s:
                reason = f"this process was paused or blocked for about {since_poll_s:.0f} s"
            for connection in (self._publisher, self._subscription.connection):
                connection.drop(reason)

        if self._inboxes is not None:
            self._inboxes.poll()
        self._announce()
        for node, peer in list(self._peers.items()):
            if now - peer.last_seen_at > self._silent_s:
                # A frame on another shard can arrive after its sender's last announcement.
                if peer.has_announced and not is_cut_off:
                    log.warn("node {node} is silent: it has crashed, or Redis does not carry its messages", node=node)
                self._forget_peer(node)
                self.missing_nodes.record_loss(peer.node_count)
        self.missing_nodes.record_running(len(set(map(node_of, self._peers))))

        linked_count = len({node_of(node) for node, peer in self._peers.items() if peer.up})
        for peer in self._peers.values():
            if peer.up and peer.last_seen_at >= self._polled_at:
                peer.node_count = linked_count
        self._polled_at = now
