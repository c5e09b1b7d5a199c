"""Decides whether a connection's input is handled at once, in portions, or in a later turn.

    DIRECT ───────▶ INTERRUPTED    the time is up, or a read above the portion size goes to the backlog
    DIRECT ───────▶ PORTIONED      such a read may be one portion (see below)
    INTERRUPTED ──▶ PORTIONED      the backlog hands out a portion or a step, in this turn or a later one
    PORTIONED ────▶ INTERRUPTED    the backlog's portion or step is done, or the time is up
    either ───────▶ DIRECT         no input is left

Three limits govern a turn:

- **Time** is sampled between two frames (``relay.core.turns``). Each loop that is interrupted *postpones* a step, which
  continues it. Nothing more is decoded meanwhile, so it is as if the rest of the read had arrived later.
- **Deliveries** are counted after each portion. The time misses the cost of sending, which comes at the end of the
  iteration, and a few kilobytes of publications to a large channel can cause millions of deliveries.
- **The portion size** bounds the deliveries between two counts. A message reaches at most the sessions of its realm, so
  their number determines the size. In a small realm, reads are never divided.

If a connection's input has caused few deliveries, its next read is one portion, and is counted again. It may turn to a
large channel at any time, so that is done only as far as the realm's largest channel allows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from relay.protocols.input_backlog import (
    PORTION_BYTES_MIN,
    WHOLE_READ_LIMIT,
    Handler,
    InputBacklog,
    Step,
    count_deliveries,
    portion_bytes_for,
    weigh_audience,
)

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.core.turns import TurnTimer
    from relay.protocols.stream import StreamProtocol

# These are not an enum, because the state can change with every read.
DIRECT: Final = "direct"
"""No input is waiting. A read up to the portion size is handled at once."""
PORTIONED: Final = "portioned"
"""The protocol is handling a portion or a postponed step, which must not be divided or queued again."""
INTERRUPTED: Final = "interrupted"
"""Input is waiting in the backlog, and nothing may overtake it."""
State = Literal["direct", "portioned", "interrupted"]

_ANY_SIZE: Final = 2**30 - 1
"""Larger than any read, and small enough for CPython's fast comparison of integers."""
_NO_SIZE: Final = -1
"""Smaller than any read, even an empty one."""
_PORTION_VALID_S: Final = 0.5
"""How long a connection relies on its portion size, which shrinks as its realm grows."""


