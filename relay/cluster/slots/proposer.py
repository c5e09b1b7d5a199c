"""Commands of this node for one group, each done once and in the order in which they were sent.

::

    send ─▶ proposed ──applied as the next of its life──▶ done
               │ lost, refused, or applied behind a gap
               ▼
            proposed again, with all behind it ──``timeout_s`` are over──▶ all fail, and another life begins

A command carries the number of a life and its own number in it, and the group does the next one only
(``relay.interfaces.slot_commands``). So what is proposed twice is done once, and a leader that dies costs its clients a
moment. Nothing new is proposed behind a known gap, and what stands behind one is proposed again without waiting for its
outcome: else a steady sender would always have a command behind a gap, and never get out of it.
What ends without an answer may still be done: its ``outcome`` is ``unknown``.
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

AGAIN_S: Final = 0.02
"""Before what was lost is proposed again: a tenth of the shortest election."""
COPIES_MAX: Final = 2
"""Proposals of one command that are under way at once."""

Done = Callable[[AppliedEntry | None, RelayError | None], object]


class _Sent:
    """``under_way``: its proposals that have neither failed nor been passed over by the store."""

    __slots__ = ("data", "done", "since_s", "under_way", "unknown")

    def __init__(self, data: bytes, done: Done, since_s: float) -> None:
        self.data = data
        self.done = done
        self.since_s = since_s
        self.under_way = 0
        self.unknown = False  # it may be done yet


class OrderedProposer:
    """``new_life`` draws a number of 63 bits."""

    def __init__(
        self, group: IRaftGroup, clock: IReactorTime, new_life: Callable[[], int], timeout_s: float, bytes_max: int
    ) -> None:
        self._group = group
        self._clock = clock
        self._new_life = new_life
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        self._life = new_life()
        self._last = 0
        self._sent: dict[int, _Sent] = {}  # by number, in order
        self._again: IDelayedCall | None = None
        self._stopped = False
        self.refusal = ""
        """Why nothing is sent now: see ``refuse``."""

    def __len__(self) -> int:
        return len(self._sent)

    def send(self, operation: Operation, done: Done) -> None:
        """Have ``operation`` done; ``done`` gets what became of it on this node."""
        if self._stopped:
            done(None, Unavailable("the node is stopping"))
            return
        if self.refusal:
            done(None, Full(self.refusal))
            return
        data = encode(Command(self._life, self._last + 1, operation))
        if len(data) > self._bytes_max:
            text = f"a command of {len(data)} bytes; at most {self._bytes_max} are replicated at once"
            done(None, LimitExceeded(f"{text} (cluster.proposal_bytes_max)"))
            return
        self._last += 1
        self._sent[self._last] = _Sent(data, done, self._clock.seconds())
        if self._again is None:
            self._propose(self._last)

    def applied(self, entry: AppliedEntry) -> bool:
        """An entry was applied here; False when it is not of this line."""
        command = entry.command
        if command is None or command.life != self._life:
            return False
        if entry.taken:
            sent = self._sent.pop(command.number, None)
            if sent is not None:
                sent.done(entry, None)
            return True
        sent = self._sent.get(command.number)
        if sent is not None:  # else it was done before
            self._lost(sent)  # one before it is missing
        return True

    def restored(self) -> None:
        """This node's state was replaced by a later one: what became of its commands is not told any more."""
        self._give_up("this node was far behind the others", unknown=True)

    def refuse(self, why: str) -> None:
        """This node has no room to apply anything, so no command would end: none is waited for or sent. '': it has."""
        self.refusal = why
        if why and self._sent:
            self._give_up(why, unknown=True)

    def stop(self) -> None:
        """Nothing is sent any more."""
        self._stopped = True
        self._give_up("the node is stopping")

    def _propose(self, number: int) -> None:
        sent = self._sent[number]
        sent.under_way += 1
        self._group.propose(sent.data, partial(self._ended, self._life, number))

    def _ended(self, life: int, number: int, result: object, error: RelayError | None) -> None:
        """A proposal has ended. One that was applied is heard of in ``applied``."""
        sent = self._sent.get(number) if life == self._life else None
        if sent is not None and error is not None:
            sent.unknown = sent.unknown or error.outcome == "unknown"
            self._lost(sent)

    def _lost(self, sent: _Sent) -> None:
        sent.under_way = max(0, sent.under_way - 1)  # one whose outcome was unknown may be passed over as well
        if not sent.under_way and self._again is None:
            self._again = self._clock.callLater(AGAIN_S, self._propose_again)

    def _propose_again(self) -> None:
        self._again = None
        if not self._sent:
            return
        if self._clock.seconds() - next(iter(self._sent.values())).since_s >= self._timeout_s:
            self._give_up("the cluster has no majority, or is too slow")
            return
        for number, sent in list(dropwhile(lambda each: each[1].under_way, self._sent.items())):
            if sent.under_way < COPIES_MAX:
                self._propose(number)

    def _give_up(self, why: str, *, unknown: bool = False) -> None:
        """Tell all who wait, and begin another life: what is on its way may be done yet, and nothing behind a gap."""
        if self._again is not None:
            self._again.cancel()
            self._again = None
        sent, self._sent = self._sent, {}
        self._life, self._last = self._new_life(), 0
        for each in sent.values():
            unsure = unknown or each.unknown or each.under_way
            each.done(None, Unavailable(why, outcome="unknown" if unsure else "not_done"))
