"""Holds the input that waits for a connection's turn, and hands it out until a turn is used up.

``relay.protocols.connection_turn`` explains the limits of a turn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay.util.scheduler import SLICE_S
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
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
LATE_BYTES_MAX: Final = 4 << 20
"""How much input may join a backlog. Only a transport that cannot pause gets that far, and then takes no turns."""

Step = Callable[[], object]
Handler = Callable[[bytes], None]


def weigh_audience(session: Session, receivers: int) -> int:
    """Return the most that a message to some receivers can cost, in ordinary deliveries."""
    return receivers + STALLED_WEIGHT * min(receivers, len(session.hub.flusher.stalled))


def portion_bytes_for(session: Session) -> int:
    """Return how much of a session's input would fill a turn if every message went to its whole realm."""
    messages = DELIVERIES_PER_TURN // max(1, weigh_audience(session, len(session.realm.sessions)))
    return max(PORTION_BYTES_MIN, messages * MESSAGE_BYTES)


def count_deliveries[T](hub: Hub, handle: Callable[[T], None], data: T) -> int:
    """Call ``handle`` with ``data``, and return the deliveries that it causes. Large events count as several."""
    metrics = hub.metrics
    delivered_before = metrics.delivered
    bytes_before = metrics.bytes_out[kinds.EVENT]
    handle(data)
    event_bytes = metrics.bytes_out[kinds.EVENT] - bytes_before
    return max(metrics.delivered - delivered_before, event_bytes // EVENT_BYTES)


class InputBacklog:
    """The input of one connection that has been read but not handled. The connection is paused while it waits.

    Its steps come before its bytes.

    Args:
        peer: What to pause, or None if the transport would drop the input that arrives meanwhile.
        run: Runs a step or a portion in the protocol.
        on_empty: Called when all input has been handled, with whether it had small audiences.
    """

    __slots__ = (
        "_data",
        "_deliveries",
        "_handle",
        "_hub",
        "_late_bytes",
        "_offset",
        "_on_empty",
        "_peer",
        "_portion_bytes",
        "_postponed_count",
        "_run",
        "_steps",
    )

    def __init__(
        self, session: Session, peer: Peer | None, run: Callable[[Step], None], on_empty: Callable[[bool], None]
    ) -> None:
        self._hub = session.hub
        self._portion_bytes = portion_bytes_for(session)
        self._peer = peer
        self._run = run
        self._on_empty = on_empty
        self._steps: deque[Step] = deque()
        self._postponed_count = 0  # The steps that the latest step or portion has left.
        self._handle: Handler | None = None
        self._data = b""
        self._offset = 0
        self._late_bytes = 0
        self._deliveries = 0

    def start(self, handle: Handler, data: bytes) -> None:
        """Start passing ``data`` to ``handle``, at once unless the node is behind with sending."""
        self._handle = handle
        self._data = data
        flushes = self._hub.flusher.backlog
        if flushes is not None and flushes.is_behind:
            self.wait()
        else:
            self._take_turn()

    def wait(self) -> None:
        """Pause the connection until its next turn."""
        if self._peer is not None:
            self._peer.pause("turn")
        self._hub.turns.wait(self._take_turn)

    def postpone(self, step: Step) -> None:
        """Add the rest of an interrupted loop. It follows the rest of its inner loops, and precedes all other input."""
        self._steps.insert(self._postponed_count, step)
        self._postponed_count += 1

    def append(self, handle: Handler, data: bytes, is_divisible: bool) -> None:
        """Add data that has arrived in spite of the pause. Unless it is divisible, ``handle`` gets it whole."""
        self._late_bytes += len(data)
        if is_divisible:
            self._handle = handle
            self._data += data
        else:
            self._steps.append(partial(handle, data))
            self._late_bytes += MESSAGE_BYTES  # Even an empty step takes memory.

    def handle_excess(self, connection: object) -> None:
        """Handle all input now if more than ``LATE_BYTES_MAX`` have been appended."""
        if self._late_bytes <= LATE_BYTES_MAX:
            return
        while self._has_input():
            self._hub.turns.extend(connection)
            self._handle_next(len(self._data))
        self._data = b""
        self._offset = self._late_bytes = 0

    def _has_input(self) -> bool:
        return bool(self._steps) or self._offset < len(self._data)

    def _handle_next(self, size: int) -> int:
        """Run the next step, or else handle ``size`` bytes. Return the deliveries that this causes."""
        if self._steps:
            step = self._steps.popleft()
        else:
            assert self._handle is not None
            portion = self._data[self._offset : self._offset + size]
            self._offset += len(portion)
            step = partial(self._handle, portion)
        self._postponed_count = 0
        return count_deliveries(self._hub, self._run, step)

    def _take_turn(self) -> bool:
        """Handle steps and portions until the input or the turn ends, and return whether the turn was used up."""
        hub = self._hub
        deadline = hub.clock.seconds() + SLICE_S
        deliveries = 0
        size = self._portion_bytes
        is_used_up = False
        while self._has_input():
            if is_used_up:
                self.wait()
                return True

            caused = self._handle_next(size)
            deliveries += caused
            self._deliveries += caused
            is_time_up = self._postponed_count > 0 or hub.clock.seconds() > deadline
            is_used_up = is_time_up or deliveries >= DELIVERIES_PER_TURN
            if caused < size:  # Less than one delivery per byte means that the audiences are small.
                size = min(2 * size, GROWTH_MAX * self._portion_bytes)
            else:
                size = self._portion_bytes

        self._on_empty(self._deliveries < len(self._data))
        if self._peer is not None:
            self._peer.resume("turn")
        return is_used_up
