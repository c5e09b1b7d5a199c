"""Assembles the trace of a message from the fragments recorded on several nodes.

The node that accepted the message sends the first fragment once the message has been answered. Fragments from other
nodes are matched to it by trace ID, or by the message's offset in a history or queue.

A fragment waits briefly for the others. If they do not arrive, it is shown alone, provided that it matches the
subscriber's filter by itself.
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
"""How long a call's fragments wait. The first fragment arrives with the reply, or after ten seconds without one."""
WAITING_MAX: Final = 1000
"""Limits both pending fragments (further ones are shown alone) and finished traces (further ones are skipped)."""


class TraceFragment(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """One node's part of a message trace, as sent between nodes. Fragments that share a mark belong together."""

    shown: Annotated[TraceShown, field(1, "the steps recorded on that node")]
    marks: Annotated[tuple[str, ...], field(2, "identifiers that match it to other fragments")] = ()
    first: Annotated[bool, field(3, "true: that node accepted the message")] = False
    wanted: Annotated[bool, field(4, "true: it matches the filter even without the other fragments")] = True
    nodes: Annotated[int, field(5, "number of nodes that the message was forwarded to")] = 0


class PendingFragment:
    """A fragment that is waiting for related fragments from other nodes."""

    __slots__ = ("more", "node", "part", "used")

    def __init__(self, node: str, part: TraceFragment) -> None:
        self.node = node
        self.part = part
        self.more: list[tuple[str, TraceFragment]] = []
        self.used = False

    @property
    def complete(self) -> bool:
        """True once every node that received the message has sent its fragment."""
        return 0 < self.part.nodes <= len(self.more)


class TraceAssembler:
    """Joins fragments into traces for one subscriber. It calls ``wake`` whenever it adds a trace to ``ready``."""

    def __init__(self, wheel: TimerWheel, wake: Callable[[], object]) -> None:
        self._wheel = wheel
        self._wake = wake
        self._first: dict[str, PendingFragment] = {}
        self._others: dict[str, list[PendingFragment]] = {}
        self._waiting = 0
        self.ready: deque[TraceShown] = deque()
        self.skipped = 0

    def take(self, node: str, part: TraceFragment) -> None:
        """Add a fragment from ``node``."""
        held = PendingFragment(node, part)
        if not part.marks or self._waiting >= WAITING_MAX:
            self._show(held)
        elif part.first:
            self._begin(held)
        else:
            self._add(held)

    def _begin(self, held: PendingFragment) -> None:
        for mark in held.part.marks:
            for other in self._others.pop(mark, ()):
                if not other.used:
                    other.used = True
                    held.more.append((other.node, other.part))
            self._first[mark] = held
        if held.complete:
            self._end(held)
        else:
            self._wait(WAIT_S, lambda: self._end(held))

    def _add(self, other: PendingFragment) -> None:
        found = next((self._first[mark] for mark in other.part.marks if mark in self._first), None)
        if found is not None:
            found.more.append((other.node, other.part))
            if found.complete:
                self._end(found)
            return
        for mark in other.part.marks:
            self._others.setdefault(mark, []).append(other)
        self._wait(CALL_S if other.part.shown.kind == "call" else WAIT_S, lambda: self._end(other))

    def _wait(self, seconds: float, function: Callable[[], object]) -> None:
        self._waiting += 1

        def over() -> None:
            self._waiting -= 1
            function()

        self._wheel.after(seconds, over)

    def _end(self, held: PendingFragment) -> None:
        """Stop waiting for related fragments, and emit this one unless it is already part of a trace."""
        for mark in held.part.marks:
            if self._first.get(mark) is held:
                del self._first[mark]
            left = [each for each in self._others.pop(mark, ()) if each is not held and not each.used]
            if left:
                self._others[mark] = left
        if not held.used:
            held.used = True
            self._show(held)

    def _show(self, held: PendingFragment) -> None:
        if not (held.part.first or held.part.wanted):
            return
        if len(self.ready) >= WAITING_MAX:
            self.skipped += 1
            return
        steps = _of(held.node, held.part)
        elsewhere = [step for other in held.more for step in _of(*other)]
        # Insert the remote steps where the message left the first node, so that the reply comes after them.
        behind = max((at for at, each in enumerate(steps, 1) if each.step in ("nodes", "stored")), default=len(steps))
        steps[behind:behind] = elsewhere
        skipped = held.part.shown.skipped + sum(part.shown.skipped for _, part in held.more)
        self.ready.append(structs.replace(held.part.shown, node=held.node, steps=tuple(steps), skipped=skipped))
        self._wake()


def _of(node: str, part: TraceFragment) -> list[StepShown]:
    return [structs.replace(each, node=node) for each in part.shown.steps]
