"""A linearizability checker for recorded histories.

A history is a set of operations, each with a call time and a return time. It is linearizable if each operation can be
placed at one instant between the two, such that a single copy of the state would produce the observed results (Herlihy
and Wing 1990). An operation that never returned, or whose result is unknown, may take effect at any time after its
call, or never.

``linearizable`` uses the search of Wing and Gong (1993) with Lowe's cache (2017). Events are kept in a list, and any
operation called before the list's first return is a candidate to go next. A candidate that fits the state is removed
along with its return, and the search restarts from the front. On reaching a return, the search puts the last removed
operation back and tries the next candidate. A set of operations that has already led to a given state is not tried
again.

``python -m relay.test.support.models.linearizability DIR`` reads ``etcd_NNN.log`` files in this format::

    INFO  jepsen.util - PROCESS :invoke|:ok|:fail|:info :read|:write|:cas VALUE

It prints each history whose result differs from ``verdicts.txt``, and then a total such as ``51 of 51``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

State = TypeVar("State", bound=Hashable)
Apply = Callable[[State, "Operation"], "State | None"]
"""Returns the state after an operation, or None if the observed result is impossible. An operation that did not return
may have had any result.
"""


@dataclass(frozen=True)
class Operation:
    """One operation. ``called`` and ``returned`` order the events, and are unique within a history."""

    action: str
    # Any, because each model defines its own arguments and results.
    argument: Any
    result: Any
    called: int
    returned: int | None
    """None if the operation never returned or its result is unknown."""


class _Event:
    """A call or return in the linked list. A call points to its return, or to None if it is pending."""

    __slots__ = ("bit", "next", "operation", "previous", "returning")

    def __init__(self, operation: Operation | None, bit: int) -> None:
        self.operation = operation
        self.bit = bit
        self.returning: _Event | None = None
        self.previous: _Event = self
        self.next: _Event | None = None

    def unlink(self) -> None:
        """Remove the event from the list, keeping its own pointers so that it can be put back."""
        self.previous.next = self.next
        if self.next is not None:
            self.next.previous = self.previous

    def relink(self) -> None:
        """Put the event back. Events must be relinked in the reverse order of their removal."""
        self.previous.next = self
        if self.next is not None:
            self.next.previous = self


def linearizable(operations: Iterable[Operation], initial: State, apply: Apply[State]) -> bool:
    """Return whether the history is linearizable from ``initial``. ``apply`` returns None for an impossible result."""
    head = _chain(operations)
    state, done = initial, 0
    lifted: list[tuple[_Event, State]] = []
    seen: set[tuple[int, State]] = set()
    event = head.next
    while event is not None:
        if event.operation is not None:
            after = apply(state, event.operation)
            key = (done | event.bit, after)
            if after is not None and key not in seen:
                seen.add((done | event.bit, after))
                lifted.append((event, state))
                state, done = after, done | event.bit
                event.unlink()
                if event.returning is not None:
                    event.returning.unlink()
                event = head.next
            else:
                event = event.next
        elif not lifted:
            return False
        else:
            # This return's operation has not been placed, so backtrack.
            event, state = lifted.pop()
            done &= ~event.bit
            if event.returning is not None:
                event.returning.relink()
            event.relink()
            event = event.next
    # No returns remain, so every completed operation has been placed.
    return True


def _chain(operations: Iterable[Operation]) -> _Event:
    """Link the events in time order, and return the list's sentinel head."""
    events: list[tuple[int, _Event]] = []
    for number, operation in enumerate(operations):
        call = _Event(operation, 1 << number)
        events.append((operation.called, call))
        if operation.returned is not None:
            call.returning = _Event(None, 0)
            events.append((operation.returned, call.returning))
    events.sort(key=lambda pair: pair[0])
    head = last = _Event(None, 0)
    for _moment, event in events:
        event.previous = last
        last.next = event
        last = event
    return head


def linearizable_by_key(
    operations: Iterable[Operation], key: Callable[[Operation], Hashable], initial: State, apply: Apply[State]
) -> bool:
    """Check a history of single-key operations. By locality, it is linearizable if each key's history is."""
    of_key: dict[Hashable, list[Operation]] = {}
    for operation in operations:
        of_key.setdefault(key(operation), []).append(operation)
    return all(linearizable(part, initial, apply) for part in of_key.values())


# --- a register, and its recorded histories ------------------------------------------------------------------------

NIL = "nil"
"""The value of a register that has never been written."""


def register(state: str, operation: Operation) -> str | None:
    """Apply a ``read``, ``write`` or ``cas`` (compare-and-swap) operation to a single register."""
    if operation.action == "write":
        return str(operation.argument)
    if operation.action == "read":
        return state if operation.returned is None or operation.result == state else None
    old, new = operation.argument
    swapped = state == old
    if operation.returned is not None and operation.result is not swapped:
        return None
    return new if swapped else state


_LINE = re.compile(r"INFO\s+jepsen\.util - (\S+)\s+:(\w+)\s+:(read|write|cas)\s+(.*\S)")


class BadHistory(ValueError):
    """A line of a recorded history is invalid."""


def read_history(lines: Iterable[str]) -> list[Operation]:
    """Parse a register's history. ``:fail`` operations did not happen; ``:info`` and unfinished ones may have."""
    pending: dict[str, tuple[str, Any, int]] = {}
    operations = []
    for moment, line in enumerate(lines):
        match = _LINE.match(line)
        if match is None:
            continue
        process, event, action, value = match.groups()
        if event == "invoke":
            if process in pending:
                raise BadHistory(f"process {process} calls twice: {line.strip()}")
            argument = tuple(value.strip("[]").split()) if action == "cas" else value
            pending[process] = (action, argument, moment)
            continue
        if process not in pending or event not in ("ok", "fail", "info"):
            raise BadHistory(f"nothing to end: {line.strip()}")
        action, argument, called = pending.pop(process)
        if event == "ok":
            operations.append(Operation(action, argument, True if action == "cas" else value, called, moment))
        elif event == "info":
            operations.append(Operation(action, argument, None, called, None))
    operations += [Operation(action, argument, None, called, None) for action, argument, called in pending.values()]
    return operations


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit status."""
    if len(arguments) != 1:
        print("usage: python -m relay.test.support.models.linearizability DIR", file=sys.stderr)
        return 2
    folder = Path(arguments[0])
    verdicts = [line.split() for line in (folder / "verdicts.txt").read_text().splitlines() if line.strip()]
    agreed = 0
    for name, verdict in verdicts:
        found = linearizable(read_history((folder / name).read_text().splitlines()), NIL, register)
        if found is (verdict == "true"):
            agreed += 1
        else:
            print(f"{name}: found {str(found).lower()}, verdict {verdict}")
    print(f"{agreed} of {len(verdicts)}")
    return 0 if agreed == len(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
