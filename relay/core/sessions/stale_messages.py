"""What of the messages that are kept for a resume is still worth sending.

    past its ttl_ms                      worth nothing
    a newer one of its conflation key    worth nothing, unless a history has promised each of them
    everything else                      worth sending: answers, calls, messages of queues, presence …

What is worth nothing is replaced by ``GONE``, which keeps its number: the client's count goes on, and hears of it as
``skipped`` (``docs/protocol.md`` section 6).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from relay.wire import kinds
from relay.wire.message import Message, place_of

GONE: Final = Message(kinds.PONG)
"""Stands for a message that was left out; no session frame is of this kind."""

_TOLD: Final = frozenset((kinds.EVENT, kinds.PUSH))
"""What may be left out, as long as it is no request and not held for a queue."""


def thin_out(kept: deque[Message], now: float) -> list[Message]:
    """Replace what is worth nothing any more by ``GONE``; returns what it was. ``now``: as in ``WORTH_UNTIL``."""
    newer: set[str] = set()
    gone: list[Message] = []
    left: list[Message] = []
    for message in reversed(kept):
        fields = message.fields
        # Fast path: most have neither a time nor a key.
        if (fields is not None or message.flags & kinds.LATEST) and _is_over(message, now, newer):
            gone.append(message)
            left.append(GONE)
        else:
            left.append(message)
    if gone:
        kept.clear()
        kept.extend(reversed(left))
    return gone


def _is_over(message: Message, now: float, newer: set[str]) -> bool:
    """Whether it is worth nothing; its key is in ``newer`` afterwards."""
    if message.kind not in _TOLD or message.seq:
        return False
    fields = message.fields or {}
    if kinds.QUEUE in fields:
        return False
    if kinds.OFFSET not in fields and (kinds.CONFLATION_KEY in fields or message.flags & kinds.LATEST):
        place = place_of(message)
        if place in newer:
            return True
        newer.add(place)  # also when its own time is over: the one before it is no truer
    return bool(fields.get(kinds.WORTH_UNTIL, math.inf) <= now)
