"""Encodes an outgoing message once for all WAMP clients that use the same serializer."""

from __future__ import annotations

from itertools import count
from typing import Any, ClassVar, Final

from relay.dialects.base import SharedEncoding
from relay.dialects.wamp import messages as m
from relay.dialects.wamp import serializers
from relay.dialects.wamp.broker import place_of
from relay.dialects.wamp.passthru import BARE, NOT_SEALED, seal_of
from relay.dialects.wamp.uris import EXACT, number, uri_of
from relay.wire import kinds
from relay.wire.audience import number_of
from relay.wire.contracts import DISCLOSE
from relay.wire.message import Message

MESSAGE: Final = 1
FRAME: Final = 2
"""How events are written that many clients get as they are: as a message, or as a frame of RawSocket."""


class PublicationIds:
    """Ids for events that have none: the same for all forms of one event."""

    def __init__(self) -> None:
        self._count = count(1)
        self._last: Message | None = None
        self._id = 0

    def of(self, message: Message) -> int:
        """The id of an event."""
        place = place_of(message)
        if place:
            return place
        given = message.get(kinds.MESSAGE_ID)
        if given:
            return int.from_bytes(given) % m.ID_MAX or 1
        if message is not self._last:
            self._last = message
            self._id = hash((id(self), next(self._count))) % m.ID_MAX or 1
        return self._id


PUBLICATIONS: Final = PublicationIds()


class EncodedMessage(SharedEncoding):
    """A message on its way to clients of one form. ``tail``: its args and kwargs; ``sealed``: what receivers have to
    know of how these were made, if they are not ordinary ones."""

    form: ClassVar[serializers.Serializer]
    _publication = 0

    def __init__(self, message: Message) -> None:
        self.message = message
        self.frames = {}
        fields, kind = message.fields, message.kind
        self.sealed = NOT_SEALED if fields is None or kinds.METADATA not in fields else seal_of(message)
        if kind == kinds.EVENT and not self.sealed and not message.flags & kinds.RETAINED:
            self.name = message.name
        self.tail = serializers.NO_TAIL if kind < kinds.PUSH or kind == kinds.ERROR else self._tail(message)

    @property
    def uri(self) -> str:
        """Of its topic or procedure."""
        return uri_of(self.message.name)

    @property
    def publication(self) -> int:
        """Its id."""
        if not self._publication:
            message = self.message
            self._publication = PUBLICATIONS.of(message) if message.kind == kinds.EVENT else place_of(message)
        return self._publication

    def frame(self, number: int) -> bytes:
        """As ``SharedEncoding``: the event for who has subscribed to its topic alone, as the id of that is
        everybody's."""
        event = (36, number_of(f"{EXACT} {self.uri}"), self.publication, self.details("publisher"))
        data = self.form.write(event, self.tail)
        return data if number == MESSAGE else len(data).to_bytes(4) + data

    def _tail(self, message: Message) -> serializers.Tail:
        return serializers.tail_of(self.form, message, BARE in self.sealed)

    def details(self, role: str) -> dict[str, Any]:
        """Who it is from, where that wants to be known, and how the payload was made."""
        # Fast path: neither is said.
        if kinds.METADATA not in (self.message.fields or ()):
            return {}
        found: dict[str, Any] = dict(self.sealed)
        sender = self.message.sender
        known_as = self.message.get(kinds.METADATA, {}).get(DISCLOSE)
        if sender is not None and known_as:
            found |= {role: number(sender.session), f"{role}_authid": sender.user, f"{role}_authrole": known_as}
        return found
