"""Carries queue requests and their answers between nodes.

Each queue is run by one node, its *leader*. ``QueueTransport`` implements all of ``IQueueRouting`` except what
concerns leadership, which is left to subclasses. It does not track pending requests, because a request that is retried
at a new leader outlives the link on which it was first sent. ``LeaderRequests`` tracks them instead.

Queues rely on one guarantee: either a record arrives, in order, or both nodes learn that they have lost contact. A link
alone does not guarantee that. When the link to a peer is congested, records therefore wait in a backlog for that peer.

In two cases, this node treats a peer as lost although the link is still up: the backlog has overflowed, or the peer has
been silent for too long. The peer cannot notice this by itself, so this node sends ``RESET`` before the next record.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, succeed

from relay.errors import RemoteProtocolError
from relay.internode.codec import QUEUE_REPLY, QUEUE_REQUEST, encode, message_record
from relay.internode.exchange import MessageExchange
from relay.internode.peers import PeerNode
from relay.util.node_ids import NodeId
from relay.wire import kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.cluster.leader import QueueLeader
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.util.timer_wheel import TimerWheel

REQUEST_BYTES_MAX: Final = 0xFFFF
"""The room for a ``QueueRequest`` in a record."""
CLAIMS_BYTES_MAX: Final = 1_048_576
"""The size limit of ``QueueRequest.packed_claims`` after decompression."""
BACKLOG_QUEUES: Final = 16
"""The size limit of a backlog, as a multiple of ``messages.queue_bytes_max``.

With the default settings, the resulting limit is twice ``queue_limits.pending_bytes_max``.
"""
NO_SESSION: Final = "-"
RESET: Final = message_record(b"-", Message(kinds.UNCONSUME), NO_SESSION.encode(), 0, QUEUE_REPLY)
"""A record that tells a peer that this node has dropped all of the peer's requests and consumers."""

_REQUEST: Final = msgspec.msgpack.Decoder(QueueRequest)
_CLAIMS: Final = msgspec.msgpack.Decoder(list[tuple[int, bool]])
"""For each held message, its number of deliveries or 0, and whether its claim is doubtful."""


class _Backlog:
    """The records that are waiting to be sent to one node.

    If a record has to be dropped, the backlog is marked as ``broken``, and all later records are dropped too.
    """

    __slots__ = ("broken", "records", "retry_scheduled", "size")

    def __init__(self, *records: bytes) -> None:
        self.records = deque(records)
        self.size = sum(map(len, records))
        self.broken = False
        self.retry_scheduled = False


