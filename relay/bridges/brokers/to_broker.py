"""Converts publications, queue messages and lifecycle events into broker records."""

from __future__ import annotations

import os
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.bridges.brokers.from_broker import SOURCE_KEY, format_origin
from relay.bridges.brokers.interfaces import CONTENT_TYPE, ID, KINDS, ORIGIN, BrokerRecord
from relay.bridges.brokers.sink import UNSENDABLE, safe_headers
from relay.bridges.brokers.templates import SINK_VARIABLES, Template, TemplateContext
from relay.config.bridges import Bridge, Sink
from relay.core.lifecycle_events import LifecycleEvent
from relay.wire import kinds, names
from relay.wire.audience import UNRESTRICTED
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub

CONTENT_TYPES: Final = {kinds.JSON: "application/json", kinds.TEXT: "text/plain"}
KEY_CHARS_MAX: Final = 1000
TOPIC_BYTES_MAX: Final = 1000
"""The maximum length of a topic. It is short enough to fit in a NATS control line."""
ID_BYTES: Final = 9
SINK_TAG_BYTES: Final = 4


class RecordExporter:
    """Builds the records for one sink. ``number`` is its bridge's index in the configuration."""

    def __init__(self, config: Sink, bridge: Bridge, number: int, hub: Hub) -> None:
        self._config = config
        self._group = bridge.group
        self._bridge_index = number
        self._hub = hub
        kind = KINDS[bridge.kind]
        convert_name = partial(names.to_text, separator=kind.separator, forbidden=kind.forbidden)
        self._topic_template = Template(
            config.topic, SINK_VARIABLES, lambda text: convert_name(names.to_segment(text)), convert_name
        )
        self._key_template = Template(config.key, SINK_VARIABLES)
        self._header_templates = {name: Template(text, SINK_VARIABLES) for name, text in config.headers.items()}
        self._id_prefix = os.urandom(ID_BYTES).hex()
        self._id_count = 0
        self._sink_tag = blake2b(config.name.encode(), digest_size=SINK_TAG_BYTES).hexdigest()

    def forwards(self, realm: str, channel: str) -> bool:
        """Return whether the sink's settings cover a channel."""
        config = self._config
        return realm == config.realm and not channel.startswith("$") and names.matches(config.channel, channel)

    def convert_publication(self, realm: str, event: Message, message_id: str = "") -> BrokerRecord | None:
        """Convert a publication, or return None if this sink should skip it.

        A publication is skipped if it is meant for only some subscribers, or if it originally came from the topic to
        which it would be written. The second rule prevents loops.

        Args:
            message_id: Determines the record's ID. By default, it gets a new one.
        """
        if not self.forwards(realm, event.name) or event.get(kinds.AUDIENCE) not in UNRESTRICTED:
            return None

        id_ = self._derive_id(message_id) if message_id else self._new_id()
        record = self._build_record(event, event.name, event.name, id_)
        # Ignore this metadata from clients, which could use it to keep their messages out of the broker.
        origin = None if event.sender is not None else event.get(kinds.METADATA, {}).get(SOURCE_KEY)
        return None if origin == format_origin(self._bridge_index, record.topic) else record

    def convert_queue_message(self, message: Message, number: int, at_ms: int) -> BrokerRecord:
        """Convert a message from the sink's queue. Its ``number`` and enqueue time ``at_ms`` form the record ID."""
        config = self._config
        id_ = f"{config.name}-{at_ms:x}-{number:x}"
        return self._build_record(message, config.queue, message.get(kinds.ORDERING_KEY, ""), id_)

    def convert_lifecycle_event(self, event: LifecycleEvent, event_id: str) -> BrokerRecord:
        """Convert one of the sink's lifecycle events to the JSON that webhooks receive."""
        topic = self._config.events[event.event]
        id_ = self._derive_id(event_id)
        value = f'{{"id":"{id_}",'.encode() + msgspec.json.encode(event)[1:]
        headers = {ID: id_, ORIGIN: self._group, CONTENT_TYPE: CONTENT_TYPES[kinds.JSON]}
        return BrokerRecord(topic, value, event.channel or event.user or event.session, headers, id_)

    def _derive_id(self, shared_id: str) -> str:
        """Return this sink's form of an ID that all sinks get. Consumers drop a second record with the same ID."""
        return f"{self._sink_tag}-{shared_id}"

    def _new_id(self) -> str:
        self._id_count += 1
        return f"{self._id_prefix}-{self._id_count:x}"

    def _build_record(self, message: Message, name: str, key: str, id_: str) -> BrokerRecord:
        """Build a record. On error, leave its topic empty and put the reason in the ``UNSENDABLE`` header."""
        metadata: dict[str, str] = message.get(kinds.METADATA, {})
        user = message.get(kinds.FROM_USER, "") if message.sender is None else message.sender.user
        headers = {
            header: value
            for header, value in metadata.items()
            if header != SOURCE_KEY and not header.lower().startswith(("relay-", "relay."))
        }
        headers |= {ID: id_, ORIGIN: self._group, "relay-name": message.name}
        optional_headers = {
            "relay-user": user,
            CONTENT_TYPE: CONTENT_TYPES.get(message.codec),
            "traceparent": message.get(kinds.TRACEPARENT),
        }
        headers |= {header: value for header, value in optional_headers.items() if value}

        record = BrokerRecord(
            topic="",
            value=message.body,
            key=key,
            headers=safe_headers(headers),
            id=id_,
            retained=message.get(kinds.KEPT, False),
        )
        try:
            if message.get(kinds.FILTERS) is not None:
                record.value = self._hub.undo_filters(message).body
            context = TemplateContext({"name": name, "user": user}, metadata, record.value)
            for header, template in self._header_templates.items():
                try:
                    record.headers[header] = template.fill(context)
                except errors.BadBody:
                    record.headers.pop(header, None)  # metadata of the same name must not take its place
            record.key = (self._key_template.fill(context) or key)[:KEY_CHARS_MAX]
            record.topic = self._check_topic(self._topic_template.fill(context))
        except errors.RelayError as error:
            record.headers[UNSENDABLE] = str(error)
        return record

    def _check_topic(self, topic: str) -> str:
        """Validate a topic.

        Brokers reserve topics that start with ``$`` or ``_``. Such a topic is rejected if its first character came from
        the message and not from the configured template.
        """
        if topic.startswith(("$", "_")) and self._config.topic.startswith("{"):
            raise errors.BadName(f"the topic {topic!r} is reserved by the broker")
        if not topic.isprintable() or len(topic.encode()) > TOPIC_BYTES_MAX:
            raise errors.BadName(f"the topic is not printable, or longer than {TOPIC_BYTES_MAX} bytes")
        return topic
