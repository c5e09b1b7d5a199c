"""Puts publications and lifecycle events into the outboxes of sinks."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred

from relay.bridges.outbox.fair_share import client_of, sender_of

if TYPE_CHECKING:
    from relay.bridges.brokers.feeds import OutboxFeed
    from relay.bridges.brokers.interfaces import BrokerRecord
    from relay.bridges.brokers.to_broker import RecordExporter
    from relay.config.bridges import Sink
    from relay.core.lifecycle_events import LifecycleEvent
    from relay.wire.message import Message


class ChannelRecorder:
    """Records the publications for a sink with a ``channel``. Implements ``PublicationRecorder``.

    Args:
        add_record: Adds a record to the sink's outbox, given the client that has caused it.
        store_record: Does the same, and returns a Deferred that fires when the record is stored.
    """

    def __init__(
        self,
        exporter: RecordExporter,
        add_record: Callable[[BrokerRecord, str], None],
        store_record: Callable[[BrokerRecord, str], Deferred[None]],
    ) -> None:
        self._exporter = exporter
        self._add_record = add_record
        self._store_record = store_record

    def forwards(self, realm: str, channel: str) -> bool:
        """Return whether the sink's settings cover a channel."""
        return self._exporter.forwards(realm, channel)

    def add(self, realm: str, event: Message) -> None:
        """Record a publication in the background, if the sink forwards it."""
        record = self._exporter.convert_publication(realm, event)
        if record is not None:
            self._add_record(record, sender_of(event))

    def store(self, realm: str, event: Message, message_id: str) -> Deferred[None] | None:
        """Record a durable publication. Return a Deferred for the write, or None if the sink does not forward it."""
        record = self._exporter.convert_publication(realm, event, message_id)
        return None if record is None else self._store_record(record, sender_of(event))


class EventRecorder:
    """Records the lifecycle events for a sink with ``events``. Implements ``EventDestination``."""

    def __init__(self, config: Sink, exporter: RecordExporter, feed: OutboxFeed, now_ms: Callable[[], int]) -> None:
        self.config = config
        self.outbox = feed.outbox
        self._exporter = exporter
        self._feed = feed
        self._now_ms = now_ms

    def subscribes_to(self, event: LifecycleEvent) -> bool:
        """Return whether the sink forwards the event."""
        return event.realm == self.config.realm and event.event in self.config.events

    def enqueue(self, event: LifecycleEvent, event_id: str, stored: Deferred[None] | None = None) -> None:
        """Add an event to the outbox."""
        record = self._exporter.convert_lifecycle_event(event, event_id)
        self._feed.add(record, self._now_ms(), client_of(event.user, event.session), stored)