class QueueTransport:
    """The queue transport of the node numbered ``node``. Call ``attach`` before the first reactor iteration."""

    _queue_leader: QueueLeader
    _proxy: QueueProxy
    _wheel: TimerWheel

    def __init__(self, node: NodeId, exchange: MessageExchange) -> None:
        self._node = node
        self._exchange = exchange
        self._peers = exchange.peers
        self._backlogs: dict[int, _Backlog] = {}
        self.was_paused_since = self._peers.was_paused_since

    @property
    def own_node(self) -> NodeId:
        """The number of this node."""
        return self._node

    def attach(self, leader: QueueLeader, proxy: QueueProxy, wheel: TimerWheel) -> None:
        """Attach the objects that handle incoming queue records.

        ``leader`` runs the queues that this node leads. ``proxy`` makes queue requests on behalf of this node's
        sessions.
        """
        self._queue_leader = leader
        self._proxy = proxy
        self._wheel = wheel
        self._exchange.inbound.register_queue_handlers(self._request_received, self._answer_received)
        self._exchange.add_peer_callbacks(self._node_lost, self._node_ready)

    def confirm_leadership(self, realm: str, queue: str) -> Deferred[None]:
        """Succeed at once. A subclass must override this if a queue's leader can change."""
        return succeed(None)

    def members(self, realm: str, queue: str) -> Collection[NodeId]:
        """Return no nodes. A subclass must override this if a queue's leader can change."""
        return ()

    def reachable_nodes(self) -> Collection[NodeId]:
        """Return the nodes to which requests can be sent now, including this one."""
        return [self._node, *(peer.node for peer in self._peers.in_mask(self._peers.usable_mask))]

    def ask(self, node: NodeId, realm: str, ask: QueueRequest, message: Message) -> bool:
        """Send a local session's request to ``node``. Return False if it could not be sent."""
        if node == self._node:
            self._queue_leader.handle_request(node, realm, ask, message)
            return True
        return self._send(node, message_record(realm.encode(), message, _encode_request(ask), 0, QUEUE_REQUEST))

    def tell(self, node: NodeId, session: str, message: Message) -> None:
        """Send an answer or a queue message to a session on ``node``."""
        if node == self._node:
            self._proxy.handle_from_leader(node, session, message)
        else:
            self._send(node, message_record(b"-", message, (session or NO_SESSION).encode(), 0, QUEUE_REPLY))

    # --- sending --------------------------------------------------------------------------------------------------

    def _send(self, node: NodeId, record: bytes) -> bool:
        peer = self._usable_peer(node)
        if peer is None:
            return False

        backlog = self._backlogs.get(node)
        if backlog is None:
            if self._has_space(peer):  # fast path
                self._peers.batcher.send(peer, record)
                return True
            backlog = self._backlogs[node] = _Backlog()

        if backlog.size > BACKLOG_QUEUES * self._peers.options.queue_bytes_max:
            backlog.broken = True
        if not backlog.broken:
            backlog.records.append(record)
            backlog.size += len(record)
        self._drain(node)
        return not backlog.broken

    def _usable_peer(self, node: NodeId) -> PeerNode | None:
        peer = self._peers.by_node.get(node)
        return peer if peer is not None and peer.interest.bit & self._peers.usable_mask else None

    def _has_space(self, peer: PeerNode) -> bool:
        """Return whether the link has space for a queue record.

        It has space while at most ``queue_bytes_max`` bytes are waiting to be sent. Published events are dropped before
        they would fill the link beyond that limit, so they cannot starve queue traffic.
        """
        return self._peers.batcher.waiting_bytes(peer) <= self._peers.options.queue_bytes_max

    def _drain(self, node: NodeId) -> None:
        peer = self._usable_peer(node)
        backlog = self._backlogs.get(node)
        if peer is None or backlog is None:
            return

        while backlog.records and self._has_space(peer):
            record = backlog.records.popleft()
            backlog.size -= len(record)
            self._peers.batcher.send(peer, record)

        if not backlog.records and not backlog.broken:
            del self._backlogs[node]
        elif not backlog.retry_scheduled:
            backlog.retry_scheduled = True
            self._wheel.call_later(0, partial(self._retry, node, backlog))

    def _retry(self, node: NodeId, backlog: _Backlog) -> None:
        backlog.retry_scheduled = False
        if backlog.broken and self._backlogs.get(node) is backlog:
            self._node_lost(node)
        self._drain(node)

    # --- receiving ------------------------------------------------------------------------------------------------

    def _request_received(self, node: NodeId, realm: str, packed: bytes, message: Message) -> None:
        try:
            request = _decode_request(packed)
        except (msgspec.DecodeError, ValueError, zlib.error) as error:
            raise RemoteProtocolError(f"a request for a queue that cannot be read: {error}") from None
        self._queue_leader.handle_request(node, realm, request, message)

    def _answer_received(self, node: NodeId, session: str, message: Message) -> None:
        if session == NO_SESSION and message.kind == kinds.UNCONSUME:
            self._report_loss(node)
        else:
            self._proxy.handle_from_leader(node, session, message)

    # --- node loss ------------------------------------------------------------------------------------------------

    def _node_lost(self, node: NodeId) -> None:
        peers = self._peers.by_node
        self._backlogs = {
            other: backlog for other, backlog in self._backlogs.items() if other != node and other in peers
        }
        if node in peers and peers[node].is_linked:  # Otherwise it learns of the loss from the next link.
            self._backlogs[node] = _Backlog(RESET)
        self._report_loss(node)

    def _report_loss(self, node: NodeId) -> None:
        self._proxy.lost(node)
        self._queue_leader.lost(node)

    def _node_ready(self, node: NodeId) -> None:
        self._drain(node)
        self._proxy.holders.node_ready(node)
        self._proxy.schedule_check()


def _encode_request(request: QueueRequest) -> bytes:
    """Encode a request. If it claims thousands of messages, compress the details of those claims."""
    encoded = encode(request)
    if len(encoded) <= REQUEST_BYTES_MAX:
        return encoded

    counts = dict(request.delivery_counts)
    doubtful = set(request.doubtful)
    claims = [(counts.get(number, 0), number in doubtful) for number in request.held]
    bare = msgspec.structs.replace(request, delivery_counts=(), doubtful=())
    encoded = encode(msgspec.structs.replace(bare, packed_claims=zlib.compress(encode(claims))))
    # If the numbers alone fill the record, the leader has to do without the details.
    return encoded if len(encoded) <= REQUEST_BYTES_MAX else encode(bare)


def _decode_request(encoded: bytes) -> QueueRequest:
    request = _REQUEST.decode(encoded)
    if not request.packed_claims:
        return request

    details = _CLAIMS.decode(zlib.decompressobj().decompress(request.packed_claims, CLAIMS_BYTES_MAX))
    claims = list(zip(request.held, details, strict=True))
    return msgspec.structs.replace(
        request,
        delivery_counts=tuple((number, count) for number, (count, _) in claims if count),
        doubtful=tuple(number for number, (_, is_doubtful) in claims if is_doubtful),
        packed_claims=b"",
    )
