"""Records the fault campaign's key-value operations and checks their results.

An operation that got a result counts as done (``acknowledged``, for a write). One that failed with ``not_done`` did not
happen. Any other is ``unknown``, and may take effect at any time after it was called.

Each value is written once per round, so the history that a watch reports identifies every write. The rules are:

1. Every acknowledged write is in the history at its reported revision. Otherwise it is *lost*.
2. No write appears twice, and a write that definitely failed does not appear.
3. All nodes report the same history and the same key-value pairs.
4. The operations on each key are linearizable (see ``linearizability``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import attrs

from relay.test.campaigns.kv_histories import register
from relay.test.support.models.linearizability import Operation, linearizable_by_key

SHOWN_MAX: Final = 5
"""The maximum number of problems that are reported per round."""
Event = tuple[int, str, str]
"""The revision, key and value of a change."""


@attrs.define(eq=False)
class Call:
    """One operation. ``called`` and ``returned`` are logical times; ``began_s`` and ``ended_s`` are monotonic times."""

    key: str
    action: str  # read, write, cas
    argument: Any
    called: int
    began_s: float
    returned: int | None = None
    ended_s: float = 0.0
    result: Any = None
    revision: int = 0
    end: str = "unknown"  # done, refused (a condition did not hold), not_done, unknown

    @property
    def value(self) -> str:
        """The value that the operation writes."""
        return str(self.argument[1] if self.action == "cas" else self.argument)


class Record:
    """The operations of one round."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self._moment = 0

    def begin(self, key: str, action: str, argument: Any, now_s: float) -> Call:
        """Record that an operation was sent, and return it."""
        self._moment += 1
        call = Call(key, action, argument, self._moment, now_s)
        self.calls.append(call)
        return call

    def end(self, call: Call, end: str, now_s: float, result: Any = None, revision: int = 0) -> None:
        """Record the outcome of an operation."""
        self._moment += 1
        call.end, call.ended_s, call.result, call.revision = end, now_s, result, revision
        if end != "unknown":
            call.returned = self._moment

    def counts(self) -> Counter[str]:
        """Count the successful reads, and the writes by outcome."""
        counts: Counter[str] = Counter()
        for call in self.calls:
            if call.action == "read":
                counts["reads"] += call.end == "done"
            else:
                counts["acknowledged" if call.end == "done" else call.end] += 1
        return counts

    def recovered_s(self, since_s: float) -> float | None:
        """Return the time of the first acknowledgement of a write sent after ``since_s``, or None."""
        ends = [
            call.ended_s
            for call in self.calls
            if call.action != "read" and call.end == "done" and call.began_s >= since_s
        ]
        return min(ends) if ends else None

    # --- invariants -------------------------------------------------------------------------------------------------

    def lost(self, history: Iterable[Event]) -> list[str]:
        """Describe each acknowledged write that is not in the history at its reported revision."""
        there = set(history)
        return [
            f"{call.key} = {call.value} was acknowledged at revision {call.revision}, and is not there"
            for call in self.calls
            if call.action != "read" and call.end == "done" and (call.revision, call.key, call.value) not in there
        ]

    def reverted(self, revisions: Mapping[str, int]) -> list[str]:
        """Describe each acknowledged write whose key has ended up at an earlier revision. This needs no history."""
        return [
            f"{call.key} was acknowledged at revision {call.revision}, and has gone back"
            for call in self.calls
            if call.revision > revisions.get(call.key, 0)
        ]

    def discard_unconfirmed_reads(self) -> None:
        """Forget the reads of writes that were never acknowledged. A failover of Redis may undo such a write."""
        unconfirmed = {call.value for call in self.calls if call.action != "read" and call.end == "unknown"}
        self.calls = [call for call in self.calls if call.result not in unconfirmed]

    def problems(self, history: Iterable[Event]) -> list[str]:
        """Describe the violations other than lost writes."""
        history = list(history)
        problems: list[str] = []
        times = Counter((key, value) for _, key, value in history)
        writes = {(call.key, call.value): call for call in self.calls if call.action != "read"}
        for (key, value), count in times.items():
            call = writes.get((key, value))
            if count > 1:
                problems.append(f"{key} = {value} was written {count} times")
            if call is None:
                problems.append(f"{key} = {value} was written by nobody")
            elif call.end in ("not_done", "refused"):
                problems.append(f"{key} = {value} was written, though its client heard {call.end}")
        revisions = [revision for revision, _, _ in history]
        if revisions != sorted(set(revisions)):
            problems.append("the history's revisions do not ascend")
        if not linearizable_by_key(self.operations(), _key, "", _register):
            problems.append("the operations of a key are not linearizable")
        return problems[:SHOWN_MAX]

    def operations(self) -> list[Operation]:
        """Convert the calls for the linearizability checker. Each argument is paired with its key."""
        problems = []
        for call in self.calls:
            if call.end == "not_done" or (call.action == "read" and call.end == "unknown"):
                continue
            result = call.result if call.action == "read" else call.end == "done"
            argument = (call.key, call.argument)
            problems.append(Operation(call.action, argument, result, call.called, call.returned))
        return problems


def _key(operation: Operation) -> str:
    return str(operation.argument[0])


def _register(state: str, operation: Operation) -> str | None:
    bare = Operation(operation.action, operation.argument[1], operation.result, operation.called, operation.returned)
    return register(state, bare)
