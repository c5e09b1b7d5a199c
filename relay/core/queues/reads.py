"""Awaitable reads from a queue store, for the code that is not on the path of a delivery."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

from relay.util.coroutines import defer_outcome

if TYPE_CHECKING:
    from relay.interfaces import IQueueStore
    from relay.interfaces.records import QueueItem


def read_items(
    store: IQueueStore, realm: str, name: str, after: int, limit: int, is_dead: bool = False
) -> Deferred[Sequence[QueueItem]]:
    """Read a page of a queue's waiting messages or dead letters. Fails with ``RelayError``."""
    return defer_outcome(partial(store.load, realm, name, after, limit, is_dead))


async def read_item(store: IQueueStore, realm: str, name: str, number: int, is_dead: bool = False) -> QueueItem | None:
    """Read one waiting message or dead letter, or return None if there is none with this number."""
    items = await read_items(store, realm, name, number - 1, 1, is_dead)
    return items[0] if items and items[0].number == number else None
