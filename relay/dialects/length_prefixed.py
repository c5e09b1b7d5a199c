"""What the dialects have in common whose frames begin with their length: due, Teleport, Cable, Fabrica, Majula.

    bytes ─▶ size_of ─▶ one frame ─▶ take ─▶ Messages

A WebSocket's messages are read as a stream, too: a frame may span several of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, Generic, TypeVar

import msgspec

from relay.dialects.base import DialectProtocol, DialectScheduler, ListenerSettings
from relay.errors import FrameTooLarge, RelayError, RemoteProtocolError, number_of
from relay.wire import kinds
from relay.wire.handshake import Login, write
from relay.wire.message import Fields, Message

Note = TypeVar("Note")

NOTHING: Final[tuple[Message, ...]] = ()
ANSWERS: Final = (kinds.REPLY, kinds.ERROR)
TOLD: Final = (kinds.PUSH, kinds.EVENT)
KINDS: Final = {"call": kinds.PULL, "push": kinds.PUSH, "publish": kinds.PUBLISH}
"""What a table of the configuration may make of a frame."""
UNPACKED_BYTES_FREE: Final = 65_536
"""So much may come of a frame of any size: small bodies pack very well."""
UNPACK_LIMITS: Final = "limits.frame_bytes_max, limits.inflate_ratio_max"


class _Said(msgspec.Struct):
    """The body of an application's error."""

    message: str = ""


class LengthPrefixedProtocol(DialectProtocol, Generic[Note]):
    """Subclasses give ``size_of``, ``take`` and ``send``. ``asked``: by the ``seq`` of each request that the core has
    not answered, what its answer has to repeat; the core bounds them."""

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.asked: dict[int, Note] = {}
        self.turns: DialectScheduler
        self._seq = 0
        self._waiting = bytearray()
        self._needed = 0

    def size_of(self, data: bytes, at: int) -> int:
        """Of the frame that begins there, with its head; 0: too little of it has come. Raises
        ``RemoteProtocolError``."""
        raise NotImplementedError

    def take(self, frame: bytes) -> Iterable[Message]:
        """What a frame is for the core. Raises ``RemoteProtocolError``."""
        raise NotImplementedError

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """As ``DialectProtocol``."""
        self.turns = turns
        return NOTHING

    def receive(self, data: bytes) -> Iterator[Message]:
        """As ``DialectProtocol``."""
        if self._waiting:
            self._waiting += data
            if len(self._waiting) < self._needed:
                return
            data, self._waiting = bytes(self._waiting), bytearray()
        at, end = 0, len(data)
        try:
            while at < end:
                size = self.size_of(data, at)
                if size > self.frame_bytes_max:
                    raise FrameTooLarge(
                        f"a frame of {size} bytes; at most {self.frame_bytes_max} are allowed (limits.frame_bytes_max)"
                    )
                if not size or at + size > end:
                    self._waiting, self._needed = bytearray(data[at:]), size
                    return
                yield from self.take(data[at : at + size])
                at += size
        except RemoteProtocolError as error:
            self.failed = error

    def unpacked_max(self, frame: bytes) -> int:
        """How many bytes what is compressed in ``frame`` may become."""
        by_ratio = max(len(frame) * self.setting.limits.inflate_ratio_max, UNPACKED_BYTES_FREE)
        return min(by_ratio, self.frame_bytes_max)

    def ask(self, note: Note) -> int:
        """The ``seq`` of a request to the core."""
        self._seq += 1
        self.asked[self._seq] = note
        return self._seq

    def answered(self, answer: Message) -> Note | None:
        """What was noted for the request that ``answer`` is for; None: for none."""
        return self.asked.get(answer.seq) if answer.flags & kinds.MORE else self.asked.pop(answer.seq, None)

    def refuse(self, pull: Message, error: RelayError) -> None:
        """Answer a call in the client's place."""
        fields: Fields = {kinds.ERROR_CODE: number_of(error), kinds.OUTCOME: "not_done"}
        self.turns.tell(Message(kinds.ERROR, "", str(error).encode(), kinds.TEXT, 0, pull.seq, fields))

    def unheard(self, error: Message, what: str) -> None:
        """The log gets an error for which the protocol has no words."""
        self.setting.warn(f"{self.name} {error.get(kinds.ERROR_CODE)}", f"{self.name}: {what}: {sentence_of(error)!r}")


def hello(login: Login) -> Message:
    """The first message for the core."""
    return write(kinds.HELLO, login)


def sentence_of(error: Message) -> str:
    """What an error says to people."""
    if error.codec == kinds.JSON:
        try:
            return msgspec.json.decode(error.body, type=_Said).message
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            pass  # a provider's own form: shown as it is
    return error.body.decode(errors="replace")


def text_of(data: bytes, what: str) -> str:
    """Raises ``RemoteProtocolError`` unless ``data`` is UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError(f"{what} is not UTF-8") from None


def whole(text: str) -> int | None:
    """The number that is written so and in no other way; None for any other text."""
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdigit() and len(digits) <= 20):
        return None
    return int(text) if str(int(text)) == text else None
