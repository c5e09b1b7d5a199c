"""Moves an outbox's stored events to another node, so that they are delivered after this node has stopped.

An event is deleted here only after the other node has stored it. It keeps its ID, so receivers can detect a duplicate.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from relay.bridges.outbox.outbox import DurableOutbox, event_of
from relay.bridges.outbox.partitions import OutboxEntry
from relay.core.outbox_store import OutboxStore
from relay.interfaces.records import ACKED, QueueItem, QueueSettlement
from relay.util.coroutines import defer_outcome

PAGE_EVENTS_MAX: Final = 200


class PendingEvent(msgspec.Struct, array_like=True, frozen=True):
    """An undelivered event on its way to another node."""

    partition: str
    event: bytes
    at_ms: int


async def hand_over(
    outbox: DurableOutbox, store: OutboxStore, send: Callable[[list[PendingEvent]], Awaitable[object]]
) -> None:
    """Pass all stored events to ``send``, oldest first. The outbox must not be sending. Raises ``RelayError``."""
    realm = outbox.config.realm
    after = 0
    while True:
        load_page = partial(store.load, realm, outbox.queue, after, PAGE_EVENTS_MAX, False)
        items: Sequence[QueueItem] = await defer_outcome(load_page)
        if not items:
            return

        await send([PendingEvent(item.ordering_key, event_of(item), item.at_ms) for item in items])
        settlements = [QueueSettlement(realm, outbox.queue, item.number, ACKED) for item in items]
        await defer_outcome(partial(store.settle, settlements))
        after = items[-1].number


async def take_over(outbox: DurableOutbox, events: list[PendingEvent]) -> None:
    """Store another node's events, except damaged ones. Raises ``RelayError``."""
    entries = [OutboxEntry(event.partition, event.event, event.at_ms) for event in events if event.event]
    if entries:
        await outbox.add_durably(entries)
