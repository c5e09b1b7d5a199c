"""Divides the room in one queue or inbox among the senders that have a budget (``relay.core.budgets``).

    │ anybody                                 │ a small share for each │ only senders without a budget │
    0                                        1/2                      3/4                             full

Senders are counted only while the queue is more than half full, so most queues keep no record. The record is in the
leader's memory, and a new leader starts a new one.

A queue's fullness is its share of ``bytes_max`` or of ``messages_max``, whichever is higher. A sender's only message
may exceed the sender's share, and an empty queue accepts one message that takes more than three quarters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.queues.window import OVERHEAD_BYTES

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.interfaces.records import QueuePut
    from relay.wire.internode import MeteredSender

OPEN_FRACTION: Final = 1 / 2
METERED_FRACTION: Final = 3 / 4
SENDER_FRACTION: Final = 1 / 64
RETRY: Final = "try again when some of its messages have been consumed"

Stored = Callable[["QueuePut"], None]


class SenderShares:
    """What each sender has added to a queue since that became half full, and is still waiting there.

    Attributes:
        until_ms: When to discard this record. The store deletes expired messages silently, so those stay counted.
    """

    __slots__ = ("_messages", "until_ms", "weights")

    def __init__(self, until_ms: int) -> None:
        self.until_ms = until_ms
        self.weights: Counter[str] = Counter()
        self._messages: dict[int, tuple[str, int]] = {}

    def finish_put(self, sender: str, weight: int, done: Stored, put: QueuePut) -> None:
        """Remember who has sent a stored message, or refund one that was not stored. Then call ``done``."""
        if put.error is None and not put.repeated:
            self._messages[put.number] = (sender, weight)
        else:
            self._refund(sender, weight)
        done(put)

    def release(self, number: int) -> None:
        """Refund the sender of a message that has left the queue."""
        if number in self._messages:
            self._refund(*self._messages.pop(number))

    def _refund(self, sender: str, weight: int) -> None:
        self.weights[sender] -= weight
        if not self.weights[sender]:
            del self.weights[sender]


def take_share(queue: Queue, put: QueuePut, sender: MeteredSender, done: Stored) -> Stored:
    """Reserve room for a metered sender's message, or raise ``Full``. Return the callback that replaces ``done``."""
    rule = queue.rule
    capacity = min(rule.bytes_max, put.queue_bytes_max or rule.bytes_max)
    size = len(put.frame) + OVERHEAD_BYTES
    used_bytes = queue.bytes + queue.putting_bytes
    fullness = max((used_bytes + size) / capacity, (queue.waiting + queue.putting + 1) / rule.messages_max)
    if fullness <= OPEN_FRACTION or not used_bytes:
        queue.shares = None
        return done
    if fullness > METERED_FRACTION:
        raise errors.Full(f"the queue's last quarter is reserved for the back end (user_budget); {RETRY}")

    shares = queue.shares
    if shares is None or shares.until_ms <= put.at_ms:
        shares = queue.shares = SenderShares(put.at_ms + int(sender.inbox_ttl_s * 1000))

    # A small message still takes one of the queue's ``messages_max`` places.
    weight = max(size, capacity // rule.messages_max)
    held = shares.weights[sender.name]
    if held and held + weight > SENDER_FRACTION * capacity:
        raise errors.Full(
            f"the queue is half full, and this user has had their share of the rest (user_budget); {RETRY}"
        )
    shares.weights[sender.name] += weight
    return partial(shares.finish_put, sender.name, weight, done)
