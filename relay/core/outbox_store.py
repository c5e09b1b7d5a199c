"""The stores in which an outbox can keep its events."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from zope.interface import Interface

from relay.errors import RelayError
from relay.interfaces import IQueueStore
from relay.interfaces.records import QueueItem, QueuePut, QueueSettlement


class ISharedOutboxStore(Interface):
    """Stores a node's events where another node can take them over. Writes may be confirmed before they are durable."""

    def put(batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store events, as ``IQueueStore.put`` does."""

    def settle(batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None) -> None:
        """Delete events (``ACKED``), or record their failed deliveries (``RETRY``)."""

    def load(
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """Load this node's events, as ``IQueueStore.load`` does."""

    def flush() -> Awaitable[None]:
        """Wait until all earlier writes are durable. Raises ``RelayError``."""

    def offer_orphans(realm: str, queue: str, adopt: Callable[[QueueItem], bool]) -> None:
        """Pass the events that lost nodes had for this destination to ``adopt``, oldest first.

        If ``adopt`` returns False, the event is offered again later.
        """


type OutboxStore = IQueueStore | ISharedOutboxStore
