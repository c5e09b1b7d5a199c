"""Tells a consumer whether a job that it got in an earlier session can still come back to it.

A new session usually gets such a job again, and its handler then simply goes on. It should stop at once, however, if
the job has meanwhile been deleted or given to another consumer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.queues.reads import read_item
from relay.core.queues.window import CANCELLED_MARK, LEASED, SETTLING

if TYPE_CHECKING:
    from relay.core.queues.consumers import SessionConsumer

READS_MAX: Final = 64
"""How many reads of the store one consumer may have pending."""


async def is_lost(consumer: SessionConsumer, number: int) -> bool:
    """Return whether a job is known not to come back to ``consumer``. Raises ``RelayError``."""
    queue = consumer.queue
    entry = queue.find_entry(number)
    if entry is not None:
        holder = entry.consumer
        if entry.state != LEASED or holder is None:
            return entry.state == SETTLING
        # A holder without a connection may be the same client's earlier session.
        return holder is not consumer and holder.is_reachable()

    if consumer.pending_reads >= READS_MAX:
        raise errors.Full(f"this consumer is already asking about {READS_MAX} jobs; try again")
    consumer.pending_reads += 1
    try:
        item = await read_item(queue.registry.store, queue.realm, queue.name, number)
    finally:
        consumer.pending_reads -= 1
    return item is None or item.last_error == CANCELLED_MARK
