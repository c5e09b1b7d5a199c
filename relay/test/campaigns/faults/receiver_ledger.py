"""The one check for all receivers: each acknowledged message was received, or a report covers it."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Final

import attrs

SHOWN_MAX: Final = 5


@attrs.define
class Receiver:
    """What one receiver has got, and what it was told.

    Attributes:
        streams: The kinds of message that it is owed.
        is_promised: Whether it is a queue, an inbox or a stored session. Only a limit or a time to live would excuse
            its loss, and the campaign reaches neither, so no report covers it.
        since_s: When its subscription was confirmed. It is owed the messages that were sent from then on.
        told_s: When it last got a notice of a gap, or its session ended.
    """

    name: str
    streams: tuple[str, ...]
    is_promised: bool
    since_s: float = attrs.field(factory=time.monotonic)
    told_s: float = 0.0
    got: set[int] = attrs.Factory(set)

    def tell(self, *details: object) -> None:
        """Record a notice."""
        self.told_s = time.monotonic()


@attrs.frozen
class Sent:
    """A message that was acknowledged."""

    stream: str
    sent_s: float


def find_missing(receiver: Receiver, acknowledged: Mapping[int, Sent]) -> list[int]:
    """Return the messages that the receiver was owed and has not got, whether or not it was told."""
    return sorted(
        number
        for number, sent in acknowledged.items()
        if sent.stream in receiver.streams and sent.sent_s >= receiver.since_s and number not in receiver.got
    )


def check_receivers(receivers: Iterable[Receiver], acknowledged: Mapping[int, Sent]) -> list[str]:
    """Describe the silent losses. A notice covers only the messages that were sent before it."""
    problems = []
    for receiver in receivers:
        missing = find_missing(receiver, acknowledged)
        lost = [number for number in missing if receiver.is_promised or acknowledged[number].sent_s > receiver.told_s]
        if lost:
            streams = sorted({acknowledged[number].stream for number in lost})
            problems.append(f"{receiver.name} has lost {len(lost)} of {streams} in silence: {lost[:SHOWN_MAX]}")
    return problems
