"""Migrates a session's queue consumers to another node without losing their leases."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from relay.core.queues.cluster.requests import RemoteConsumer
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.sessions.session import Session


class ConsumerRecord(msgspec.Struct, frozen=True):
    """A migrating consumer: its queue's stored name, its encoded consume request and the messages that it holds."""

    queue: str
    request: bytes
    held: tuple[int, ...]
    stopped: bool
    is_dismissed: bool = False
    delivery_counts: tuple[tuple[int, int], ...] = ()


def export_consumers(clients: QueueProxy, session: Session) -> tuple[ConsumerRecord, ...]:
    """Detach and return a session's consumers. Its new node will register them with the queues' leaders."""
    consumers = clients.sessions.pop(session, {}).values()
    for consumer in consumers:
        consumer.moved = True
        if consumer.held:
            clients.holders.consumers_exported()
        clients.requests.send_waiting(consumer)
    return tuple(
        ConsumerRecord(
            consumer.queue,
            encode_frame(consumer.consume_request),
            tuple(consumer.held),
            consumer.stopped,
            consumer.is_dismissed,
            tuple(consumer.delivery_counts.items()),
        )
        for consumer in consumers
    )


def import_consumers(clients: QueueProxy, session: Session, consumed: Iterable[ConsumerRecord]) -> None:
    """Restore a migrated session's consumers, and register them with the queues' leaders."""
    for record in consumed:
        request = decode_frame(record.request)
        consumer = RemoteConsumer(session, record.queue, request)
        consumer.held = dict.fromkeys(record.held, 0)
        consumer.delivery_counts = dict(record.delivery_counts)
        consumer.stopped = record.stopped
        consumer.is_dismissed = record.is_dismissed and session.peer is None
        consumer.was_registered = True
        clients.sessions.setdefault(session, {})[request.name] = consumer
        clients.holders.lease_requested(request.get(kinds.LEASE_MS, 0) / 1000)
        clients.join(consumer)
