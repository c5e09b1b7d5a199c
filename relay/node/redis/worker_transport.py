"""Links a worker to the other workers of its node over Unix sockets, and to all other processes through Redis."""

from __future__ import annotations

from collections.abc import Callable

from zope.interface import implementer

from relay.interfaces import INodeTransport, IRaftReceiver
from relay.internode.worker_transport import ReceiverCallbacks
from relay.redis.transport import RedisTransport
from relay.util.node_ids import NodeId
from relay.wire.internode import node_of, process_of, worker_of


@implementer(INodeTransport)
class RedisWorkerTransport:
    """Chooses the transport for each process. Call ``join`` before the first reactor iteration."""

    _local: INodeTransport

    def __init__(self, node: NodeId, redis: RedisTransport) -> None:
        self._node = node
        self._redis = redis

    def join(self, local: INodeTransport, receiver: IRaftReceiver) -> IRaftReceiver:
        """Attach the transport to the local workers, on which worker ``n`` has the number ``n + 1``.

        Return the receiver for that transport, which translates the numbers for ``receiver``.
        """
        self._local = local
        return ReceiverCallbacks(
            lambda number: receiver.linked(process_of(self._node, number - 1)),
            lambda number: receiver.unlinked(process_of(self._node, number - 1)),
            lambda number, frame: receiver.received(process_of(self._node, number - 1), frame),
        )

    def send(self, node: NodeId, lane: int, frame: bytes) -> bool:
        """Queue a frame for a process."""
        if node_of(node) == self._node:
            return self._local.send(worker_of(node) + 1, lane, frame)
        return self._redis.send(node, lane, frame)

    def when_accepted(self, node: NodeId, callback: Callable[[bool], object]) -> None:
        """Call ``callback`` with whether Redis has accepted the frame that was just sent, if it goes through Redis."""
        if node_of(node) == self._node:
            callback(True)
        else:
            self._redis.when_accepted(node, callback)

    def waiting_bytes(self, node: NodeId, lane: int) -> int:
        """Return the number of bytes that are queued for a process."""
        if node_of(node) == self._node:
            return self._local.waiting_bytes(worker_of(node) + 1, lane)
        return self._redis.waiting_bytes(node, lane)

    def drop(self, node: NodeId) -> None:
        """Do nothing; peers are removed when they stop or time out."""
