"""Records what the fault campaign's messaging clients sent and received, and checks these rules.

1. An acknowledged publication is in the history at its reported offset, and an acknowledged put is delivered.
2. Nothing is stored twice, and nothing that was reported as not done is stored.
3. A subscriber receives the history without duplicates, and without gaps unless Redis has started a new epoch.
4. A settled message is not redelivered in a later round.
5. A running node always replies, even if only with an error.
6. Channels and queues are linearizable (see ``order``).

An in-memory history may be lost, but must then get a new epoch. Each epoch counts as a channel of its own, and a
subscriber may skip offsets only if it is told so.

Each message's value is a unique number. The record spans all rounds, because a message with an unknown outcome may be
stored later.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from relay.test.campaigns.faults.order import OrderChecker, Position

SHOWN_MAX: Final = 5
"""The maximum number of problems of each kind that are reported per round."""

FENCE: Final = 0
"""The value of publications that only mark where a round begins or ends."""

Stored = tuple[int, int]
"""A message's offset and number."""


class Ledger:
    """Records messages and checks the rules in the module docstring.

    Attributes:
        counts: The number of messages with each outcome, and of each kind of violation.
        problems: The problems found since the last ``end_round``.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self.undelivered: set[int] = set()
        """The acknowledged puts that no consumer has received yet."""
        self.order = OrderChecker(self._wrong)
        self._sent = 0
        self._found: Counter[str] = Counter()
        self._not_done: set[int] = set()
        self._acknowledged: dict[str, list[Stored]] = defaultdict(list)  # not yet compared with a history
        self._places: dict[int, tuple[str, int]] = {}
        self._numbers: dict[tuple[str, int], int] = {}  # in this round, by queue or epoch and offset
        self._offsets: dict[int, int] = {}  # of this round's acknowledged puts
        self._settling: set[int] = set()
        self._settled: set[int] = set()

    def number(self) -> int:
        """Return a unique number for the next message."""
        self._sent += 1
        return self._sent

    def published(self, channel: str, offset: int, number: int) -> None:
        """Record an acknowledged publication to a durable history."""
        self.counts["publications"] += 1
        self._acknowledged[channel].append((offset, number))

    def put(self, queue: str, offset: int, number: int) -> None:
        """Record an acknowledged put. A consumer may already have received it."""
        self.counts["puts"] += 1
        self._occupy(queue, offset, number)
        self._offsets[number] = offset
        if number not in self._places:
            self.undelivered.add(number)

    def published_in_memory(self, channel: str, at: Position, number: int) -> None:
        """Record an acknowledged publication to an in-memory history."""
        self.counts["in_memory"] += 1
        self._acknowledged[f"{channel}@{at[0]}"].append((at[1], number))
        self._occupy(f"{channel}@{at[0]}", at[1], number)

    def followed_in_memory(self, who: str, channel: str, received: Sequence[tuple[Position, int] | None]) -> None:
        """Check what a subscriber received from an in-memory history. None marks a notice that it missed something."""
        last: dict[str, int] = {}
        warned: set[str] = set()  # the epochs in which the next offset may be any later one
        for event in received:
            if event is None:
                warned = set(last)
                continue
            (epoch, offset), number = event
            if number != FENCE:
                self._occupy(f"{channel}@{epoch}", offset, number)
                self._store(f"{channel}@{epoch}", offset, number)
            previous = last.get(epoch, offset - 1)
            if offset <= previous:
                self._wrong("out_of_order", f"{who} got {offset} of {channel} after {previous}")
            elif offset > previous + 1 and epoch not in warned:
                self._wrong("gaps", f"{who} got {offset} of {channel} after {previous}, without notice")
            last[epoch] = max(offset, previous)
            warned.discard(epoch)

    def history_in_memory(self, channel: str, epoch: str, stored: Sequence[Stored]) -> None:
        """Compare the current epoch of an in-memory history with what was acknowledged, and drop the earlier ones."""
        self.history(f"{channel}@{epoch}", stored)
        for name in [entry for entry in self._acknowledged if entry.startswith(f"{channel}@")]:
            self.counts["memory_resets"] += 1
            del self._acknowledged[name]

    def failed(self, number: int, outcome: str) -> None:
        """Record that sending a message failed with the outcome ``not_done`` or ``unknown``."""
        self.counts[outcome] += 1
        if outcome == "not_done":
            self._not_done.add(number)
            if number in self._places:
                self._wrong("done_after_all", f"{number} is stored, though its client heard not_done")

    def unanswered(self, number: int, what: str) -> None:
        """Report a request that timed out although its connection stayed up."""
        self._wrong("unanswered", f"the {what} of {number} was never answered")

    def delivered(self, queue: str, offset: int, number: int, *, ordered: bool = False) -> None:
        """Record a delivery to a consumer. ``ordered`` is True if the message has the queue's ordering key."""
        self.undelivered.discard(number)
        self._occupy(queue, offset, number)
        if ordered and number not in self._places:
            self.order.dequeued(queue, offset)
        self.counts["delivered_again"] += self._places.get(number) == (queue, offset)
        if number in self._settled:
            self._wrong("doubled", f"{number} of {queue} was settled in an earlier round, and is delivered again")
        self._store(queue, offset, number)

    def settled(self, number: int) -> None:
        """Record a confirmed acknowledgement. A redelivery may already be in flight, so this round still allows one."""
        self._settling.add(number)

    def history(self, channel: str, stored: Sequence[Stored]) -> None:
        """Check the messages that a channel has stored since the previous call."""
        there = set(stored)
        for offset, number in stored:
            self._store(channel, offset, number)
        for offset, number in self._acknowledged.pop(channel, ()):
            if (offset, number) not in there:
                self._wrong("lost", f"{number} was acknowledged at {offset} of {channel}, and is not there")

    def followed(
        self, who: str, channel: str, received: Sequence[Stored | None], stored: Sequence[Stored], first: int
    ) -> None:
        """Check that a subscriber ``received`` everything that is ``stored`` from offset ``first`` on.

        None marks the notice of a new epoch.
        """
        received = _bridge_reported_gaps(received, stored)
        begin = min(first, received[0][0]) if received else first
        expected = [event for event in stored if event[0] >= begin]
        received = [event for event in received if stored[0][0] <= event[0] <= stored[-1][0]]
        if received != expected:
            at = next((at for at, pair in enumerate(zip(received, expected, strict=False)) if pair[0] != pair[1]), -1)
            self._wrong("gaps", f"{who} got {received[at:][:3]} of {channel} for {expected[at:][:3]}")

    def end_round(self) -> list[str]:
        """Run the final checks of a round whose consumers have disconnected, and return its problems."""
        for number in sorted(self.undelivered):
            self._wrong("lost", f"the put of {number} was acknowledged, and is not delivered")
        self.undelivered.clear()
        for number, offset in self._offsets.items():
            if (place := self._places.get(number)) is not None and place[1] != offset:
                self._wrong("not_linearizable", f"the put of {number} got offset {offset}, but is stored at {place}")
        self.order.end_round()
        self._numbers.clear()
        self._offsets.clear()
        self._settled |= self._settling
        self._settling.clear()
        self._found.clear()
        problems = self.problems
        self.problems = []
        return problems

    def _occupy(self, name: str, offset: int, number: int) -> None:
        """Check that all clients agree on the message at an offset."""
        if (other := self._numbers.setdefault((name, offset), number)) != number:
            self._wrong("not_linearizable", f"both {other} and {number} are at {offset} of {name}")

    def _store(self, name: str, offset: int, number: int) -> None:
        if self._places.setdefault(number, (name, offset)) != (name, offset):
            self._wrong("doubled", f"{number} is stored at {self._places[number]} and at {(name, offset)}")
        if number in self._not_done:
            self._wrong("done_after_all", f"{number} is stored, though its client heard not_done")

    def _wrong(self, kind: str, text: str) -> None:
        self.counts[kind] += 1
        self._found[kind] += 1
        if self._found[kind] <= SHOWN_MAX:
            self.problems.append(text)


def _bridge_reported_gaps(received: Sequence[Stored | None], stored: Sequence[Stored]) -> list[Stored]:
    """At each notice, remove the events that were rolled back before it, and insert those that were skipped."""
    bridged: list[Stored] = []
    follows_notice = False
    for event in received:
        if event is None:
            while bridged and bridged[-1] not in stored:
                bridged.pop()
        else:
            if follows_notice:
                last_offset = bridged[-1][0] if bridged else 0
                bridged += [skipped for skipped in stored if last_offset < skipped[0] < event[0]]
            bridged.append(event)
        follows_notice = event is None
    return bridged
