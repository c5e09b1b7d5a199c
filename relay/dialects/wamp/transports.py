"""The WAMP protocol classes for each transport and serializer.

    WebSocket   wamp.2.json, wamp.2.msgpack, wamp.2.cbor        one message per frame
                wamp.2.json.batched                             each message ends with 0x18 or 0x1e
                wamp.2.msgpack.batched, wamp.2.cbor.batched     each message has a 4-byte length prefix
    RawSocket   handshake 7f LS 00 00 in both directions        then frames: u8 type, u24 length, payload

The RawSocket handshake is four bytes, shown in hexadecimal. In its second byte, ``L`` sets the maximum length of a
message to 2^(9 + L) bytes, and ``S`` is the number of the serializer.

The WebSocket's path may be ``/`` even if the listener also serves an index page there. autobahn-python is not pinged
over RawSocket, because it disconnects when it gets a ping.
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
from relay.wire.size_limits import describe_excess
from relay.wire.websocket import START_BYTES

LENGTH_BYTES: Final = 4
AUTOBAHN_SEPARATOR: Final = b"\x18"
"""Autobahn's batch separator. The specification uses 0x1e. Neither byte can occur in JSON."""
STANDARD_SEPARATOR: Final = b"\x1e"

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
MAX_LENGTH_FLAG: Final = 8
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

    shared_event_form = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """Handle all messages in a frame."""
        try:
            batch = list(self.split(data))
            if len(batch) > BATCH_MAX:
                raise RemoteProtocolError(f"a batch of {len(batch)} messages; at most {BATCH_MAX} are allowed")
            for serialized in batch:
                yield from super().receive(serialized)
                if self.failed is not None:
                    return
        except RemoteProtocolError as error:
            self.failed = error

    def may_skip_oversized(self) -> bool:
        """Return False, because other messages of the batch would be lost too."""
        return False

    def split(self, data: bytes) -> Iterator[bytes]:
        """Split a frame into messages. Raises ``RemoteProtocolError`` if it is empty or truncated."""
        if not data:
            raise RemoteProtocolError("an empty batch")
        offset = 0
        while offset < len(data):
            start = offset + LENGTH_BYTES
            offset = start + int.from_bytes(data[offset:start])
            if start > len(data) or offset > len(data):
                raise RemoteProtocolError("the batch ends in the middle of a message")
            yield data[start:offset]

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a message as a batch of one."""
        return super().write(len(data).to_bytes(LENGTH_BYTES) + data, key, flags)


class WampJsonBatched(Batched, WampJson):
    """Batched JSON. Each message ends with a separator, and replies use the same one as the client."""

    name = "wamp.json.batched"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._separator = AUTOBAHN_SEPARATOR

    def split(self, data: bytes) -> Iterator[bytes]:
        separator = data[-1:]
        if separator not in (AUTOBAHN_SEPARATOR, STANDARD_SEPARATOR):
            raise RemoteProtocolError("the batch ends in the middle of a message")
        self._separator = separator
        yield from data[:-1].split(separator)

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
    shared_event_form = 0

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self._data = bytearray()
        self._handshake_done = False
        self._client_bytes_max = 0
        self._bytes_to_skip = 0

    def receive(self, data: bytes) -> Iterator[Message]:
        """Handle the RawSocket handshake, and then every message that ``data`` completes."""
        buffer = self._data
        offset = 0
        size = len(data)
        if self._bytes_to_skip:
            offset = min(self._bytes_to_skip, size)
            self._bytes_to_skip -= offset
        try:
            # Fast path: messages usually arrive complete.
            while not buffer and self._handshake_done and size - offset > 4 and not data[offset]:
                end = offset + 4 + int.from_bytes(data[offset + 1 : offset + 4])
                if end > size or end - offset > self.frame_bytes_max:
                    break
                yield from WampProtocol.receive(self, data[offset + 4 : end])
                if self.failed is not None:
                    return
                offset = end
            if offset == size:
                return

            buffer += data[offset:] if offset else data
            if not self._handshake_done:
                if len(buffer) < 4:
                    return
                self._handle_raw_handshake(bytes(buffer[:4]))
                del buffer[:4]

            while len(buffer) >= 4 and self.failed is None:
                frame_type = buffer[0]
                length = int.from_bytes(buffer[1:4])
                if frame_type & MAX_LENGTH_FLAG and not length:
                    frame_type = frame_type & ~MAX_LENGTH_FLAG
                    length = LONGEST
                if frame_type not in (MESSAGE, PING, PONG):
                    raise RemoteProtocolError(f"a frame of type {frame_type}")
                if length > self.frame_bytes_max:
                    excess = describe_excess("message", length, self.frame_bytes_max, self.limit_name)
                    if frame_type != MESSAGE or not self.may_skip_oversized():
                        raise FrameTooLarge(excess)
                    if len(buffer) < 4 + START_BYTES:
                        return
                    yield from self.receive_oversized(self._skip_message(length), FrameTooLarge(excess))
                    continue
                if len(buffer) < 4 + length:
                    return

                payload = bytes(buffer[4 : 4 + length])
                del buffer[: 4 + length]
                if frame_type == MESSAGE:
                    yield from super().receive(payload)
                elif frame_type == PING:
                    self._write_frame(PONG, payload)
                else:
                    self.ponged()
        except RemoteProtocolError as error:
            self.failed = error

    def _skip_message(self, length: int) -> bytes:
        """Discard the first buffered message, including what has yet to arrive, and return its first bytes."""
        start = bytes(self._data[4 : 4 + START_BYTES])
        self._bytes_to_skip = max(0, 4 + length - len(self._data))
        del self._data[: 4 + length]
        return start

    def write(self, data: bytes, key: str | None = None, flags: int = 0) -> bool:
        """Send a message. Return False instead if it exceeds the maximum size from the client's handshake."""
        size = len(data)
        if size > self._client_bytes_max:
            return False
        # Fast path: a message has type 0, so the header is just its length.
        if size < LONGEST:
            self.line.write(size.to_bytes(4), data, key, flags)
        else:
            self._write_frame(MESSAGE, data, key, flags)
        return True

    def write_ping(self) -> None:
        """Send a RawSocket PING, unless the client is autobahn-python, which disconnects when it receives one."""
        if self.pings:
            self._write_frame(PING, b"")

    def _write_frame(self, frame_type: int, data: bytes, key: str | None = None, flags: int = 0) -> None:
        size = len(data)
        if size == LONGEST:
            head = bytes((frame_type | MAX_LENGTH_FLAG, 0, 0, 0))
        else:
            head = frame_type.to_bytes(1) + size.to_bytes(3)
        self.line.write(head, data, key, flags)

    def _handle_raw_handshake(self, head: bytes) -> None:
        """Accept the RawSocket handshake, or reject it and raise ``RemoteProtocolError``."""
        self._client_bytes_max = 2 ** (9 + (head[1] >> 4))
        refusal = 0
        if head[2:] != b"\0\0":
            refusal = RESERVED
        elif not self.serializer_id:
            refusal = NOT_SUPPORTED
        elif self._client_bytes_max < WELCOME_FITS:
            refusal = TOO_SMALL
        if refusal:
            self.suppress_goodbye()
            self.line.write(bytes((MAGIC, refusal << 4, 0, 0)))
            raise RemoteProtocolError(f"RawSocket handshake rejected with error code {refusal}")

        self._handshake_done = True
        if self._client_bytes_max == LONGEST and self.setting.limits.frame_bytes_max * 2 < LONGEST:
            self.shared_event_form = FRAME  # No message can exceed the client's limit.
        size_exponent = min(self.setting.limits.frame_bytes_max, LONGEST).bit_length() - 1
        self.line.write(bytes((MAGIC, (size_exponent - 9) << 4 | self.serializer_id, 0, 0)))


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
    protocol_class.name: protocol_class
    for protocol_class in (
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
