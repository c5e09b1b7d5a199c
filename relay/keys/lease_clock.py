"""The leader's clock for lease expiry in the key-value store.

Expiry is decided by a replicated clock, which advances only when the Raft leader proposes the current time as a
command. Ten times a second, the leader checks whether any lease has expired or has no deadline yet. If so, it proposes
the time. The leader also proposes its configured size limits whenever they differ from the replicated limits.
While there are no leases, it rests: it checks only once a second, until the state or its limits change.

Every node counts, on its own monotonic clock, the time since it applied the latest time command. It does not count
while it knows no leader. A new leader continues from its own count, so a change of leader neither extends the leases
nor needs an entry. The clocks of different nodes are never compared, so a node whose clock is set wrongly cannot expire
a lease early. A former leader cannot do so either, because the state machine ignores a time that was proposed in an
earlier term.

A node that restarts loses its count. The leader therefore also records the time when it stops, and now and then while a
lease is running out (see ``_record_interval_ms``).
"""

from __future__ import annotations

import math
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay.errors import RelayError
from relay.keys.key_quota import limits_to_replicate
from relay.keys.kv.commands import AdvanceTime, Limits, Operation, Result, SetLimits
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.util.beat import delay_to_beat

POLL_S: Final = 0.1
RESTING_POLL_S: Final = 1.0
RECORDS_PER_TTL: Final = 10
"""How often the time is recorded during the life of a lease that nobody renews, within the two bounds below."""
RECORD_MS_MIN: Final = 2000
"""The shortest interval between records. It is long enough for an otherwise idle group to stop its heartbeats."""
RECORD_MS_MAX: Final = 60_000


class LeaseClock:
    """Proposes the current time and this node's configured ``limits``, as long as the node leads the Raft group.

    If ``limits`` is None, the replicated limits stay as they are.
    """

    def __init__(
        self, machine: KeyValueMachine, keys: KeyValueClient, clock: IReactorTime, limits: Limits | None
    ) -> None:
        self._machine = machine
        self._keys = keys
        self._clock = clock
        self._limits = limits
        self._term = 0  # the term in which this node leads, or 0
        self._is_caught_up = False  # this node leads, and has applied the time commands of all earlier leaders
        self._catching_up: object | None = None  # identifies the read barrier in progress
        self._has_leader = bool(keys.group.leader)
        self._counted_state = machine.state  # the state to whose time the count belongs
        self._counted_ms = float(machine.state.leases.time_ms)  # the group's time when the local clock read ...
        self._counted_at_s = clock.seconds()  # ... this
        self._took_over_ms = 0  # the replicated time when this node began to lead
        self._proposed: Operation | None = None
        self._next_poll: IDelayedCall | None = None
        self._is_resting = False
        machine.on_leadership = self._leadership_changed
        machine.time_observers.append(self._time_applied)
        machine.state_observers.append(self._wake)

    def set_limits(self, limits: Limits) -> None:
        """Propose other limits from now on."""
        self._limits = limits
        self._wake()

    def stop(self) -> None:
        """Record the time that the leases have used up, if this node leads, and stop proposing."""
        if self._is_caught_up and self._proposed is None and len(self._machine.state.leases):
            self._propose(AdvanceTime(self.now_ms(), self._term))
        self._machine.on_leadership = None
        self._leadership_changed(0)

    def now_ms(self) -> int:
        """Return the time that this node would propose."""
        self._update_count()
        return int(self._counted_ms)

    def _update_count(self) -> None:
        state = self._machine.state
        if state is not self._counted_state:  # A snapshot has replaced it, and may have set other deadlines.
            self._restart_count()
        now_s = self._clock.seconds()
        if self._has_leader:
            self._counted_ms += (now_s - self._counted_at_s) * 1000
        self._counted_ms = max(self._counted_ms, state.leases.time_ms)
        self._counted_at_s = now_s

    def _restart_count(self) -> None:
        """Count from the replicated time. It was read before now, so the count cannot run ahead of real time."""
        self._counted_state = self._machine.state
        self._counted_ms = self._machine.state.leases.time_ms
        self._counted_at_s = self._clock.seconds()

    def _time_applied(self) -> None:
        # Another leader's time may be behind this node's count, and the deadlines that it has set are relative to it.
        if not self._is_caught_up:
            self._restart_count()

    def _leadership_changed(self, term: int) -> None:
        """Start polling as the leader of ``term``, or stop if ``term`` is 0."""
        self._update_count()
        self._has_leader = bool(self._keys.group.leader)
        self._proposed = None
        if term and term == self._term:  # This is how the log in Redis reports that the count is void.
            self._restart_count()
            return

        self._term = term
        self._is_caught_up = False
        self._catching_up = None
        self._is_resting = False
        if self._next_poll is not None:
            self._next_poll.cancel()
            self._next_poll = None
        if term:
            self._next_poll = self._clock.callLater(0, self._poll)

    def _wake(self) -> None:
        if self._is_resting:
            self._is_resting = False
            self._move_poll_to_beat(POLL_S)

    def _move_poll_to_beat(self, interval_s: float) -> None:
        assert self._next_poll is not None
        self._next_poll.cancel()  # A call that is merely postponed still wakes the reactor at its earlier time.
        self._next_poll = self._clock.callLater(delay_to_beat(self._clock, interval_s), self._poll)

    def _poll(self) -> None:
        self._is_resting = False
        self._next_poll = self._clock.callLater(POLL_S, self._poll)
        if not self._is_caught_up:
            self._catch_up()
            return
        if self._proposed is not None:
            return

        state = self._machine.state
        now_ms = self.now_ms()
        limits = state.limits if self._limits is None else limits_to_replicate(state, self._limits)
        if state.limits != limits:
            self._propose(SetLimits(limits))
        elif state.leases.needs_time_command(now_ms) or now_ms - state.leases.time_ms >= self._record_interval_ms():
            self._propose(AdvanceTime(now_ms, self._term))
        elif not state.leases:
            self._is_resting = True
            self._move_poll_to_beat(RESTING_POLL_S)

    def _catch_up(self) -> None:
        """Wait for the entries of earlier leaders. A time command among them would make this node's count void."""
        if self._catching_up is not None:
            return
        barrier = self._catching_up = object()

        def done(_: None, error: RelayError | None) -> None:
            if self._catching_up is barrier:
                self._catching_up = None
                self._is_caught_up = error is None
                self._took_over_ms = self._machine.state.leases.time_ms

        self._keys.group.read_index(done)

    def _record_interval_ms(self) -> float:
        """Return how much time may remain unrecorded, and so be added to the leases by a crash."""
        leases = self._machine.state.leases
        lease = leases.next_to_expire()
        if lease is None:
            return math.inf
        # A new leader's intervals start short and double, so that even a node that keeps crashing makes progress.
        recorded_ms = leases.time_ms - self._took_over_ms
        return max(RECORD_MS_MIN, min(lease.ttl_ms / RECORDS_PER_TTL, recorded_ms, RECORD_MS_MAX))

    def _propose(self, operation: Operation) -> None:
        self._proposed = operation

        def done(result: Result, error: RelayError | None) -> None:
            # A failed proposal is repeated at the next poll if it is still needed.
            if self._proposed is operation:
                self._proposed = None

        self._keys.propose_unnumbered(operation, done)
