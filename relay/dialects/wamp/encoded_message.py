"""Encodes an outgoing message once for all WAMP clients that use the same serializer."""

from __future__ import annotations

from functools import cached_property
from itertools import count
from typing import Any, ClassVar, Final

from relay.dialects.base import SharedEncoding
from relay.dialects.wamp import codes, originals, serializers
from relay.dialects.wamp import messages as m
from relay.dialects.wamp.autobahn_python import find_decoding_error, find_map_key_error, find_passthru_error
from relay.dialects.wamp.broker import history_id_of
from relay.dialects.wamp.passthru import BARE, NO_PASSTHRU, passthru_options_of
from relay.dialects.wamp.uris import entry_id_of, wamp_id_of
from relay.wire import kinds
from relay.wire.audience import authid_of
from relay.wire.contracts import DISCLOSE
from relay.wire.message import Message
from relay.wire.names import cached_by_name

MESSAGE: Final = 1
"""Makes ``EncodedMessage.frame`` return only the serialized EVENT, to be sent as a WebSocket message."""
FRAME: Final = 2
"""Makes ``EncodedMessage.frame`` return the serialized EVENT with a RawSocket frame header."""
FOR_AUTOBAHN_PYTHON: Final = 4
"""Added to either form for autobahn-python, which must not get an EVENT that it cannot decode."""
STRICT_MAP_KEYS: Final = 8
"""Added as well if that client uses MessagePack, on a listener with ``wamp.strict_map_keys``."""


class PublicationIds:
    """Assigns publication IDs, so that an event has the same ID in every serializer."""

    def __init__(self) -> None:
        self._count = count(1)
        self._last: Message | None = None
        self._id = 0

    def of(self, message: Message) -> int:
        """Return an event's publication ID.

        The ID is derived from the event's history position or message ID. If it has neither, a new ID is generated.
        """
        if message.fields is not None:
            history_id = history_id_of(message)
            if history_id:
                return history_id
            message_id = message.fields.get(kinds.MESSAGE_ID)
            if message_id:
                return int.from_bytes(message_id) % m.ID_MAX or 1
        if message is not self._last:
            self._last = message
            self._id = hash((id(self), next(self._count))) % m.ID_MAX or 1
        return self._id


PUBLICATIONS: Final = PublicationIds()
_subscription_id_of: Final = cached_by_name(entry_id_of)


class EncodedMessage(SharedEncoding):
    """An outgoing message for all clients of one serializer.

    Attributes:
        passthru_options: The passthru options that describe an opaque payload. Empty for an ordinary one.
    """

    serializer: ClassVar[serializers.Serializer]
    _publication = 0

    def __init__(self, message: Message) -> None:
        self.message = message
        self.frames = {}
        fields = message.fields
        kind = message.kind
        self.passthru_options = (
            NO_PASSTHRU if fields is None or kinds.METADATA not in fields else passthru_options_of(message)
        )
        if kind == kinds.EVENT and not self.passthru_options and not message.flags & kinds.RETAINED:
            self.name = message.name
        if kind < kinds.PUSH or kind == kinds.ERROR:
            self.tail = serializers.NO_TAIL
        elif kind != kinds.REPLY or not _is_history_entry(message):
            self.tail = self._serialize_payload(message)

    @cached_property
    def tail(self) -> serializers.Tail:
        """The serialized args and kwargs. They are set in advance, so that a payload that cannot be sent fails early.

        Only a history's entries lack them, because ``get_events`` converts those together with their details.
        """
        return self._serialize_payload(self.message)

    @property
    def publication(self) -> int:
        """The publication ID."""
        if not self._publication:
            message = self.message
            self._publication = PUBLICATIONS.of(message) if message.kind == kinds.EVENT else history_id_of(message)
        return self._publication

    @cached_property
    def autobahn_python_error(self) -> str:
        """Why autobahn-python would be unable to decode the payload in an EVENT, INVOCATION or RESULT, or ""."""
        sample = self.serializer.write((codes.EVENT, 1, 1, self.details("publisher")), self.tail)
        return find_decoding_error(self.serializer, sample) or find_passthru_error(self.passthru_options, self.message)

    @cached_property
    def map_key_error(self) -> str:
        """Why ``wamp.strict_map_keys`` keeps this MessagePack payload from autobahn-python, or ""."""
        return find_map_key_error(self.serializer.write((codes.EVENT, 1, 1, {}), self.tail))

    def frame(self, number: int) -> bytes:
        """Encode the EVENT for exact-match subscribers, who all have the same subscription ID."""
        if number & FOR_AUTOBAHN_PYTHON and self.autobahn_python_error:
            return b""
        if number & STRICT_MAP_KEYS and self.map_key_error:
            return b""
        event = (codes.EVENT, _subscription_id_of(self.message.name), self.publication, self.details("publisher"))
        data = self.serializer.write(event, self.tail)
        return data if number & MESSAGE else len(data).to_bytes(4) + data

    def _serialize_payload(self, message: Message) -> serializers.Tail:
        original = None
        if message.fields is not None and self.serializer is not serializers.JSON:
            original = originals.tail_of(self.serializer, message)
        return original or serializers.tail_of(self.serializer, message, BARE in self.passthru_options)

    def details(self, role: str) -> dict[str, Any]:
        """Build the details: the sender's identity if it is disclosed, and any passthru options."""
        # Fast path: a message without metadata discloses no sender and has no passthru options.
        if kinds.METADATA not in (self.message.fields or ()):
            return {}

        details: dict[str, Any] = dict(self.passthru_options)
        sender = self.message.sender
        # An event that comes from a store has its sender in its fields.
        user = self.message.get(kinds.FROM_USER, "") if sender is None else sender.user
        session = self.message.get(kinds.FROM_SESSION, "") if sender is None else sender.session
        authrole = self.message.get(kinds.METADATA, {}).get(DISCLOSE)
        if session and authrole:
            authid = authid_of(user, session)
            details |= {role: wamp_id_of(session), f"{role}_authid": authid, f"{role}_authrole": authrole}
        return details


def _is_history_entry(message: Message) -> bool:
    """Return whether a reply is a part of a result of ``get_events``."""
    return bool(message.flags & kinds.MORE and message.get(kinds.OFFSET))
