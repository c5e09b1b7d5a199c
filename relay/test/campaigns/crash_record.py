"""The crash campaign's checker, which compares a node's stored data with the clients' own record.

The campaign records what was sent, acknowledged and received. After each restart it reads the stored data and calls
``problems``. The expected results never come from the node.

For a channel:

- Offsets run 1, 2, 3 … without gaps.
- An acknowledged publication is at its offset, and a rejected one is absent.
- Everything that a subscriber received is stored unchanged.
- Each publisher's messages are stored once and in order.
- An offset never changes once an acknowledgement, an event or an earlier read has reported it.

For a queue:

- An acknowledged message is eventually delivered, and a rejected one never is.
- A settled message is not redelivered.
- Each number identifies one message.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

PROBLEMS_MAX: Final = 20
"""Further problems would add no information."""


@attrs.define
class Outcomes:
    """Counts requests by outcome."""

    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0


@attrs.define
class ChannelRecord:
    """The record of one durable channel. Bodies are unique, and ``sent`` lists each publisher's in order."""

    sent: dict[str, list[bytes]] = attrs.field(factory=dict)
    acknowledged: dict[bytes, int] = attrs.field(factory=dict)
    refused: set[bytes] = attrs.field(factory=set)
    told: dict[int, bytes] = attrs.field(factory=dict)
    epochs: set[str] = attrs.field(factory=set)
    problems: list[str] = attrs.field(factory=list)
    outcomes: Outcomes = attrs.field(factory=Outcomes)
    stored: int = 0
    """The number of stored publications at the last read."""
    survived: int = 0
    """The number of publications that were stored although their outcome was unknown."""

    def send(self, publisher: str, body: bytes) -> None:
        """Record that a publication was sent."""
        self.sent.setdefault(publisher, []).append(body)

    def ack(self, body: bytes, offset: int, epoch: str) -> None:
        """Record that a publication was acknowledged."""
        self.outcomes.acknowledged += 1
        self.acknowledged[body] = offset
        self.tell(offset, body, epoch)

    def refuse(self, body: bytes) -> None:
        """Record that a publication was definitely rejected."""
        self.outcomes.refused += 1
        self.refused.add(body)

    def tell(self, offset: int, body: bytes, epoch: str) -> None:
        """Record that the node reported ``body`` at ``offset``, and check that against earlier reports."""
        self.epochs.add(epoch)
        earlier = self.told.setdefault(offset, body)
        if earlier != body:
            self._problem(f"offset {offset} was given to {earlier!r} and to {body!r}")

    def read(self, history: Iterable[tuple[int, bytes]], epoch: str, first: int = 1) -> None:
        """Check a history that was read after a restart, from offset ``first`` to its end."""
        rows = list(history)
        offsets = [offset for offset, _ in rows]
        if offsets != list(range(first, first + len(rows))):
            self._problem(f"offsets from {first} on are not consecutive: {offsets[:3]} … {offsets[-3:]}")
        for offset, body in rows:
            self.tell(offset, body, epoch)
            if body in self.refused:
                self._problem(f"{body!r} was refused and is stored at {offset}")
        if len(self.epochs) > 1:
            self._problem(f"there are several epochs: {sorted(self.epochs)}")
        last = offsets[-1] if offsets else first - 1
        for offset, body in self.told.items():
            if offset > last:
                self._problem(f"{body!r} was told to have offset {offset}, the last that is stored is {last}")
        if first == 1:
            self._whole(rows)

    def _whole(self, rows: list[tuple[int, bytes]]) -> None:
        place = {body: offset for offset, body in rows}
        self.stored = len(rows)
        self.survived = sum(body not in self.acknowledged for body in place)
        if len(place) != len(rows):
            self._problem(f"{len(rows) - len(place)} publications are stored twice")
        for body, offset in self.acknowledged.items():
            if place.get(body) != offset:
                self._problem(f"{body!r} was acknowledged at {offset} and is at {place.get(body)}")
        sent_bodies = {body for bodies in self.sent.values() for body in bodies}
        for body in place.keys() - sent_bodies:
            self._problem(f"{body!r} was never sent")
        for publisher, bodies in self.sent.items():
            offsets = [place[body] for body in bodies if body in place]
            if offsets != sorted(offsets):
                self._problem(f"publications of {publisher} are out of their order")

    def _problem(self, text: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(text)


@attrs.define
class QueueRecord:
    """The record of one queue. Bodies are unique."""

    acknowledged: dict[bytes, int] = attrs.field(factory=dict)
    refused: set[bytes] = attrs.field(factory=set)
    delivered: dict[bytes, int] = attrs.field(factory=dict)
    settled: set[bytes] = attrs.field(factory=set)
    numbers: dict[int, bytes] = attrs.field(factory=dict)
    outcomes: Outcomes = attrs.field(factory=Outcomes)
    problems: list[str] = attrs.field(factory=list)
    repeated: int = 0
    """The number of redeliveries of messages that were not known to be settled. These are allowed."""

    def ack(self, body: bytes, number: int) -> None:
        """Record that an enqueue was acknowledged."""
        self.outcomes.acknowledged += 1
        self.acknowledged[body] = number
        self._tell(number, body)

    def refuse(self, body: bytes) -> None:
        """Record that an enqueue was definitely rejected."""
        self.outcomes.refused += 1
        self.refused.add(body)

    def deliver(self, body: bytes, number: int) -> None:
        """Record a delivery, and check that the message was neither settled nor rejected."""
        self._tell(number, body)
        if body in self.settled:
            self._problem(f"{body!r} was settled and is delivered again")
        if body in self.refused:
            self._problem(f"{body!r} was refused and is delivered")
        times = self.delivered.get(body, 0)
        self.repeated += times > 0
        self.delivered[body] = times + 1

    def settle(self, body: bytes) -> None:
        """Record that the node has stored a consumer's acknowledgement."""
        self.settled.add(body)

    def drained(self) -> None:
        """Check that every acknowledged message was delivered. Call this when the queue is empty."""
        lost = [body for body in self.acknowledged if body not in self.delivered]
        if lost:
            self._problem(f"{len(lost)} acknowledged messages were never delivered, {lost[0]!r} for one")

    def _tell(self, number: int, body: bytes) -> None:
        earlier = self.numbers.setdefault(number, body)
        if earlier != body:
            self._problem(f"number {number} was given to {earlier!r} and to {body!r}")

    def _problem(self, text: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(text)
