"""A node that takes less than is sent to it.

From half of ``queue_bytes_max`` on, who sends to it is read no further for a moment. When that is full, events are left
out for the node; of those with ``latest`` the newest of each key leaves as soon as there is room.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from relay.cluster.routing.batcher import RecordBatcher
from relay.cluster.routing.peers import PeerNode
from relay.util.timer_wheel import TimerWheel
from relay.wire.kinds import LATEST
from relay.wire.message import Message, latest_key

PACE_S: Final = 0.1
"""The longest that a client is read no further because of a link."""
LATEST_MAX: Final = 10_000
"""Keys of which the newest event is kept for a node."""


class PeerBackpressure:
    """One per node."""

    def __init__(self, post: RecordBatcher, queue_bytes_max: int, wheel: TimerWheel) -> None:
        self.paced = 0  # how often a client was read no further
        self._post = post
        self._queue_bytes_max = queue_bytes_max
        self._wheel = wheel
        self._paused: dict[Any, None] = {}

    def has_room(self, neighbour: PeerNode, message: Message, record: bytes, sender: Any) -> bool:
        """Whether ``record`` may wait for a node for which something waits already.

        Any: the core's ``Session``, or None.
        """
        waiting = self._post.waiting_bytes(neighbour)
        if waiting * 2 > self._queue_bytes_max and sender is not None and sender.peer is not None:
            self._pace(sender.peer)
        if not waiting or waiting + len(record) <= self._queue_bytes_max:
            return True
        if message.flags & LATEST and len(neighbour.latest) < LATEST_MAX:
            if not neighbour.latest:
                self._wheel.after(PACE_S, partial(self._catch_up, neighbour))
            neighbour.latest[latest_key(message) or ""] = record
        return False

    def _catch_up(self, neighbour: PeerNode) -> None:
        """Send the newest of what had no room."""
        if self._post.waiting_bytes(neighbour) * 2 > self._queue_bytes_max:
            self._wheel.after(PACE_S, partial(self._catch_up, neighbour))
            return
        latest, neighbour.latest = neighbour.latest, {}
        for record in latest.values():
            self._post.send(neighbour, record)

    def _pace(self, peer: Any) -> None:
        if not self._paused:
            self._wheel.after(PACE_S, self._go_on)
        if peer not in self._paused:
            self.paced += 1
            self._paused[peer] = None
            peer.pause("link")

    def _go_on(self) -> None:
        paused, self._paused = self._paused, {}
        for peer in paused:
            peer.resume("link")
