"""What of the messages that wait for a connection, or for their acknowledgement, is not worth sending any more.

Only what nobody waits for an answer to: past its ``ttl_ms``, or with the flag ``latest`` and replaced by a newer one
of the same name and conflation key. A key alone is not enough on the way up: a channel may keep each in its history.
"""

from __future__ import annotations

from collections.abc import Reversible
from typing import Final

from relay.client.protocol.resume_buffer import UnackedFrame
from relay.wire import kinds
from relay.wire.message import Message, latest_key

INF: Final = float("inf")
_TOLD: Final = (kinds.PUBLISH, kinds.PUSH)


def worth_until(message: Message, now: float) -> float:
    """Until when ``message``, which is told now, is to be sent at all."""
    if message.fields is None or kinds.TTL_MS not in message.fields or message.kind not in _TOLD:
        return INF
    return now + float(message.fields[kinds.TTL_MS]) / 1000


def stale(frames: Reversible[UnackedFrame], now: float) -> set[UnackedFrame]:
    """Those of ``frames``, the oldest first, that are not worth sending."""
    found: set[UnackedFrame] = set()
    newer: set[str] = set()
    for outgoing in reversed(frames):
        message = outgoing.message
        if message.seq or message.kind not in _TOLD or outgoing.dropped:
            continue
        key = latest_key(message)
        if outgoing.until <= now or key in newer:
            found.add(outgoing)
        if key is not None:
            newer.add(key)
    return found
