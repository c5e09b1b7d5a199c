"""The forms of a WAMP message: JSON text, MessagePack and CBOR.

    bytes ─▶ read ─▶ a message of ``messages`` ─▶ body ─▶ body and codec of a relay message
    a relay message ─▶ tail, once for all receivers ─▶ write: what is the receiver's own before it
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

import cbor2
import msgspec
from msgspec import Raw

from relay.dialects.payloads import KNOWN
from relay.dialects.wamp import payload
from relay.dialects.wamp.messages import ID_MAX, Incoming
from relay.errors import RemoteProtocolError
from relay.wire.message import Message

Tail = tuple[int, bytes]
"""The end of a message: how many elements (args, kwargs), and their bytes."""
NO_TAIL: Final[Tail] = (0, b"")

_FAULTS: Final = (msgspec.MsgspecError, UnicodeError, ValueError, OverflowError, RecursionError, TypeError)
"""``TypeError``: keys of a map that are no text."""


class Serializer(Protocol):
    """One form: bytes to messages, and back."""

    text: bool

    def read(self, data: bytes) -> Any:
        """The message that ``data`` is. Raises ``RemoteProtocolError``."""

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        """Body and codec for these; ``bare``: ``args`` is no list, but what would be its only element. Raises
        ``RemoteProtocolError``."""

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        """args and kwargs as JSON. Raises ``RemoteProtocolError``."""

    def tail(self, parts: payload.Parts) -> Tail:
        """args and kwargs, as JSON, in this form."""

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """A whole message."""


class _Newest:
    """The newest body that came as JSON, with its codec and the end of the message that it came in: mostly that is
    written again at once, and needs no second look."""

    __slots__ = ("body", "codec", "tail")

    def __init__(self) -> None:
        self.body = b""
        self.codec = 0
        self.tail = NO_TAIL


NEWEST: Final = _Newest()


class JsonSerializer:
    """``wamp.2.json``: args and kwargs are never looked into."""

    text = True
    _decode = staticmethod(msgspec.json.Decoder(Incoming).decode)

    def read(self, data: bytes) -> Any:
        """As ``Serializer``."""
        try:
            if not data.isascii():
                data.decode()
            return self._decode(data)
        except _FAULTS as error:
            raise RemoteProtocolError(f"no WAMP message: {error}") from None

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        """As ``Serializer``."""
        try:
            one, more = b"[%b]" % args if bare else bytes(args), bytes(kwargs)
            found = payload.pack(one, more)
            body, codec = found
            if codec:
                KNOWN.body = body
                if not bare:
                    NEWEST.body, NEWEST.codec = found
                    if more in payload.NOTHING:
                        NEWEST.tail = (1, b"," + one)
                    else:
                        NEWEST.tail = self.tail((b"" if one in payload.NOTHING else one, more))
            return found
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        """As ``Serializer``."""
        return bytes(args), bytes(kwargs)

    def tail(self, parts: payload.Parts) -> Tail:
        """As ``Serializer``."""
        args, kwargs = parts
        if kwargs:
            return 2, b",%b,%b" % (args or b"[]", kwargs)
        return (1, b"," + args) if args else NO_TAIL

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """As ``Serializer``."""
        return msgspec.json.encode(elements)[:-1] + tail[1] + b"]"


JSON: Final = JsonSerializer()


SCALARS: Final = frozenset((int, str, bool, type(None)))
"""Types of values that nothing has to be done to: large arrays have many."""
FLOAT_IDS_FROM: Final = 2**32
"""wampy.js writes larger whole numbers as floats."""


def tail_of(form: Serializer, message: Message, bare: bool = False) -> Tail:
    """The end of a message of any client in ``form``; ``bare``: its body stands for the args. Raises ``BadBody``."""
    # Fast path: it has just come from another client of this form.
    if message.body is NEWEST.body and form is JSON and message.codec == NEWEST.codec and not bare:
        return NEWEST.tail
    if not message.body and not message.codec:
        return NO_TAIL
    args, kwargs = payload.unpack(message)
    return form.tail((args[1:-1], b"") if bare else (args, kwargs))


class MsgPackSerializer:
    """``wamp.2.msgpack``. Missing values of wampy.js (an extension of its own) count as null, and its large ids, which
    are floats, as whole numbers."""

    text = False
    _decode = staticmethod(msgspec.msgpack.Decoder(Incoming).decode)
    _loosely = staticmethod(msgspec.msgpack.Decoder(ext_hook=lambda code, data: None).decode)

    def read(self, data: bytes) -> Any:
        """As ``Serializer``."""
        try:
            try:
                return self._decode(data)
            except msgspec.ValidationError:
                return self._decode(msgspec.msgpack.encode(_plain(self._loosely(data))))
        except _FAULTS as error:
            raise RemoteProtocolError(f"no WAMP message: {error}") from None

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        """As ``Serializer``."""
        try:
            return self._json(bytes(args)), self._json(bytes(kwargs))
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        """As ``Serializer``."""
        one, more = self.parts(args, kwargs)
        try:
            return payload.pack(b"[%b]" % one if bare else one, more)
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def tail(self, parts: payload.Parts) -> Tail:
        """As ``Serializer``."""
        args, kwargs = parts
        if not args and not kwargs:
            return NO_TAIL
        found = [_values(args or b"[]")]
        if kwargs:
            found.append(_values(kwargs))
        return len(found), b"".join(map(self.encode, found))

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """As ``Serializer``: an array of at most 15 begins with 0x90 + its length."""
        return bytes((0x90 + len(elements) + tail[0],)) + self.encode(elements)[1:] + tail[1]

    def encode(self, value: object) -> bytes:
        """``value`` alone."""
        return msgspec.msgpack.encode(value)

    def _json(self, data: bytes) -> bytes:
        if not data:
            return b""
        value = self._loosely(data)
        # The first bytes of what has to be written in another way; in texts they may stand, too.
        if b"\xc4" in data or b"\xc5" in data or b"\xc6" in data:
            value = payload.written(value)
        return msgspec.json.encode(value)


class CborSerializer(MsgPackSerializer):
    """``wamp.2.cbor``."""

    def read(self, data: bytes) -> Any:
        """As ``Serializer``."""
        try:
            value = cbor2.loads(data)
            # Fast path: no byte that begins a float.
            if b"\xfb" in data or b"\xfa" in data:
                value = _plain(value)
            return self._decode(msgspec.msgpack.encode(value, enc_hook=_nothing))
        except (cbor2.CBORError, EOFError, NotImplementedError, *_FAULTS) as error:
            raise RemoteProtocolError(f"no WAMP message: {error}") from None

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """As ``Serializer``: an array of at most 23 begins with 0x80 + its length."""
        return bytes((0x80 + len(elements) + tail[0],)) + self.encode(elements)[1:] + tail[1]

    def encode(self, value: object) -> bytes:
        """``value`` alone."""
        return bytes(cbor2.dumps(value))


MSGPACK: Final = MsgPackSerializer()
CBOR: Final = CborSerializer()


def _values(data: bytes) -> Any:
    """JSON as values; strings that stand for bytes as those."""
    value = msgspec.json.decode(data)
    return payload.restored(value) if b"\\u0000" in data else value


def _plain(value: Any) -> Any:
    """``value`` with whole numbers for those that some clients write as floats."""
    if isinstance(value, dict):
        return {key: each if type(each) in SCALARS else _plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return [each if type(each) in SCALARS else _plain(each) for each in value]
    if isinstance(value, float) and value.is_integer() and FLOAT_IDS_FROM <= value <= ID_MAX:
        return int(value)
    return value


def _nothing(value: object) -> None:
    """What only CBOR has: ``undefined`` is null."""
    if value is not cbor2.undefined:
        raise NotImplementedError(f"a value of type {type(value).__name__}")
