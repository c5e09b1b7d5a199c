"""The WAMP protocol classes for each transport and serializer.

    WebSocket   wamp.2.json, wamp.2.msgpack, wamp.2.cbor        one message per frame
                wamp.2.json.batched                             each message ends with 0x18 or 0x1e
                wamp.2.msgpack.batched, wamp.2.cbor.batched     each message has a 4-byte length prefix
    RawSocket   handshake 7f LS 00 00 in both directions        then frames: u8 type, u24 length, payload

The RawSocket handshake is four bytes, shown in hexadecimal. In its second byte, ``L`` sets the maximum length of a
message to 2^(9 + L) bytes, and ``S`` is the number of the serializer.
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
"""Autobahn's batch separator. The specification uses 0x1e. Neither byte can occur in JSON."""
RECORD: Final = b"\x1e"

BATCH_MAX: Final = 4000
"""The maximum number of messages in one batch.

A frame of the maximum size could hold 70,000 small messages, and handling them would block other clients for seconds.
The limit is about the number of small messages that a stream connection delivers in one reactor iteration.
"""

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
"""A flag in the frame type for a payload of exactly ``LONGEST`` bytes, which the 24-bit length cannot express."""


class JsonMessage(EncodedMessage):
    """An outgoing message serialized as JSON."""

    serializer = serializers.JSON


class MsgPackMessage(EncodedMessage):
    """An outgoing message serialized as MessagePack."""

    serializer = serializers.MSGPACK


class CborMessage(EncodedMessage):
    """An outgoing message serialized as CBOR."""

    serializer = serializers.CBOR


class WampJson(WampProtocol):
    """JSON over WebSocket, with one message per text frame."""

    name = "wamp.json"
    text = True
    serializer = serializers.JSON
    encode = JsonMessage


class WampMsgPack(WampProtocol):
    """MessagePack over WebSocket, with one message per binary frame."""

    name = "wamp.msgpack"
    serializer = serializers.MSGPACK
    encode = MsgPackMessage


class WampCbor(WampProtocol):
    """CBOR over WebSocket, with one message per binary frame."""

    name = "wamp.cbor"
    serializer = serializers.CBOR
    encode = CborMessage


class Batched(WampProtocol):
    """Batched WebSocket mode, in which a frame holds several length-prefixed messages."""

    common = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """Handle all messages in a frame."""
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
        """Split a frame into messages. Raises ``RemoteProtocolError`` if it is empty or truncated."""
        if not data:
            raise RemoteProtocolError("an empty batch")
        at = 0
        while at < len(data):
            start = at + LENGTH_BYTES
            at = start + int.from_bytes(data[at:start])
            if start > len(data) or at > len(data):
                raise RemoteProtocolError("the batch ends in the middle of a message")
            yield data[start:at]

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a message as a batch of one."""
        return super().write(len(data).to_bytes(LENGTH_BYTES) + data, key, flags)


class WampJsonBatched(Batched, WampJson):
    """Batched JSON. Each message ends with a separator, and replies use the same one as the client."""

    name = "wamp.json.batched"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._separator = CANCEL

    def split(self, data: bytes) -> Iterator[bytes]:
        last = data[-1:]
        if last not in (CANCEL, RECORD):
            raise RemoteProtocolError("the batch ends in the middle of a message")
        self._separator = last
        yield from data[:-1].split(last)

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a message as a batch of one."""
        return WampProtocol.write(self, data + self._separator, key, flags)


class WampMsgPackBatched(Batched, WampMsgPack):
    """Batched MessagePack over WebSocket."""

    name = "wamp.msgpack.batched"


class WampCborBatched(Batched, WampCbor):
    """Batched CBOR over WebSocket."""

    name = "wamp.cbor.batched"


class RawSocket(WampProtocol):
    """The WAMP RawSocket transport. ``serializer_id`` is the serializer's number in the handshake."""

    serializer_id = 0
    own_pings = True
    common = 0

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._data = bytearray()
        self._handshake_done = False
        self._limit = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """Handle the RawSocket handshake, and then every message that ``data`` completes."""
        waiting = self._data
        at, size = 0, len(data)
        try:
            # Fast path: messages usually arrive complete.
            while not waiting and self._handshake_done and size - at > 4 and not data[at]:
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
            if not self._handshake_done:
                if len(waiting) < 4:
                    return
                self._handle_raw_handshake(bytes(waiting[:4]))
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
        """Send a message. Return False instead if it exceeds the maximum size from the client's handshake."""
        size = len(data)
        if size > self._limit:
            return False
        # Fast path: a message has type 0, so the header is just its length.
        if size < LONGEST:
            self.line.write(size.to_bytes(4), data, key, flags)
        else:
            self._frame(MESSAGE, data, key, flags)
        return True

    def write_ping(self) -> None:
        """Send a RawSocket PING, unless the client is autobahn-python, which disconnects when it receives one."""
        if self.pings:
            self._frame(PING, b"")

    def _frame(self, type_: int, data: bytes, key: str | None = None, flags: int = 0) -> None:
        size = len(data)
        head = bytes((type_ | WHOLE, 0, 0, 0)) if size == LONGEST else type_.to_bytes(1) + size.to_bytes(3)
        self.line.write(head, data, key, flags)

    def _handle_raw_handshake(self, head: bytes) -> None:
        """Accept the RawSocket handshake, or reject it and raise ``RemoteProtocolError``."""
        self._limit = 2 ** (9 + (head[1] >> 4))
        refusal = 0
        if head[2:] != b"\0\0":
            refusal = RESERVED
        elif not self.serializer_id:
            refusal = NOT_SUPPORTED
        elif self._limit < WELCOME_FITS:
            refusal = TOO_SMALL
        if refusal:
            self.suppress_goodbye()
            self.line.write(bytes((MAGIC, refusal << 4, 0, 0)))
            raise RemoteProtocolError(f"RawSocket handshake rejected with error code {refusal}")
        self._handshake_done = True
        if self._limit == LONGEST and self.setting.limits.frame_bytes_max * 2 < LONGEST:
            self.common = FRAME  # No message can exceed the client's limit.
        limit = min(self.setting.limits.frame_bytes_max, LONGEST).bit_length() - 1
        self.line.write(bytes((MAGIC, (limit - 9) << 4 | self.serializer_id, 0, 0)))


class RawJson(RawSocket, WampJson):
    """JSON over RawSocket."""

    name = "wamp.raw.json"
    serializer_id = SERIALIZERS["json"]


class RawMsgPack(RawSocket, WampMsgPack):
    """MessagePack over RawSocket."""

    name = "wamp.raw.msgpack"
    serializer_id = SERIALIZERS["msgpack"]


class RawCbor(RawSocket, WampCbor):
    """CBOR over RawSocket."""

    name = "wamp.raw.cbor"
    serializer_id = SERIALIZERS["cbor"]


class RawUnsupported(RawSocket, WampJson):
    """Rejects a RawSocket handshake that requests an unsupported serializer."""

    name = "wamp.raw"


PROTOCOLS: Final[dict[str, type[WampProtocol]]] = {
    each.name: each
    for each in (
        WampJson,
        WampMsgPack,
        WampCbor,
        WampJsonBatched,
        WampMsgPackBatched,
        WampCborBatched,
        RawJson,
        RawMsgPack,
        RawCbor,
        RawUnsupported,
    )
}


def build_protocol(name: str, setting: ListenerSettings) -> WampProtocol:
    """Create the protocol object for a connection that uses the registry entry ``name``."""
    return PROTOCOLS[name](setting)
