"""Checks the outcome that a Raft group reports for each proposal and read against what was actually applied.

- done: an entry with this command was applied and produced this result.
- not done: a command is applied no more often than it was proposed without being reported as not done.
- read: the node's state includes everything that was acknowledged or read before this read began.

Clients would see the same errors only later, when one uses another's key, and their sessions hide duplicates.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.requests import Done
from relay.errors import RelayError


class _Command:
    """The record of one command, which is identified by its bytes."""

    __slots__ = ("applied", "proposed")

    def __init__(self) -> None:
        self.proposed = 0  # Excludes proposals that were reported as not done.
        self.applied: list[tuple[int, Any]] = []  # The index and result of each application.


class Promises:
    """Checks the outcomes that one Raft group reports on all nodes. Calling ``violated`` ends the run."""

    __slots__ = ("_commands", "_violated", "shown")

    def __init__(self, violated: Callable[[str], object]) -> None:
        self._violated = violated
        self._commands: dict[bytes, _Command] = {}
        self.shown = 0
        """The highest index that any reported outcome has revealed."""

    def _command(self, data: bytes) -> _Command:
        found = self._commands.get(data)
        if found is None:
            found = self._commands[data] = _Command()
        return found

    def proposed(self, data: bytes) -> None:
        """Count one more proposal of a command."""
        self._command(data).proposed += 1

    def applied(self, index: int, data: bytes, result: Any) -> None:
        """Record an entry when the first node applies it."""
        command = self._command(data)
        command.applied.append((index, result))
        self._count(command)

    def done(self, data: bytes, result: Any) -> None:
        """Check that a result reported to the proposer belongs to an applied entry."""
        found = [index for index, had in self._command(data).applied if had == result]
        if not found:
            self._violated(f"told: {result} is the result of a command, which no such entry had")
        self.shown = max(self.shown, found[0])

    def not_done(self, data: bytes) -> None:
        """Discount a proposal that was reported as not done."""
        command = self._command(data)
        command.proposed -= 1
        self._count(command)

    def read(self, node: int, index: int, asked: int) -> None:
        """Check that a read at ``index`` includes ``asked``, the highest index revealed before the read began."""
        if index < asked:
            self._violated(f"told: node {node} shows {index} entries to a read, {asked} were known before it")
        self.shown = max(self.shown, index)

    def _count(self, command: _Command) -> None:
        if len(command.applied) > command.proposed:
            indexes = [index for index, _ in command.applied]
            self._violated(f"told: a command is applied at {indexes}, of its proposals {command.proposed} may be")


class CheckedGroup:
    """Wraps a Raft group, and checks the outcomes that it reports to its users."""

    def __init__(self, group: RaftGroup, promises: Promises) -> None:
        self._group = group
        self._promises = promises

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def propose(self, data: bytes, done: Done) -> None:
        """Propose a command, and check its outcome."""
        promises = self._promises
        promises.proposed(data)

        def told(result: Any, error: RelayError | None) -> None:
            if error is None:
                promises.done(data, result)
            elif error.outcome == "not_done":
                promises.not_done(data)
            done(result, error)

        self._group.propose(data, told)

    def read_index(self, done: Done) -> None:
        """Request a read index, and check that the read is not stale."""
        group, promises = self._group, self._promises
        asked = promises.shown

        def told(result: Any, error: RelayError | None) -> None:
            if error is None:
                promises.read(group.node, group.applied, asked)
            done(result, error)

        group.read_index(told)
