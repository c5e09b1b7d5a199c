"""Keeps the send queues, resume buffers and offline messages of all sessions within ``limits.buffer_bytes_max``.

Nothing is counted while messages are delivered. Instead, the process's resident memory is polled, and the buffers are
measured when it has grown. A process that is smaller than its budget cannot have exceeded it, and measures nothing.

If the buffers are too large, they are shed in the order of ``Tier``. ``docs/reference/overload.md`` describes what
that means for clients.

If the buffers grow very fast, all other work pauses until the stalled clients are disconnected. Messages that wait for
about 16 or more offline MQTT sessions at once are outside the budget, and are never moved to disk to free memory.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from enum import IntEnum, auto
from inspect import GEN_CLOSED, getgeneratorstate
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.core.overload import OverloadAction
from relay.core.sessions.session import NO_RESUME_BUFFER, Session
from relay.dialects.base import PersistentSessionState
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.core.sessions.connection import Connection

POLL_S_MAX: Final = 1.0
GROWTH_BYTES_PER_S: Final = 2 << 30
"""The resident memory is read again by the time that it could reach the budget, if it grew at this rate."""
GROWTH_SHARE: Final = 1 / 16
"""The buffers are measured whenever the process has grown by this fraction of the budget."""
INTERVAL_S: Final = 10.0
"""They are also measured this often, because they may fill memory that the process has freed earlier."""
TIGHT_INTERVAL_S: Final = 1.0
"""The interval while more than a quarter of the budget is in use."""
TARGET_SHARE: Final = 3 / 4
"""Once the budget is exceeded, shedding continues until only this fraction of it is in use."""
STALLED_SHARE: Final = 1 / 2
"""Closing and stalled connections are shed once send queues take this fraction, as thousands can fill up at once."""
STALLED_S: Final = 0.5
"""A client that has read none of its backlog for this long is shed before those that are reading."""
OUT_OF_MEMORY: Final = "the node is short of memory for undelivered messages (limits.buffer_bytes_max)"


class Tier(IntEnum):
    """The kinds of buffer, in the order in which they are shed."""

    CLOSING_CONNECTION = auto()
    STALLED_CONNECTION = auto()
    OFFLINE_MESSAGES = auto()
    BORROWING_CONNECTION = auto()
    CONNECTED_RESUME_BUFFER = auto()
    DETACHED_SESSION = auto()
    READING_CONNECTION = auto()


class Holding(NamedTuple):
    """The memory that shedding one connection or session would free."""

    tier: Tier
    size: int
    holder: Connection | Session
    stalled_s: float = 0.0

    def shedding_order(self) -> tuple[int, int, int]:
        """Return a sort key: by tier, then the longest stalled first, then the largest first."""
        return self.tier, -int(self.stalled_s / STALLED_S), -self.size


class MemoryBudget:
    """Measures the buffers of one process, and sheds them when they exceed ``Hub.buffer_bytes_max``."""

    def __init__(self, admission: ConnectionAdmission, resident_bytes: Callable[[], int]) -> None:
        self._admission = admission
        self._hub = admission.hub
        self._resident_bytes = resident_bytes
        self._last_resident_bytes = resident_bytes()
        self._lowest_resident_bytes = 0  # since the last measurement began
        self._due_s = 0.0
        self._job: Generator[None] | None = None

    def start(self) -> None:
        """Start polling. It ends when the hub's timers stop."""
        self._hub.wheel.call_later(0, self._poll)

    def _poll(self) -> None:
        hub = self._hub
        resident = self._resident_bytes()
        headroom = max(0, hub.buffer_bytes_max - resident)
        hub.wheel.call_later(min(headroom / GROWTH_BYTES_PER_S, POLL_S_MAX), self._poll)

        growth = resident - self._last_resident_bytes
        self._last_resident_bytes = resident
        if resident <= hub.buffer_bytes_max:
            hub.metrics.buffer_bytes = 0
            self._lowest_resident_bytes = resident
            return

        self._lowest_resident_bytes = min(self._lowest_resident_bytes, resident)
        has_grown = resident - self._lowest_resident_bytes >= hub.buffer_bytes_max * GROWTH_SHARE
        is_running = self._job is not None and getgeneratorstate(self._job) != GEN_CLOSED
        is_due = not is_running and hub.clock.seconds() >= self._due_s
        if not has_grown and not is_due:
            return

        if self._job is not None:
            self._job.close()  # Its measurements are out of date.
        self._lowest_resident_bytes = resident
        self._job = self._enforce()
        if is_running or growth >= hub.buffer_bytes_max * GROWTH_SHARE:
            # Memory is growing faster than a job in slices proceeds. A stall is better than running out of memory.
            for _ in self._job:
                pass
        else:
            hub.scheduler.run(self._job)

    def _enforce(self) -> Generator[None]:
        """Measure all buffers and shed the excess, one connection or session per step."""
        hub = self._hub
        holdings: list[Holding] = []
        for connection in list(self._admission.connections):
            holdings += self._measure_connection(connection)
            yield
        for session in list(hub.sessions.values()):
            holdings += _measure_detached(session)
            yield

        budget = hub.buffer_bytes_max
        used = hub.metrics.buffer_bytes = sum(holding.size for holding in holdings)
        interval_s = TIGHT_INTERVAL_S if used > budget / 4 else INTERVAL_S
        self._due_s = hub.clock.seconds() + interval_s
        is_exceeded = used > budget
        queued = sum(holding.size for holding in holdings if not isinstance(holding.holder, Session))
        if not is_exceeded and queued <= budget * STALLED_SHARE:
            return

        for holding in sorted(holdings, key=Holding.shedding_order):
            is_over_target = is_exceeded and used > budget * TARGET_SHARE
            is_shed_early = holding.tier <= Tier.STALLED_CONNECTION and queued > budget * STALLED_SHARE
            if not is_over_target and not is_shed_early:
                break
            if isinstance(holding.holder, Session):
                self._shed_session(holding.holder, holding.tier)
            else:
                self._shed_connection(holding.holder, holding.tier, holding.size)
                queued -= holding.size
            used -= holding.size
            yield

    def _measure_connection(self, connection: Connection) -> Iterator[Holding]:
        peer = connection.peer
        size = peer.memory_bytes()
        stalled_s = peer.outbox.check_stalled_s(self._hub.clock.seconds())
        if peer.ended:
            tier = Tier.CLOSING_CONNECTION
        elif stalled_s >= STALLED_S:
            tier = Tier.STALLED_CONNECTION
        elif peer.outbox.is_borrowing:
            tier = Tier.BORROWING_CONNECTION
        else:
            tier = Tier.READING_CONNECTION

        session = connection.session
        if session is not None and session.unacked:
            session.release_acknowledged()
            if tier is Tier.READING_CONNECTION and session.protocol_state is None:
                yield Holding(Tier.CONNECTED_RESUME_BUFFER, session.resume_memory_bytes(), session)
            else:
                size += session.resume_memory_bytes()
        if size:
            yield Holding(tier, size, connection, stalled_s)

    def _shed_connection(self, connection: Connection, tier: Tier, size: int) -> None:
        peer = connection.peer
        if peer.ended:
            peer.abort()
            return

        session = connection.session
        if tier is Tier.STALLED_CONNECTION and not peer.outbox.check_stalled_s(self._hub.clock.seconds()):
            return  # The client has read something since it was measured.
        self._hub.overload.record(OverloadAction.DISCONNECTED)
        peer.outbox.discard_backlog()
        connection.close(kinds.SLOW_CONSUMER, OUT_OF_MEMORY)
        if peer.memory_bytes() > size / 2:
            peer.abort()  # Most of the memory is in the transport, and cannot wait for the client.
        self._due_s = 0.0  # The next measurement shows whether closing has freed enough.
        if session is not None:
            self._shed_session(session, _detached_tier(session))

    def _shed_session(self, session: Session, tier: Tier) -> None:
        # The session may have ended, migrated or resumed since it was measured.
        if not session.unacked or session.migration is not None:
            return
        if tier is Tier.CONNECTED_RESUME_BUFFER:
            self._hub.overload.record(OverloadAction.RESUME_BUFFER_DROPPED)
            session.unacked = NO_RESUME_BUFFER
            session.unacked_bytes = 0
        elif session.peer is not None:
            return
        elif tier is Tier.OFFLINE_MESSAGES:
            self._admission.sessions.persistence.spill(session)
        else:
            self._hub.overload.record(OverloadAction.RESUME_BUFFER_DROPPED)
            session.close(kinds.SLOW_CONSUMER, OUT_OF_MEMORY)


def _measure_detached(session: Session) -> Iterator[Holding]:
    if session.peer is None and session.unacked:
        yield Holding(_detached_tier(session), session.resume_memory_bytes(), session)


def _detached_tier(session: Session) -> Tier:
    """Return a disconnected session's tier. Persistent sessions are promised their messages, so none are dropped."""
    if isinstance(session.protocol_state, PersistentSessionState):
        return Tier.OFFLINE_MESSAGES
    return Tier.DETACHED_SESSION
