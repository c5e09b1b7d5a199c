"""Records what the fault campaign's messaging clients sent and received, and checks these rules.

1. An acknowledged publication is in the history at its reported offset, and an acknowledged put is delivered.
2. Nothing is stored twice, and nothing that was reported as not done is stored.
3. A subscriber receives the history without gaps or duplicates.
4. A settled message is not redelivered in a later round.
5. A running node always replies, even if only with an error.

Each message's value is a unique number. The record spans all rounds, because a message with an unknown outcome may be
stored later.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

SHOWN_MAX: Final = 5
"""Problems of a kind that are named."""

Stored = tuple[int, int]
"""Offset and number."""


class Ledger:
    """``counts``: by what became of messages. ``problems``: those that were found since they were last taken."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self.undelivered: set[int] = set()
        """Acknowledged puts that no consumer has got yet."""
        self._sent = 0
        self._found: Counter[str] = Counter()
        self._not_done: set[int] = set()
        self._acknowledged: dict[str, list[Stored]] = defaultdict(list)  # and not compared yet
        self._places: dict[int, tuple[str, int]] = {}
        self._settling: set[int] = set()
        self._settled: set[int] = set()

    def number(self) -> int:
        """Of the next message."""
        self._sent += 1
        return self._sent

    def published(self, channel: str, offset: int, number: int) -> None:
        """A publication was acknowledged."""
        self.counts["publications"] += 1
        self._acknowledged[channel].append((offset, number))

    def put(self, number: int) -> None:
        """A put was acknowledged; a consumer may have it already."""
        self.counts["puts"] += 1
        if number not in self._places:
            self.undelivered.add(number)

    def failed(self, number: int, outcome: str) -> None:
        """It was not acknowledged."""
        self.counts[outcome] += 1
        if outcome == "not_done":
            self._not_done.add(number)
            if number in self._places:
                self._wrong("done_after_all", f"{number} is stored, though its client heard not_done")

    def unanswered(self, number: int, what: str) -> None:
        """It was sent, the connection stood, and its client waited in vain."""
        self._wrong("unanswered", f"the {what} of {number} was never answered")

    def delivered(self, queue: str, offset: int, number: int) -> None:
        """A consumer has got it."""
        self.undelivered.discard(number)
        self.counts["delivered_again"] += self._places.get(number) == (queue, offset)
        if number in self._settled:
            self._wrong("doubled", f"{number} of {queue} was settled in an earlier round, and is delivered again")
        self._store(queue, offset, number)

    def settled(self, number: int) -> None:
        """A consumer's acknowledgement was answered. Another consumer may have it on its way, in this round."""
        self._settling.add(number)

    def history(self, channel: str, stored: Sequence[Stored]) -> None:
        """All that a channel has got since the last call."""
        there = set(stored)
        for offset, number in stored:
            self._store(channel, offset, number)
        for offset, number in self._acknowledged.pop(channel, ()):
            if (offset, number) not in there:
                self._wrong("lost", f"{number} was acknowledged at {offset} of {channel}, and is not there")

    def followed(self, who: str, channel: str, got: Sequence[Stored], stored: Sequence[Stored], first: int) -> None:
        """A subscriber has ``got`` these; ``first``: from this offset of what is ``stored`` on it has to."""
        begin = min(first, got[0][0]) if got else first
        wanted = [each for each in stored if each[0] >= begin]
        got = [each for each in got if stored[0][0] <= each[0] <= stored[-1][0]]
        if got != wanted:
            at = next((at for at, pair in enumerate(zip(got, wanted, strict=False)) if pair[0] != pair[1]), -1)
            self._wrong("gaps", f"{who} got {got[at:][:3]} of {channel} for {wanted[at:][:3]}")

    def end_round(self) -> list[str]:
        """Its consumers are gone; the problems."""
        for number in sorted(self.undelivered):
            self._wrong("lost", f"the put of {number} was acknowledged, and is not delivered")
        self.undelivered.clear()
        self._settled |= self._settling
        self._settling.clear()
        self._found.clear()
        problems, self.problems = self.problems, []
        return problems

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
