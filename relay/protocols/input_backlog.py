"""Ends a connection's turn once its input has caused enough work, and handles the rest in later turns.

The reactor limits how many bytes a connection gets in one iteration, but a few kilobytes of publications to a large
channel can cause millions of deliveries. The decrypted input is therefore passed to the protocol in portions, and the
deliveries are counted after each. A message reaches at most the sessions of its realm, so their number determines the
size of the first portion. In a small realm, reads are never divided.

If a connection's input has caused few deliveries, its next read is handled whole, and counted again. It may turn to a
large channel at any time, so that is done only as far as the realm's largest channel allows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay.util.scheduler import SLICE_S
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.flush_backlog import FlushBacklog
    from relay.core.sessions.session import Session
    from relay.protocols.peer import Peer

DELIVERIES_PER_TURN: Final = 200_000
"""A turn ends after this many deliveries, or after ``SLICE_S``. The time alone would miss the cost of sending."""
MESSAGE_BYTES: Final = 100
"""The assumed size of a small publication."""
EVENT_BYTES: Final = 250
"""The size of a small event with its envelope. Encrypting and sending this much counts as one delivery."""
PORTION_BYTES_MIN: Final = 512
GROWTH_MAX: Final = 8
"""While portions cause hardly any deliveries, their size doubles, up to this multiple of the first."""
WHOLE_READ_LIMIT: Final = GROWTH_MAX * DELIVERIES_PER_TURN * MESSAGE_BYTES
"""The limit on a whole read's size times the size of the largest channel. A grown portion risks as much."""
STALLED_WEIGHT: Final = 30
"""Holding a frame for a client that is not reading costs about as much as this many ordinary deliveries."""


def weigh_audience(session: Session, receivers: int) -> int:
    """Return the most that a message to some receivers can cost, in ordinary deliveries."""
    return receivers + STALLED_WEIGHT * min(receivers, len(session.hub.flusher.stalled))


def portion_bytes_for(session: Session) -> int:
    """Return how much of a session's input would fill a turn if every message went to its whole realm."""
    messages = DELIVERIES_PER_TURN // max(1, weigh_audience(session, len(session.realm.sessions)))
    return max(PORTION_BYTES_MIN, messages * MESSAGE_BYTES)


def count_deliveries(hub: Hub, handle: Callable[[bytes], None], data: bytes) -> int:
    """Call ``handle`` with ``data``, and return the deliveries that it causes. Large events count as several."""
    metrics = hub.metrics
    delivered_before = metrics.delivered
    bytes_before = metrics.bytes_out[kinds.EVENT]
    handle(data)
    event_bytes = metrics.bytes_out[kinds.EVENT] - bytes_before
    return max(metrics.delivered - delivered_before, event_bytes // EVENT_BYTES)


class InputBacklog:
    """The input of one connection that has been read but not handled. The connection is paused while it waits.

    Args:
        handle: Decodes and handles a portion.
        on_empty: Called when all input has been handled, with whether it had small audiences.
    """

    __slots__ = (
        "_data",
        "_deliveries",
        "_flushes",
        "_handle",
        "_hub",
        "_offset",
        "_on_empty",
        "_peer",
        "_portion_bytes",
    )

    def __init__(
        self,
        session: Session,
        peer: Peer,
        flushes: FlushBacklog,
        handle: Callable[[bytes], None],
        on_empty: Callable[[bool], None],
    ) -> None:
        self._hub = session.hub
        self._portion_bytes = portion_bytes_for(session)
        self._peer = peer
        self._flushes = flushes
        self._handle = handle
        self._on_empty = on_empty
        self._data = b""
        self._offset = 0
        self._deliveries = 0

    def start(self, data: bytes) -> None:
        """Start handling ``data``, at once unless the node is behind with sending."""
        self._data = data
        if self._flushes.is_behind:
            self._wait()
        else:
            self._take_turn()

    def append(self, data: bytes) -> None:
        """Add data that the transport had already read when it was paused."""
        self._data += data

    def handle_all(self) -> None:
        """Handle the remaining input now, because the connection is closing."""
        if self._offset < len(self._data):
            self._handle_next(len(self._data))

    def _handle_next(self, size: int) -> int:
        portion = self._data[self._offset : self._offset + size]
        self._offset += len(portion)
        return count_deliveries(self._hub, self._handle, portion)

    def _take_turn(self) -> bool:
        """Handle portions until the input or the turn ends, and return whether the turn was used up."""
        hub = self._hub
        deadline = hub.clock.seconds() + SLICE_S
        deliveries = 0
        size = self._portion_bytes
        is_used_up = False
        while self._offset < len(self._data):
            if is_used_up:
                self._wait()
                return True

            caused = self._handle_next(size)
            deliveries += caused
            self._deliveries += caused
            is_used_up = deliveries >= DELIVERIES_PER_TURN or hub.clock.seconds() > deadline
            if caused < size:  # Less than one delivery per byte means that the audiences are small.
                size = min(2 * size, GROWTH_MAX * self._portion_bytes)
            else:
                size = self._portion_bytes

        self._on_empty(self._deliveries < len(self._data))
        self._peer.resume("turn")
        return is_used_up

    def _wait(self) -> None:
        self._peer.pause("turn")
        # Queue up only after this iteration's flush, so that the next turn waits for the output of this one.
        self._hub.flusher.at_turn_end(partial(self._flushes.wait_for_turn, self._take_turn))
