"""Lets MQTT 5 clients call procedures through the request/response pattern (section 4.10).

    PUBLISH com/sum, response topic me/answers, correlation 7  ─▶  call com.sum
    PUBLISH me/answers, correlation 7                          ◀─  reply or error, sent only to this client

A result is sent once, with QoS 0. A client that loses its connection in the meantime must call again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.dialects.mqtt import codec as wire
from relay.dialects.mqtt.payload import CORRELATION, fields_of
from relay.dialects.mqtt.topics import name_of
from relay.errors import from_wire
from relay.wire import kinds, names
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from collections.abc import Iterable

    from relay.dialects.mqtt.codec import Properties

ERROR: Final = "error"
"""The name of the MQTT user property that holds the error's name if a call fails.

The payload then holds the error message.
"""


class RequestResponse:
    """Tracks one connection's calls. ``patterns`` selects the names that are treated as procedures."""

    __slots__ = ("_in_flight", "_patterns")

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = tuple(patterns)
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
