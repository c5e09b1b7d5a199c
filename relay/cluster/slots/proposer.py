"""Proposes this node's commands to one Raft group, so that each is executed at most once and in order.

::

    send ─▶ proposed ──applied as the next in its sequence──▶ done
               │ lost, rejected, or applied after a gap
               ▼
            proposed again, with all later ones ──``timeout_s``──▶ all fail, and a new sequence starts

Each command carries the ID of a sequence (called ``life``) and its own number in that sequence. The group executes a
command only if its number is the next one in the sequence (see ``relay.interfaces.slot_commands``). A command can
therefore be retried safely, and the failure of a leader only delays clients.

If one command is lost, the group skips all later commands in the sequence. When this node learns of a loss, it
therefore holds back new commands. The node then proposes the lost command and all later commands again, even those that
are still in flight. Suppose instead that the node kept sending, and retried each command only after the group had
skipped it. Every retry would arrive after newer commands, which the group would skip in turn. Under continuous load,
the node would never recover.

A command that fails without a response may still be executed, so its ``outcome`` is ``unknown``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import dropwhile
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from relay.cluster.slots.interfaces import AppliedEntry
from relay.errors import Full, LimitExceeded, RelayError, Unavailable
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import Command, Operation, encode

RETRY_S: Final = 0.02
"""The delay before lost commands are proposed again. It is a tenth of the duration of the shortest election."""
COPIES_MAX: Final = 2
"""The maximum number of proposals in flight for one command."""

Done = Callable[[AppliedEntry | None, RelayError | None], object]


class _PendingCommand:
    """A pending command.

    A command may be proposed more than once. ``in_flight`` counts the proposals that may still succeed.
    """

    __slots__ = ("data", "done", "in_flight", "since_s", "unknown")

    def __init__(self, data: bytes, done: Done, since_s: float) -> None:
        self.data = data
        self.done = done
        self.since_s = since_s
        self.in_flight = 0
        self.unknown = False  # a failed proposal may still be executed


class OrderedProposer:
    """Numbers, proposes and retries commands. ``new_incarnation`` returns a random 63-bit sequence ID."""

    def __init__(
        self,
        group: IRaftGroup,
        clock: IReactorTime,
        new_incarnation: Callable[[], int],
        timeout_s: float,
        bytes_max: int,
    ) -> None:
        self._group = group
        self._clock = clock
        self._new_incarnation = new_incarnation
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        self._incarnation = new_incarnation()
        self._last_number = 0
        self._sent: dict[int, _PendingCommand] = {}  # by number, in order
        self._retry_call: IDelayedCall | None = None
        self._stopped = False
        self.refusal = ""
        """The reason for rejecting commands, set by ``set_refusal``, or ''."""

    def __len__(self) -> int:
        return len(self._sent)

    def send(self, operation: Operation, done: Done) -> None:
        """Propose ``operation``. ``done`` gets the locally applied entry, or an error."""
        if self._stopped:
            done(None, Unavailable("the node is stopping"))
            return
        if self.refusal:
            done(None, Full(self.refusal))
            return

        data = encode(Command(self._incarnation, self._last_number + 1, operation))
        if len(data) > self._bytes_max:
            text = f"a command of {len(data)} bytes; at most {self._bytes_max} are replicated at once"
            done(None, LimitExceeded(f"{text} (cluster.proposal_bytes_max)"))
            return

        self._last_number += 1
        self._sent[self._last_number] = _PendingCommand(data, done, self._clock.seconds())
        if self._retry_call is None:
            self._propose(self._last_number)

    def entry_applied(self, entry: AppliedEntry) -> bool:
        """Handle an applied entry. Return False if it is not part of this proposer's sequence."""
        command = entry.command
        if command is None or command.life != self._incarnation:
            return False

        if entry.was_executed:
            sent = self._sent.pop(command.number, None)
            if sent is not None:
                sent.done(entry, None)
            return True

        sent = self._sent.get(command.number)
        if sent is not None:  # otherwise it is a duplicate
            self._proposal_lost(sent)  # an earlier command is missing
        return True

    def snapshot_restored(self) -> None:
        """Fail all pending commands after this node has restored a snapshot.

        The snapshot may already include the commands, in which case this node will never see them being applied.
        """
        self._fail_pending("this node was far behind the others", unknown=True)

    def abandon(self, reason: str) -> None:
        """Fail all pending commands, because this node will not learn their outcome."""
        if self._sent:
            self._fail_pending(reason, unknown=True)

    def set_refusal(self, reason: str) -> None:
        """Fail pending and new commands with the message ``reason``, because the disk is full.

        Pass an empty string to accept commands again.
        """
        self.refusal = reason
        if reason and self._sent:
            self._fail_pending(reason, unknown=True)

    def stop(self) -> None:
        """Fail all pending commands, and reject new ones."""
        self._stopped = True
        self._fail_pending("the node is stopping")

    def _propose(self, number: int) -> None:
        sent = self._sent[number]
        sent.in_flight += 1
        self._group.propose(sent.data, partial(self._proposal_done, self._incarnation, number))

    def _proposal_done(self, incarnation: int, number: int, result: object, error: RelayError | None) -> None:
        """Handle a failed proposal. Successful ones are reported through ``entry_applied``."""
        sent = self._sent.get(number) if incarnation == self._incarnation else None
        if sent is not None and error is not None:
            sent.unknown = sent.unknown or error.outcome == "unknown"
            self._proposal_lost(sent)

    def _proposal_lost(self, sent: _PendingCommand) -> None:
        sent.in_flight = max(0, sent.in_flight - 1)  # one with an unknown outcome may also be skipped later
        if not sent.in_flight and self._retry_call is None:
            self._retry_call = self._clock.callLater(RETRY_S, self._propose_again)

    def _propose_again(self) -> None:
        self._retry_call = None
        if not self._sent:
            return
        oldest = next(iter(self._sent.values()))
        if self._clock.seconds() - oldest.since_s >= self._timeout_s:
            self._fail_pending("the cluster has no majority, or is too slow")
            return

        from_first_lost = list(dropwhile(lambda item: item[1].in_flight, self._sent.items()))
        for number, sent in from_first_lost:
            if sent.in_flight < COPIES_MAX:
                self._propose(number)

    def _fail_pending(self, reason: str, *, unknown: bool = False) -> None:
        """Fail all pending commands and start a new sequence.

        Commands of the old sequence that are already in flight may still be executed, up to the first one that is lost.
        """
        if self._retry_call is not None:
            self._retry_call.cancel()
            self._retry_call = None

        pending, self._sent = self._sent, {}
        self._incarnation = self._new_incarnation()
        self._last_number = 0
        for command in pending.values():
            may_be_executed = unknown or command.unknown or command.in_flight
            command.done(None, Unavailable(reason, outcome="unknown" if may_be_executed else "not_done"))
