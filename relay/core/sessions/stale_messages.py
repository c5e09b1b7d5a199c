"""Removes stale messages from a resume buffer, which holds the messages that a client has not acknowledged.

An event or push is stale if its ``ttl_ms`` has expired, or if a newer message has the same conflation key. An event
from a history is never replaced by a newer one. Replies, calls, queue deliveries and presence events are never stale.

A stale message is replaced by ``PLACEHOLDER``, which keeps its frame number. The client is told that the frame was
``skipped``, so its count stays correct (``docs/reference/protocol.md`` section 6).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

import msgspec

from relay.wire import kinds
from relay.wire.message import Message, place_of

PLACEHOLDER: Final = Message(kinds.PONG)
"""The placeholder for a dropped message. No real session frame has this kind."""

_DROPPABLE_KINDS: Final = frozenset((kinds.EVENT, kinds.PUSH))
"""The frame kinds that may be dropped, unless they are requests or queue messages."""


def replace_stale(buffer: deque[Message], now: float) -> list[Message]:
    """Replace stale messages with ``PLACEHOLDER``, and return the replaced messages.

    ``now`` is the current time on the clock used for message expiry (``WORTH_UNTIL``).
    """
    newer_keys: set[str] = set()
    replaced: list[Message] = []
    newest_first: list[Message] = []
    for message in reversed(buffer):
        fields = message.fields
        # Fast path: most messages have neither a TTL nor a conflation key.
        if (fields is not None or message.flags & kinds.LATEST) and _is_stale(message, now, newer_keys):
            replaced.append(message)
            newest_first.append(PLACEHOLDER)
        else:
            newest_first.append(message)

    if replaced:
        buffer.clear()
        buffer.extend(reversed(newest_first))
    return replaced


def _is_stale(message: Message, now: float, newer: set[str]) -> bool:
    """Return whether ``message`` is stale, given the conflation keys of the ``newer`` messages.

    The message's own conflation key is added to ``newer``.
    """
    if message.kind not in _DROPPABLE_KINDS or message.seq:
        return False
    fields = message.fields or {}
    if kinds.QUEUE in fields:
        return False

    if kinds.OFFSET not in fields and (kinds.CONFLATION_KEY in fields or message.flags & kinds.LATEST):
        key = place_of(message)
        if key in newer:
            return True
        newer.add(key)  # even an expired message supersedes older ones
    return has_expired(message, now)


def has_expired(message: Message, now: float) -> bool:
    """Return whether a buffered message has outlived its ``ttl_ms``."""
    return bool(message.get(kinds.WORTH_UNTIL, math.inf) <= now)


def with_remaining_ttl(message: Message, now: float, unix_s: float) -> Message:
    """Return a buffered message with what is left of its ``ttl_ms``, which another node will count from its arrival.

    One that has expired gets the least time, which is 1 ms.
    """
    remaining_s = min(
        message.get(kinds.WORTH_UNTIL, math.inf) - now, message.get(kinds.ENDS_AT, math.inf) / 1000 - unix_s
    )
    if remaining_s == math.inf:
        return message
    fields = {**(message.fields or {}), kinds.TTL_MS: max(1, int(remaining_s * 1000))}
    return msgspec.structs.replace(message, fields=fields)
