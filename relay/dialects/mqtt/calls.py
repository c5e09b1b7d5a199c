"""Calls of procedures by clients of MQTT 5: request and response (section 4.10), with a procedure as the responder.

    PUBLISH com/sum, response topic me/answers, correlation 7  ─▶  pull com.sum
    PUBLISH me/answers, correlation 7                          ◀─  reply or error, to this client alone

A result is sent once, with QoS 0: a client that has lost its connection meanwhile asks again.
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
"""The user property that names what went wrong; the payload is the text for it."""


class RequestResponse:
    """One connection's. ``patterns``: the names that are procedures."""

    __slots__ = ("_patterns", "_under_way")

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = tuple(patterns)
        self._under_way: dict[int, tuple[str, str]] = {}
        """By the request to the core, which bounds them: the channel for the answer, and the correlation."""

    def __bool__(self) -> bool:
        return bool(self._under_way)

    def wanted(self, name: str, properties: Properties) -> bool:
        """Whether a publication to ``name`` is a call."""
        return wire.RESPONSE_TOPIC in properties and any(names.matches(each, name) for each in self._patterns)

    def ask(self, seq: int, name: str, payload: bytes, codec: int, properties: Properties) -> Message:
        """What the core is asked for. Raises ``BadName`` or ``Denied`` for a response topic that cannot be one."""
        fields = fields_of(properties) or {}
        answers = name_of(properties[wire.RESPONSE_TOPIC])
        self._under_way[seq] = answers, fields[kinds.METADATA].get(CORRELATION, "")
        if kinds.TTL_MS in fields:
            fields[kinds.DEADLINE_MS] = fields.pop(kinds.TTL_MS)
        return Message(kinds.PULL, name, payload, codec, 0, seq, fields)

    def answered(self, reply: Message) -> Message | None:
        """The publication that the client gets for ``reply``; None: it answers no call."""
        asked = self._under_way.get(reply.seq)
        if asked is None:
            return None
        if not reply.flags & kinds.MORE:
            del self._under_way[reply.seq]
        name, correlation = asked
        metadata = dict(reply.get(kinds.METADATA) or ())
        if correlation:
            metadata[CORRELATION] = correlation
        if reply.kind == kinds.ERROR:
            metadata[ERROR] = from_wire(reply.get(kinds.ERROR_CODE, 1), "", temporary=False, outcome="unknown").label
        fields: Fields | None = {kinds.METADATA: metadata} if metadata else None
        return Message(kinds.EVENT, name, reply.body, reply.codec, kinds.UNRELIABLE, 0, fields)
