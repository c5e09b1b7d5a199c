"""Tracks the ReadIndex requests that are waiting for a quorum to confirm the leader (Raft thesis, section 6.4).

To serve a linearizable read, the leader records its commit index. It then sends a round of heartbeats to confirm that
it is still the leader. When a quorum has responded, it answers the request with the recorded index.

The leader numbers the reads from 1 in each term. The ``context`` field of a heartbeat carries the number of the last
waiting read, and a response to that heartbeat acknowledges all reads up to that number. A read is confirmed once a
quorum has acknowledged it. The leader does not use the identifiers that clients choose, because two reads might have
the same identifier. A late response for the older read could then be mistaken for a confirmation of the newer one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from relay.cluster.raft.quorum import EVERY_INDEX, joint_committed_index
from relay.cluster.raft.types import Message

_CONTEXT_BYTES = 8


class ReadOnly:
    """The reads of one term that are waiting for heartbeat responses."""

    __slots__ = ("_acknowledged", "_confirmed", "_waiting", "_waiting_max")

    def __init__(self, waiting_max: int) -> None:
        # The highest read number each node acknowledged; at most _confirmed + len(_waiting).
        self._acknowledged: dict[int, int] = {}
        # (MsgReadIndex, the commit index on arrival), in order. The first has the number _confirmed + 1.
        self._waiting: deque[tuple[Message, int]] = deque()
        self._waiting_max = waiting_max
        # The number of reads confirmed in this term. Never decreases.
        self._confirmed = 0

    def add(self, request: Message, index: int) -> bool:
        """Queue ``request`` to be answered with ``index``. Return False if the queue is full."""
        if len(self._waiting) >= self._waiting_max:
            return False
        self._waiting.append((request, index))
        return True

    def acknowledge(self, node: int, context: bytes) -> None:
        """Record ``node``'s response to a heartbeat that carried ``context``. An outdated response is ignored."""
        if len(context) == _CONTEXT_BYTES:
            number = int.from_bytes(context, "little")
            if number > self._acknowledged.get(node, 0):
                self._acknowledged[node] = number

    def advance(self, incoming: Collection[int], outgoing: Collection[int]) -> list[tuple[Message, int]]:
        """Remove and return the reads that a quorum has confirmed, in order."""
        number = joint_committed_index(incoming, outgoing, self._acknowledged.get)
        if number <= self._confirmed or number == EVERY_INDEX:
            return []
        count = min(number - self._confirmed, len(self._waiting))
        self._confirmed += count
        return [self._waiting.popleft() for _ in range(count)]

    def context(self) -> bytes:
        """Return the context for the next heartbeat: the number of the last waiting read, or b'' if there is none."""
        if not self._waiting:
            return b""
        return (self._confirmed + len(self._waiting)).to_bytes(_CONTEXT_BYTES, "little")