class ConnectionTurn:
    """The state of one connection's turn. Until ``enable`` is called, all input is handled at once.

    The methods take the protocol as an argument, because a reference to it would be a cycle, which would keep closed
    connections in memory until the next garbage collection.

    Attributes:
        direct_bytes_max: ``dataReceived`` must offer any larger input to ``take_input``. Only ``_enter`` sets it.
        timer: The node's timer, or None if this connection's turns are not timed.
    """

    __slots__ = (
        "_backlog",
        "_has_small_audiences",
        "_is_divisible",
        "_portion_bytes",
        "_state",
        "direct_bytes_max",
        "timer",
    )

    def __init__(self) -> None:
        self.timer: TurnTimer | None = None
        self._backlog: InputBacklog | None = None
        self._is_divisible = False
        self._has_small_audiences = False
        self._portion_bytes = PORTION_BYTES_MIN
        self._enter(DIRECT)

    def enable(self, timer: TurnTimer | None, is_divisible: bool) -> None:
        """Start taking turns; see ``StreamProtocol.enable_turns``."""
        self.timer = timer
        self._is_divisible = is_divisible
        self._enter(DIRECT)

    def _enter(self, state: State) -> None:
        """Set the state, and derive from it the one integer that ``dataReceived`` compares."""
        self._state = state
        if state == INTERRUPTED:
            self.direct_bytes_max = _NO_SIZE
        elif state == DIRECT and self._is_divisible:
            self.direct_bytes_max = self._portion_bytes
        else:
            self.direct_bytes_max = _ANY_SIZE

    @property
    def is_interrupted(self) -> bool:
        """Whether the turn has ended. If an inner loop has ended it, its callers must ``postpone`` their rest too."""
        return self._state == INTERRUPTED

    @property
    def has_backlog(self) -> bool:
        """Whether some input has been read, but not handled."""
        return self._backlog is not None

    # --- time -------------------------------------------------------------------------------------------------------

    def start_timing(self, protocol: StreamProtocol) -> None:
        """Time the turn from now, rather than by samples. Call this before handling input that may take long."""
        if self.timer is not None:
            self.timer.begin(protocol.connection)

    def end_if_over(self, protocol: StreamProtocol) -> bool:
        """Return whether the turn's time is up. If it is, the caller must ``postpone`` the rest of its work."""
        if self.timer is None or not self.timer.is_over(protocol.connection):
            return False
        session = getattr(protocol.connection, "session", None)
        if session is None:
            return False
        self._enter(INTERRUPTED)
        if self._backlog is None:
            self._create_backlog(protocol, session).wait()
        return True

    def postpone(self, function: Callable[..., object], *args: object) -> None:
        """Call ``function`` in a later turn, after what this turn has already postponed."""
        assert self._backlog is not None
        self._backlog.postpone(partial(function, *args))

    # --- portions and deliveries ------------------------------------------------------------------------------------

    def take_input(self, protocol: StreamProtocol, data: bytes, handle: Handler) -> bool:
        """Pass ``data`` to ``handle`` in portions, now or later. Return False if the caller should handle it itself."""
        if self._backlog is not None:
            self._backlog.append(handle, data, self._is_divisible)
            self._backlog.handle_excess(protocol.connection)
            return True

        session = getattr(protocol.connection, "session", None)
        if session is None:
            return False
        if self._may_be_one_portion(session, len(data)):
            self._enter(PORTIONED)
            deliveries = count_deliveries(session.hub, handle, data)
            # Compiled code would take ``_backlog`` to be still None, because it was before the input was handled.
            if not self.has_backlog:  # Otherwise the time was up, and the state is INTERRUPTED.
                self._return_to_direct(has_small_audiences=deliveries < len(data))
            return True

        portion_bytes = portion_bytes_for(session)
        if len(data) <= portion_bytes:
            # Working this out for every read would add several percent to the cost of a call.
            self._set_portion_size(portion_bytes)
            protocol.after(_PORTION_VALID_S, self._forget_portion_size)
            return False

        if session.hub.flusher.backlog is None:
            return False  # No turn can wait.
        self._enter(INTERRUPTED)
        self._create_backlog(protocol, session).start(handle, data)
        return True

    def _may_be_one_portion(self, session: Session, size: int) -> bool:
        """Return whether a read of ``size`` bytes is unlikely to cause many deliveries, and cannot cause too many."""
        if not self._has_small_audiences:
            return False
        flusher = session.hub.flusher
        audience = session.realm.largest_channel_size
        if flusher.stalled:
            audience = weigh_audience(session, audience)
        flushes = flusher.backlog
        assert flushes is not None  # Only an ``InputBacklog``, which needs it, first finds the audiences small.
        return size * audience <= WHOLE_READ_LIMIT and not (flushes.size and flushes.is_behind)

    def _set_portion_size(self, size: int) -> None:
        self._portion_bytes = size
        self._enter(self._state)

    def _forget_portion_size(self) -> None:
        self._set_portion_size(PORTION_BYTES_MIN)

    def _create_backlog(self, protocol: StreamProtocol, session: Session) -> InputBacklog:
        pausable = None if getattr(protocol.transport, "drops_while_paused", False) else protocol.peer
        self._backlog = InputBacklog(session, pausable, partial(self._run_step, protocol), self._return_to_direct)
        return self._backlog

    def _run_step(self, protocol: StreamProtocol, step: Step) -> None:
        """Run a portion or a postponed step. The backlog then decides whether the turn goes on."""
        if protocol.peer.ended:
            return
        self._enter(PORTIONED)
        self.start_timing(protocol)
        try:
            step()
        except Exception:  # noqa: BLE001 - a bug must not stop the other connections' turns
            protocol.close_after_bug()
        self._enter(INTERRUPTED)

    def _return_to_direct(self, has_small_audiences: bool) -> None:
        """Record that all input has been handled, and whether it caused less than one delivery per byte."""
        self._backlog = None
        self._has_small_audiences = has_small_audiences
        self._portion_bytes = PORTION_BYTES_MIN
        self._enter(DIRECT)
