"""The leader's clock for lease expiry in the key-value store.

Expiry is decided by a replicated clock, which advances only when the Raft leader proposes the current time as a
command. Ten times a second, the leader checks whether any lease has expired or has no deadline yet. If so, it proposes
the time. The leader also proposes its configured size limits whenever they differ from the replicated limits.

A new leader starts from the last replicated time, and adds the time that passes on its own monotonic clock. The clocks
of different nodes are never compared, so a node whose clock is set wrongly cannot expire a lease early. A former leader
cannot do so either, because the state machine ignores a time that was proposed in an earlier term.
"""

from __future__ import annotations

from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.kv.commands import AdvanceTime, Limits, Operation, Result, SetLimits
from relay.cluster.kv.machine import KeyValueMachine
from relay.errors import RelayError

POLL_S: Final = 0.1

log = Logger(namespace="relay.cluster.timekeeper")


class LeaseClock:
    """Proposes the current time and this node's configured ``limits``, as long as the node leads the Raft group."""

    def __init__(self, machine: KeyValueMachine, keys: KeyValueClient, clock: IReactorTime, limits: Limits) -> None:
        self._machine = machine
        self._keys = keys
        self._clock = clock
        self._limits = limits
        self._term = 0  # the term in which this node leads, or 0
        self._ahead_ms = 0.0  # the group's time minus the local clock
        self._proposed: Operation | None = None
        self._next_poll: IDelayedCall | None = None
        machine.on_leadership = self._leadership_changed

    def stop(self) -> None:
        """Stop proposing."""
        self._machine.on_leadership = None
        self._leadership_changed(0)

    def now_ms(self) -> int:
        """Return the time that this node would propose."""
        own_ms = self._clock.seconds() * 1000
        self._ahead_ms = max(self._ahead_ms, self._machine.state.leases.time_ms - own_ms)
        return int(own_ms + self._ahead_ms)

    def _leadership_changed(self, term: int) -> None:
        """Start polling as the leader of ``term``, or stop if ``term`` is 0."""
        self._term = term
        if self._next_poll is not None:
            self._next_poll.cancel()
            self._next_poll = None
        self._proposed = None

        if term:
            self._ahead_ms = self._machine.state.leases.time_ms - self._clock.seconds() * 1000
            self._next_poll = self._clock.callLater(POLL_S, self._poll)

    def _poll(self) -> None:
        self._next_poll = self._clock.callLater(POLL_S, self._poll)
        if self._proposed is not None:
            return

        state = self._machine.state
        now_ms = self.now_ms()
        if state.limits != self._limits:
            self._propose(SetLimits(self._limits))
        elif state.leases.needs_time_command(now_ms):
            self._propose(AdvanceTime(now_ms, self._term))

    def _propose(self, operation: Operation) -> None:
        self._proposed = operation

        def done(result: Result, error: RelayError | None) -> None:
            # A failed proposal is repeated at the next poll if it is still needed.
            if self._proposed is operation:
                self._proposed = None

        self._keys.propose_unnumbered(operation, done)
