"""Lets MQTT 5 clients call and provide procedures through the request/response pattern (section 4.10).

    PUBLISH com/sum, response topic me/answers, correlation 7  ─▶  call com.sum
    PUBLISH me/answers, correlation 7                          ◀─  reply or error, sent only to this client

A result is sent once, with QoS 0. A client that loses its connection in the meantime must call again.

    SUBSCRIBE pump/status                                      ─▶  register pump.status
    PUBLISH pump/status, response topic $result, correlation   ◀─  call, sent once with QoS 0
    PUBLISH $result, correlation                               ─▶  reply or error

An answer becomes a reply of the session that has published it, so it cannot end another client's call. Its correlation
data is the call's sequence number behind a random prefix for each connection. A new session counts from 1 again, and
must not take an answer that the client resends from an earlier one.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Final

from relay.dialects.mqtt import codec as wire
from relay.dialects.mqtt.payload import CORRELATION, RESPONSE_TOPIC, fields_of
from relay.dialects.mqtt.topics import RESULT_TOPIC, name_of
from relay.errors import Denied, from_wire
from relay.wire import kinds, names
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.dialects.mqtt.codec import Properties

ERROR: Final = "error"
"""The name of the MQTT user property that holds the error's name if a call fails.

The payload then holds the error message.
"""
SEQ_BYTES: Final = 4


class RequestResponse:
    """Converts one connection's calls. ``patterns`` selects the names that are treated as procedures."""

    __slots__ = ("_correlation_prefix", "_in_flight", "_patterns")

    def __init__(self, patterns: Iterable[str], correlation_prefix: bytes) -> None:
        self._patterns = tuple(patterns)
        self._correlation_prefix = correlation_prefix
        self._in_flight: dict[int, tuple[str, str]] = {}
        """The response channel and correlation data of each call, by sequence number. The core limits their number."""

    def __bool__(self) -> bool:
        return bool(self._in_flight)

    def is_call(self, name: str, properties: Properties) -> bool:
        """Return whether a publication to ``name`` is a call."""
        return wire.RESPONSE_TOPIC in properties and any(names.matches(pattern, name) for pattern in self._patterns)

    def start_call(self, seq: int, name: str, payload: bytes, codec: int, properties: Properties) -> Message:
        """Record a call and build its message. Raises ``BadName`` or ``Denied`` for an invalid response topic."""
        fields = fields_of(properties) or {}
        response_channel = name_of(properties[wire.RESPONSE_TOPIC])
        self._in_flight[seq] = response_channel, fields[kinds.METADATA].get(CORRELATION, "")
        if kinds.TTL_MS in fields:
            fields[kinds.DEADLINE_MS] = fields.pop(kinds.TTL_MS)
        return Message(kinds.PULL, name, payload, codec, 0, seq, fields)

    def convert_reply(self, reply: Message) -> Message | None:
        """Convert ``reply`` to a publication on the response topic. Return None if it matches no call."""
        pending = self._in_flight.get(reply.seq)
        if pending is None:
            return None
        if not reply.flags & kinds.MORE:
            del self._in_flight[reply.seq]

        name, correlation = pending
        metadata = dict(reply.get(kinds.METADATA) or ())
        if correlation:
            metadata[CORRELATION] = correlation
        if reply.kind == kinds.ERROR:
            metadata[ERROR] = from_wire(reply.get(kinds.ERROR_CODE, 1), "", temporary=False, outcome="unknown").label
        fields: Fields | None = {kinds.METADATA: metadata} if metadata else None
        return Message(kinds.EVENT, name, reply.body, reply.codec, kinds.UNRELIABLE, 0, fields)

    def convert_call(self, call: Message) -> Message:
        """Convert a call to a publication for its provider. A push has the number 0, so its answer is ignored."""
        fields = dict(call.fields or ())
        correlation = base64.b64encode(self._correlation_prefix + call.seq.to_bytes(SEQ_BYTES)).decode()
        fields[kinds.METADATA] = fields.get(kinds.METADATA, {}) | {
            RESPONSE_TOPIC: RESULT_TOPIC,
            CORRELATION: correlation,
        }
        if kinds.DEADLINE_MS in fields:
            fields[kinds.TTL_MS] = fields[kinds.DEADLINE_MS]
        return Message(kinds.EVENT, call.name, call.body, call.codec, kinds.UNRELIABLE, 0, fields)

    def convert_answer(self, payload: bytes, codec: int, properties: Properties) -> Message:
        """Convert a publication on ``RESULT_TOPIC`` to a reply or an error. Raises ``Denied`` if it answers no call."""
        correlation: bytes = properties.get(wire.CORRELATION, b"")
        prefix = self._correlation_prefix
        if len(correlation) != len(prefix) + SEQ_BYTES or not correlation.startswith(prefix) or not prefix:
            raise Denied("an answer needs the correlation data of a call that has arrived on the same connection")

        # A client may send back all the call's properties.
        of_call = (wire.CORRELATION, wire.RESPONSE_TOPIC, wire.EXPIRY)
        fields = fields_of({number: value for number, value in properties.items() if number not in of_call})
        is_error = fields is not None and ERROR in fields.get(kinds.METADATA, ())
        seq = int.from_bytes(correlation[len(prefix) :])
        return Message(kinds.ERROR if is_error else kinds.REPLY, "", payload, codec, 0, seq, fields)
