"""The rows of the table: each form on a WebSocket, alone or batched, and on RawSocket.

    WebSocket   wamp.2.json, wamp.2.msgpack, wamp.2.cbor             a message is a frame
                wamp.2.json.batched                                  messages with 0x18 or 0x1e behind each
                wamp.2.msgpack.batched, wamp.2.cbor.batched          messages with their length (4 bytes) before each
    RawSocket   7f LS 00 00, both ways                               then frames: u8 type, u24 length, payload
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.dialects.base import ListenerSettings
from relay.dialects.wamp import serializers
from relay.dialects.wamp.encoded_message import FRAME, EncodedMessage
from relay.dialects.wamp.protocol import WampProtocol
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire.message import Message

LENGTH_BYTES: Final = 4
CANCEL: Final = b"\x18"
"""What Autobahn writes behind a message of a batch; the specification has 0x1e. Neither can be in JSON."""
RECORD: Final = b"\x1e"

BATCH_MAX: Final = 4000
"""Messages of one frame: about as many small ones as are read from a stream in one turn of the reactor. A frame of the
largest size has 70 000, which would keep everybody else waiting for seconds."""

MAGIC: Final = 0x7F
SERIALIZERS: Final = {"json": 1, "msgpack": 2, "cbor": 3}
NOT_SUPPORTED: Final = 1
TOO_SMALL: Final = 2
RESERVED: Final = 3
LONGEST: Final = 2**24
WELCOME_FITS: Final = 1024
MESSAGE: Final = 0
PING: Final = 1
PONG: Final = 2
WHOLE: Final = 8
"""Set in the type of a frame of exactly ``LONGEST`` bytes."""


class JsonMessage(EncodedMessage):
    """For JSON."""

    form = serializers.JSON


class MsgPackMessage(EncodedMessage):
    """For MessagePack."""

    form = serializers.MSGPACK


class CborMessage(EncodedMessage):
    """For CBOR."""

    form = serializers.CBOR


class WampJson(WampProtocol):
    """A message is a text frame."""

    name = "wamp.json"
    text = True
    form = serializers.JSON
    encode = JsonMessage


class WampMsgPack(WampProtocol):
    """A message is a binary frame."""

    name = "wamp.msgpack"
    form = serializers.MSGPACK
    encode = MsgPackMessage


class WampCbor(WampProtocol):
    """A message is a binary frame."""

    name = "wamp.cbor"
    form = serializers.CBOR
    encode = CborMessage


class Batched(WampProtocol):
    """Messages with their lengths."""

    common = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """All that are in a frame."""
        try:
            batch = list(self.split(data))
            if len(batch) > BATCH_MAX:
                raise RemoteProtocolError(f"a batch of {len(batch)} messages; at most {BATCH_MAX} are allowed")
            for each in batch:
                yield from super().receive(each)
                if self.failed is not None:
                    return
        except RemoteProtocolError as error:
            self.failed = error

    def split(self, data: bytes) -> Iterator[bytes]:
        """The messages in a frame. Raises ``RemoteProtocolError``."""
        if not data:
            raise RemoteProtocolError("an empty batch")
        at = 0
        while at < len(data):
            start = at + LENGTH_BYTES
            at = start + int.from_bytes(data[at:start])
            if start > len(data) or at > len(data):
                raise RemoteProtocolError("a batch that ends in the middle of a message")
            yield data[start:at]

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """A batch of one."""
        return super().write(len(data).to_bytes(LENGTH_BYTES) + data, key, flags)


class WampJsonBatched(Batched, WampJson):
    """Messages with a separator behind each: the one that the client uses."""

    name = "wamp.json.batched"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._separator = CANCEL

    def split(self, data: bytes) -> Iterator[bytes]:
        """As ``Batched``."""
        last = data[-1:]
        if last not in (CANCEL, RECORD):
            raise RemoteProtocolError("a batch that ends in the middle of a message")
        self._separator = last
        yield from data[:-1].split(last)

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """A batch of one."""
        return WampProtocol.write(self, data + self._separator, key, flags)


class WampMsgPackBatched(Batched, WampMsgPack):
    """See ``Batched``."""

    name = "wamp.msgpack.batched"


class WampCborBatched(Batched, WampCbor):
    """See ``Batched``."""

    name = "wamp.cbor.batched"


class RawSocket(WampProtocol):
    """A stream of frames. ``serializer``: its number in the handshake."""

    serializer = 0
    own_pings = True
    common = 0

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._data = bytearray()
        self._shaken = False
        self._limit = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """The handshake, then all messages that ``data`` completes."""
        waiting = self._data
        at, size = 0, len(data)
        try:
            # Fast path: whole messages, as they mostly come.
            while not waiting and self._shaken and size - at > 4 and not data[at]:
                end = at + 4 + int.from_bytes(data[at + 1 : at + 4])
                if end > size or end - at > self.frame_bytes_max:
                    break
                yield from WampProtocol.receive(self, data[at + 4 : end])
                if self.failed is not None:
                    return
                at = end
            if at == size:
                return
            waiting += data[at:] if at else data
            if not self._shaken:
                if len(waiting) < 4:
                    return
                self._shake(bytes(waiting[:4]))
                del waiting[:4]
            while len(waiting) >= 4 and self.failed is None:
                type_, length = waiting[0], int.from_bytes(waiting[1:4])
                if type_ & WHOLE and not length:
                    type_, length = type_ & ~WHOLE, LONGEST
                if type_ not in (MESSAGE, PING, PONG):
                    raise RemoteProtocolError(f"a frame of type {type_}")
                if length > self.frame_bytes_max:
                    raise FrameTooLarge(f"the message has {length} bytes; at most {self.frame_bytes_max} are allowed")
                if len(waiting) < 4 + length:
                    return
                payload = bytes(waiting[4 : 4 + length])
                del waiting[: 4 + length]
                if type_ == MESSAGE:
                    yield from super().receive(payload)
                elif type_ == PING:
                    self._frame(PONG, payload)
                else:
                    self.ponged()
        except RemoteProtocolError as error:
            self.failed = error

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a message that is within the client's limit."""
        size = len(data)
        if size > self._limit:
            return False
        # Fast path: the type of a message is 0, so its length is the whole head.
        if size < LONGEST:
            self.line.write(size.to_bytes(4), data, key, flags)
        else:
            self._frame(MESSAGE, data, key, flags)
        return True

    def write_ping(self) -> None:
        """As the protocol has it; autobahn-python hangs up then, and so is never asked."""
        if self.pings:
            self._frame(PING, b"")

    def _frame(self, type_: int, data: bytes, key: str | None = None, flags: int = 0) -> None:
        size = len(data)
        head = bytes((type_ | WHOLE, 0, 0, 0)) if size == LONGEST else type_.to_bytes(1) + size.to_bytes(3)
        self.line.write(head, data, key, flags)

    def _shake(self, head: bytes) -> None:
        """Answer the handshake, or refuse it. Raises ``RemoteProtocolError``."""
        self._limit = 2 ** (9 + (head[1] >> 4))
        refusal = 0
        if head[2:] != b"\0\0":
            refusal = RESERVED
        elif not self.serializer:
            refusal = NOT_SUPPORTED
        elif self._limit < WELCOME_FITS:
            refusal = TOO_SMALL
        if refusal:
            self.silenced()
            self.line.write(bytes((MAGIC, refusal << 4, 0, 0)))
            raise RemoteProtocolError(f"a RawSocket handshake that is refused: {refusal}")
        self._shaken = True
        if self._limit == LONGEST and self.setting.limits.frame_bytes_max * 2 < LONGEST:
            self.common = FRAME  # it takes whatever there may be
        most = min(self.setting.limits.frame_bytes_max, LONGEST).bit_length() - 1
        self.line.write(bytes((MAGIC, (most - 9) << 4 | self.serializer, 0, 0)))


class RawJson(RawSocket, WampJson):
    """JSON."""

    name = "wamp.raw.json"
    serializer = SERIALIZERS["json"]


class RawMsgPack(RawSocket, WampMsgPack):
    """MessagePack."""

    name = "wamp.raw.msgpack"
    serializer = SERIALIZERS["msgpack"]


class RawCbor(RawSocket, WampCbor):
    """CBOR."""

    name = "wamp.raw.cbor"
    serializer = SERIALIZERS["cbor"]


class RawUnsupported(RawSocket, WampJson):
    """A serializer that is none of these: refused."""

    name = "wamp.raw"


MACHINES: Final[dict[str, type[WampProtocol]]] = {
    each.name: each
    for each in (
        WampJson, WampMsgPack, WampCbor, WampJsonBatched, WampMsgPackBatched, WampCborBatched, RawJson, RawMsgPack,
        RawCbor, RawUnsupported,
    )
}  # fmt: skip


def machine(name: str, setting: ListenerSettings) -> WampProtocol:
    """The machine of the row ``name`` for one connection."""
    return MACHINES[name](setting)
