"""Converts MQTT publications to relay messages, and back.

    MQTT              relay
    payload           the body, unchanged; ``codec_of`` chooses the codec
    QoS 0             the ``unreliable`` flag
    QoS 1             the default
    QoS 2             the ``level`` field, set to 2
    message expiry    ``ttl_ms``
    user properties   metadata
    other properties  the metadata ``mqtt.payload_format`` (0 or 1), ``mqtt.content_type``,
                      ``mqtt.response_topic`` and ``mqtt.correlation`` (base64)

Metadata cannot represent a user property whose name is empty, too long, reserved or occurs twice. In that case, the
metadata key ``mqtt.user_properties`` holds the complete list of user properties as JSON. The user properties
``traceparent`` and ``tracestate`` also set the message fields of the same names.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
from functools import lru_cache
from typing import Any, Final

import msgspec

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import USER_PROPERTY, Properties
from relay.dialects.mqtt.packets import V5
from relay.dialects.mqtt.topics import TOPICS_KNOWN_MAX, topic_of
from relay.dialects.payloads import is_json, text_or_raw
from relay.dialects.shared_encoding import SharedEncoding
from relay.wire import kinds, trace_context
from relay.wire.message import Fields, Message
from relay.wire.text import KEY_BYTES_MAX

OWN: Final = "mqtt."
RESERVED: Final = (OWN, "relay.")
PAIRS: Final = "mqtt.user_properties"
FORMAT: Final = "mqtt.payload_format"
CORRELATION: Final = "mqtt.correlation"
RESPONSE_TOPIC: Final = "mqtt.response_topic"
TEXTS: Final = {"mqtt.content_type": codec.CONTENT_TYPE, RESPONSE_TOPIC: codec.RESPONSE_TOPIC}
PARENT: Final = "traceparent"
STATE: Final = "tracestate"
EXPIRY_S_MAX: Final = 0xFFFF_FFFF
JSON_TYPE: Final = "application/json"

_PER_CLIENT_FIELDS: Final = frozenset((kinds.GROUP, kinds.KEPT, kinds.ENDS_AT))
"""Fields that prevent an event from being encoded once for all clients."""
_decode_pairs: Final = msgspec.json.Decoder(list[tuple[str, str]]).decode


def codec_of(payload: bytes, properties: Properties, guess: bool = True) -> int:
    """Choose the relay codec for a payload.

    An empty payload gets the raw codec. Otherwise, the first matching rule applies:

    1. Valid JSON gets the JSON codec if its content type says that it is JSON.

    2. If ``guess`` is set, a valid JSON object or array without a content type gets the JSON codec.

    3. Valid UTF-8 gets the text codec if ``guess`` or the payload format indicator is set.

    4. Everything else gets the raw codec.
    """
    if not payload:
        return kinds.RAW

    content_type = properties.get(codec.CONTENT_TYPE)
    if content_type is None:
        may_be_json = guess and payload[0] in b"{["
    else:
        may_be_json = content_type.partition(";")[0].strip().lower() == JSON_TYPE
    if may_be_json and is_json(payload):
        return kinds.JSON

    if guess or properties.get(codec.PAYLOAD_FORMAT):
        return text_or_raw(payload)
    return kinds.RAW


def fields_of(properties: Properties) -> Fields | None:
    """Convert MQTT properties to message fields."""
    metadata: dict[str, str] = {}
    pairs = properties.get(USER_PROPERTY)
    if pairs:
        metadata.update((key, value) for key, value in pairs if _is_metadata_key(key))
        if len(metadata) < len(pairs):
            metadata[PAIRS] = msgspec.json.encode(pairs).decode()

    if codec.PAYLOAD_FORMAT in properties:
        metadata[FORMAT] = str(properties[codec.PAYLOAD_FORMAT])
    for key, identifier in TEXTS.items():
        if identifier in properties:
            metadata[key] = properties[identifier]
    if codec.CORRELATION in properties:
        metadata[CORRELATION] = base64.b64encode(properties[codec.CORRELATION]).decode()

    fields: Fields = trace_context.fields_of(metadata[PARENT], metadata.get(STATE, "")) if PARENT in metadata else {}
    if metadata:
        fields[kinds.METADATA] = metadata
    if codec.EXPIRY in properties:
        fields[kinds.TTL_MS] = properties[codec.EXPIRY] * 1000
    return fields or None


def _is_metadata_key(name: str) -> bool:
    return 0 < len(name.encode()) <= KEY_BYTES_MAX and not name.startswith(RESERVED)


def properties_of(metadata: dict[str, str]) -> Properties:
    """Convert metadata to MQTT properties, except for the expiry.

    Other clients may set metadata values that are not valid in MQTT. Such values are dropped.
    """
    properties: Properties = {}
    payload_format = metadata.get(FORMAT)
    if payload_format in ("0", "1"):
        properties[codec.PAYLOAD_FORMAT] = int(payload_format)
    for key, identifier in TEXTS.items():
        if key in metadata:
            properties[identifier] = metadata[key]
    if CORRELATION in metadata:
        with contextlib.suppress(binascii.Error):
            properties[codec.CORRELATION] = base64.b64decode(metadata[CORRELATION], validate=True)

    pairs: list[Any] = [pair for pair in metadata.items() if not pair[0].startswith(RESERVED)]
    if PAIRS in metadata:
        with contextlib.suppress(msgspec.DecodeError):
            pairs = _decode_pairs(metadata[PAIRS])
    if pairs:
        properties[USER_PROPERTY] = pairs
    return properties


class EncodedPublish(SharedEncoding):
    """An outgoing message. Its QoS 0 packet is encoded once for each MQTT version, and shared by all clients."""

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self._tail: bytes | None = None
        self._properties: bytes | None = None
        fields = message.fields
        if message.kind == kinds.EVENT and not message.flags & kinds.RETAINED:
            if fields is None or _PER_CLIENT_FIELDS.isdisjoint(fields):
                self.name = message.name

    @property
    def topic(self) -> bytes:
        """The encoded topic."""
        return encoded_topic(self.message.name)

    @property
    def qos(self) -> int:
        """The QoS with which the message was published."""
        message = self.message
        if message.flags & kinds.UNRELIABLE:
            return 0
        return 2 if message.fields is not None and message.fields.get(kinds.LEVEL) == 2 else 1

    @property
    def expires_at_ms(self) -> int:
        """The expiry as a Unix time in milliseconds, or 0 for never."""
        fields = self.message.fields
        return 0 if fields is None else int(fields.get(kinds.ENDS_AT, 0))

    def frame(self, number: int) -> bytes:
        topic = encoded_topic(self.message.name)
        tail = self.message.body if number != V5 else self.tail(V5)
        size = len(topic) + len(tail)
        return b"\x30%b%b%b" % (codec.SHORT[size] if size < 128 else codec.length(size), topic, tail)

    def tail(self, level: int, subscription_ids: bytes = b"", remaining_s: int | None = None) -> bytes:
        """Encode the properties and payload, which follow the packet ID.

        Args:
            subscription_ids: The encoded subscription identifiers.
            remaining_s: The remaining lifetime, or None to use the original expiry interval.
        """
        if level != V5:
            return self.message.body
        if remaining_s is not None:
            return self._join_with_body(self._encode_common_properties(remaining_s) + subscription_ids)

        if self._properties is None:
            ttl_ms = self.message.get(kinds.TTL_MS)
            self._properties = self._encode_common_properties(None if ttl_ms is None else -(-ttl_ms // 1000))
        if subscription_ids:
            return self._join_with_body(self._properties + subscription_ids)
        if self._tail is None:
            self._tail = self._join_with_body(self._properties)
        return self._tail

    def _join_with_body(self, properties: bytes) -> bytes:
        return codec.length(len(properties)) + properties + self.message.body

    def _encode_common_properties(self, remaining_s: int | None) -> bytes:
        """Encode the properties that are common to all recipients."""
        fields = self.message.fields
        properties = properties_of(fields[kinds.METADATA]) if fields and kinds.METADATA in fields else {}
        if fields and kinds.TRACEPARENT in fields:
            properties[USER_PROPERTY] = _with_trace_context(properties.get(USER_PROPERTY, []), fields)
        if remaining_s is not None:
            properties[codec.EXPIRY] = min(remaining_s, EXPIRY_S_MAX)
        return codec.encode_property_entries(properties)


def _with_trace_context(pairs: list[Any], fields: Fields) -> list[Any]:
    """Update user properties with the message's current trace context."""
    trace_headers = ((PARENT, kinds.TRACEPARENT), (STATE, kinds.TRACESTATE))
    trace = {name: fields[number] for name, number in trace_headers if number in fields}
    updated = [(key, trace.pop(key, value)) for key, value in pairs]
    return [*updated, *trace.items()]


@lru_cache(TOPICS_KNOWN_MAX)
def encoded_topic(name: str) -> bytes:
    """Return the topic of the channel ``name`` as it appears in a packet."""
    return codec.text(topic_of(name))
