"""Backpressure for slow peer nodes.

Each peer has a send queue that holds up to ``queue_bytes_max`` bytes. When the queue is half full, clients that send to
the peer are paused briefly. When it is full, events for the peer are dropped.

An event with the ``latest`` flag supersedes earlier events with the same key. When the queue is full, the newest
``latest`` event for each key is therefore saved instead of dropped, and is sent once there is space.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from relay.internode.batcher import RecordBatcher
from relay.internode.peers import PeerNode
from relay.util.timer_wheel import TimerWheel
from relay.wire.kinds import LATEST
from relay.wire.message import Message, latest_key

PAUSE_S: Final = 0.1
"""The longest time for which a congested link pauses a client."""
LATEST_MAX: Final = 10_000
"""The maximum number of keys whose newest event is saved for one peer."""


class PeerBackpressure:
    """Pauses senders and drops events when the link to a peer node is congested."""

    def __init__(self, batcher: RecordBatcher, queue_bytes_max: int, wheel: TimerWheel) -> None:
        self.pause_count = 0  # the number of times a client was paused
        self._batcher = batcher
        self._queue_bytes_max = queue_bytes_max
        self._wheel = wheel
        self._paused_connections: dict[Any, None] = {}

    def admit_record(
        self, peer_node: PeerNode, message: Message, record: bytes, sender: Any, realm: str = "", target: bytes = b""
    ) -> bool:
        """Return whether ``record`` fits in the send queue of the peer ``peer_node``.

        If the queue is more than half full, also pause ``sender``, the ``Session`` that sent the message.

        If the record does not fit and ``message`` has the ``latest`` flag, the record is saved to be sent later, within
        the limit of ``LATEST_MAX`` keys. It replaces any saved record with the same key, ``realm`` and encoded
        ``target``.
        """
        waiting_bytes = self._batcher.waiting_bytes(peer_node)
        self.pause_if_congested(waiting_bytes, sender)
        if not waiting_bytes or waiting_bytes + len(record) <= self._queue_bytes_max:
            return True

        if record and message.flags & LATEST and len(peer_node.saved_latest_events) < LATEST_MAX:
            if not peer_node.saved_latest_events:
                self._wheel.call_later(PAUSE_S, partial(self._send_saved_events, peer_node))
            peer_node.saved_latest_events[realm, target, latest_key(message)] = record
        return False

    def pause_if_congested(self, waiting_bytes: int, sender: Any) -> None:
        """Pause the session ``sender`` if a queue of ``waiting_bytes`` is more than half full."""
        if waiting_bytes * 2 > self._queue_bytes_max and sender is not None and sender.peer is not None:
            self._pause_sender(sender.peer)

    def _send_saved_events(self, peer_node: PeerNode) -> None:
        """Send the saved ``latest`` events once the queue has drained."""
        if self._batcher.waiting_bytes(peer_node) * 2 > self._queue_bytes_max:
            self._wheel.call_later(PAUSE_S, partial(self._send_saved_events, peer_node))
            return

        latest, peer_node.saved_latest_events = peer_node.saved_latest_events, {}
        for record in latest.values():
            self._batcher.send(peer_node, record)

    def _pause_sender(self, connection: Any) -> None:
        if not self._paused_connections:
            self._wheel.call_later(PAUSE_S, self._resume_senders)
        if connection not in self._paused_connections:
            self.pause_count += 1
            self._paused_connections[connection] = None
            connection.pause("link")

    def _resume_senders(self) -> None:
        paused, self._paused_connections = self._paused_connections, {}
        for connection in paused:
            connection.resume("link")
