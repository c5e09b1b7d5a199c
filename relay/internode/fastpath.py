"""Passes other nodes' events, pushes, calls and replies to the C fast path (``relay/core/fastpath/arrivals.c``).

All records that the C code does not handle, including malformed ones, go to ``InboundDispatcher`` in their original
order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import RemoteProtocolError
from relay.interfaces import ILocalNode
from relay.internode import codec
from relay.internode.inbound import InboundDispatcher
from relay.internode.peers import PeerNode
from relay.internode.remote_calls import RemoteCalls
from relay.wire.internode import Target

log = Logger()

_TARGET: Final = msgspec.msgpack.Decoder(Target)


class DecodeCache[T](dict[bytes, T | None]):
    """A cache of the results of ``read``, keyed by the input bytes.

    The cache is cleared when it is full. Looking up malformed input returns None.
    """

    def __init__(self, read: Callable[[bytes], T | None]) -> None:
        self._read = read

    def __missing__(self, packed: bytes) -> T | None:
        try:
            decoded = self._read(packed)
        except RemoteProtocolError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
        if len(self) >= codec.CACHED_ORIGINS_MAX:
            self.clear()
        self[packed] = decoded
        return decoded


class FastPathArrivals:
    """Splits each incoming batch between the compiled function ``arrive`` and the ``InboundDispatcher``."""

    def __init__(
        self,
        arrive: Callable[..., tuple[int, int]],
        arrivals: InboundDispatcher,
        calls: RemoteCalls,
        local_node: ILocalNode,
    ) -> None:
        self._local_node = local_node
        self._source = local_node.source
        self._dispatch_compiled = arrive
        self._dispatcher = arrivals
        self._calls = calls
        self._origins = DecodeCache(codec.read_origin)
        self._targets = DecodeCache(_decode_simple_target)

    def dispatch(self, peer: PeerNode, frame: bytes) -> None:
        """Handle all records of a batch in order. Raises ``RemoteProtocolError``."""
        link = self._calls.link_to(peer)
        size = len(frame)
        offset = 1  # skip the frame's kind
        while offset < size:
            if self._local_node.fenced():  # the compiled code would deliver late messages
                unhandled_start = offset
                offset = size
            else:
                self._source.node = link.node  # a migrating receiver needs to know where an event came from
                try:
                    unhandled_start, offset = self._dispatch_compiled(
                        link, frame, offset, self._origins, self._targets, self._delivery_failed
                    )
                finally:
                    self._source.node = 0

            if unhandled_start < offset:
                is_whole_frame = offset - unhandled_start == size - 1
                unhandled = frame if is_whole_frame else codec.join_records([frame[unhandled_start:offset]])
                self._dispatcher.dispatch(peer, unhandled)

    def _delivery_failed(self, error: Exception) -> None:
        self._dispatcher.failed += 1
        log.failure("delivering a message from another node failed", failure=Failure(error))


def _decode_simple_target(packed: bytes) -> tuple[int, str, int] | None:
    """Return the type, name and deadline of an encoded target, or None if it has any other fields."""
    target = _TARGET.decode(packed)
    is_simple = target == Target(target.what, target.name, deadline_ms=target.deadline_ms)
    return (target.what, target.name, target.deadline_ms) if is_simple else None
