"""Assembles the trace of a message from fragments. A fragment holds the steps that one node recorded.

The main fragment comes from the node that accepted the message from the client. That node sends the main fragment once
the message has been answered. Fragments from other nodes are matched to the main fragment by trace ID, or by the
message's offset in a history or queue.

Each fragment is held briefly while the related fragments arrive. If they do not arrive, the fragment is shown alone,
provided that it matches the trace's filter by itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Annotated, Final

from msgspec import structs

from relay.admin.schema.base import Reply, field
from relay.admin.schema.traces import StepShown, TraceShown
from relay.util.timer_wheel import TimerWheel

WAIT_S: Final = 0.5
CALL_S: Final = 11.0
"""How long to hold other nodes' fragments of a call while waiting for the fragment from the caller's node.

That node sends its fragment when the call is answered, or after ten seconds without an answer.
"""
WAITING_MAX: Final = 1000
"""The maximum number of pending fragments. The same limit applies to finished traces that have not been read.

At the limit, a new fragment is shown on its own without waiting, and a new finished trace is dropped.
"""


class TraceFragment(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """One node's part of a message trace, as sent between nodes.

    Fragments belong to the same trace if they have a mark (a trace ID or a message offset) in common.
    """

    shown: Annotated[TraceShown, field(1, "the steps recorded on that node")]
    marks: Annotated[tuple[str, ...], field(2, "identifiers that match it to other fragments")] = ()
    first: Annotated[bool, field(3, "true: that node accepted the message")] = False
    wanted: Annotated[bool, field(4, "true: it matches the filter even without the other fragments")] = True
    nodes: Annotated[int, field(5, "number of nodes that the message was forwarded to")] = 0


class PendingFragment:
    """A fragment that is waiting for related fragments from other nodes."""

    __slots__ = ("fragment", "is_merged", "node", "remote_fragments")

    def __init__(self, node: str, fragment: TraceFragment) -> None:
        self.node = node
        self.fragment = fragment
        self.remote_fragments: list[tuple[str, TraceFragment]] = []
        self.is_merged = False

    @property
    def is_complete(self) -> bool:
        """True once every node that received the message has sent its fragment."""
        return 0 < self.fragment.nodes <= len(self.remote_fragments)


class TraceAssembler:
    """Joins fragments into traces for one subscriber. It calls ``wake`` whenever it adds a trace to ``ready``."""

    def __init__(self, wheel: TimerWheel, wake: Callable[[], object]) -> None:
        self._wheel = wheel
        self._wake = wake
        self._main_fragments: dict[str, PendingFragment] = {}
        self._unmatched: dict[str, list[PendingFragment]] = {}
        self._pending_count = 0
        self.ready: deque[TraceShown] = deque()
        self.skipped = 0

    def add(self, node: str, fragment: TraceFragment) -> None:
        """Add a fragment from ``node``."""
        pending = PendingFragment(node, fragment)
        if not fragment.marks or self._pending_count >= WAITING_MAX:
            self._emit(pending)
        elif fragment.first:
            self._add_main_fragment(pending)
        else:
            self._add_remote_fragment(pending)

    def _add_main_fragment(self, pending: PendingFragment) -> None:
        for correlation_id in pending.fragment.marks:
            for other in self._unmatched.pop(correlation_id, ()):
                if not other.is_merged:
                    other.is_merged = True
                    pending.remote_fragments.append((other.node, other.fragment))
            self._main_fragments[correlation_id] = pending

        if pending.is_complete:
            self._stop_waiting(pending)
        else:
            self._wait(WAIT_S, lambda: self._stop_waiting(pending))

    def _add_remote_fragment(self, other: PendingFragment) -> None:
        for correlation_id in other.fragment.marks:
            main = self._main_fragments.get(correlation_id)
            if main is not None:
                main.remote_fragments.append((other.node, other.fragment))
                if main.is_complete:
                    self._stop_waiting(main)
                return

        for correlation_id in other.fragment.marks:
            self._unmatched.setdefault(correlation_id, []).append(other)
        timeout_s = CALL_S if other.fragment.shown.kind == "call" else WAIT_S
        self._wait(timeout_s, lambda: self._stop_waiting(other))

    def _wait(self, seconds: float, function: Callable[[], object]) -> None:
        self._pending_count += 1

        def expired() -> None:
            self._pending_count -= 1
            function()

        self._wheel.call_later(seconds, expired)

    def _stop_waiting(self, pending: PendingFragment) -> None:
        """Stop waiting for related fragments, and emit this one unless it is already part of a trace."""
        for correlation_id in pending.fragment.marks:
            if self._main_fragments.get(correlation_id) is pending:
                del self._main_fragments[correlation_id]
            unmatched = self._unmatched.pop(correlation_id, ())
            remaining = [other for other in unmatched if other is not pending and not other.is_merged]
            if remaining:
                self._unmatched[correlation_id] = remaining

        if not pending.is_merged:
            pending.is_merged = True
            self._emit(pending)

    def _emit(self, pending: PendingFragment) -> None:
        if not (pending.fragment.first or pending.fragment.wanted):
            return
        if len(self.ready) >= WAITING_MAX:
            self.skipped += 1
            return

        steps = _steps_of(pending.node, pending.fragment)
        remote = [step for other in pending.remote_fragments for step in _steps_of(*other)]
        # Insert the remote steps where the message left the first node, so that the reply comes after them.
        departures = [index for index, step in enumerate(steps, 1) if step.step in ("nodes", "stored")]
        insert_at = max(departures, default=len(steps))
        steps[insert_at:insert_at] = remote

        trace = pending.fragment.shown
        skipped = trace.skipped + sum(fragment.shown.skipped for _, fragment in pending.remote_fragments)
        self.ready.append(structs.replace(trace, node=pending.node, steps=tuple(steps), skipped=skipped))
        self._wake()


def _steps_of(node: str, fragment: TraceFragment) -> list[StepShown]:
    return [structs.replace(step, node=node) for step in fragment.shown.steps]
