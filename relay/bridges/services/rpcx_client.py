"""Forwards calls to services built with rpcx. The body is the encoded argument, which relay does not parse.

Each instance gets one connection, on which calls are matched with their responses by sequence number::

    u8 magic │ u8 version │ u8 flags │ u8 serialization │ u64 sequence │ u32 size of the rest
    service │ method │ metadata │ payload

Each of the four parts on the second line is preceded by its length as a u32. The keys and values within the metadata
are encoded in the same way.

Source: protocol/message.go in https://github.com/smallnest/rpcx.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import chain
from struct import Struct
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.bridges.services.connections import InstanceConnection, MultiplexingClient
from relay.bridges.services.provider import InstanceUnreachable
from relay.config.registry import OutsideService
from relay.wire import kinds
from relay.wire.message import Message

HEADER: Final = Struct(">BBBBQI")
LENGTH: Final = Struct(">I")
MAGIC: Final = 0x08
RESPONSE: Final = 0x80
HEARTBEAT: Final = 0x40
COMPRESSION: Final = 0x1C
STATUS: Final = 0x03
"""The bit masks for the flags byte.

A server compresses a response only if the request was compressed, and relay never compresses requests.
"""
SERIALIZATIONS: Final = {kinds.RAW: 0x00, kinds.JSON: 0x10, kinds.PROTOBUF: 0x20, kinds.MSGPACK: 0x30}
ERROR_KEY: Final = b"__rpcx_error__"
TIMEOUT_KEY: Final = b"__ServerTimeout"
ERROR_BYTES_MAX: Final = 500
ENVELOPE_BYTES_MAX: Final = 65_536
"""The space that a response may use for names and metadata, in addition to ``reply_bytes_max``."""


class RpcxServiceClient(MultiplexingClient["_Connection"]):
    """A ``ServiceClient`` for rpcx."""

    async def call(self, address: str, path: str, headers: dict[bytes, bytes], message: Message) -> tuple[bytes, int]:
        """Call ``/SERVICE/METHOD``, and return the reply and its codec. The reply has the same codec as the request."""
        if message.codec not in SERIALIZATIONS:
            raise errors.BadBody(f"{message.name} is an rpcx method: the body must be JSON, msgpack, protobuf or raw")
        service, _, method = path[1:].encode().rpartition(b"/")
        metadata = headers | {TIMEOUT_KEY: b"%d" % math.ceil(self._service.timeout_s * 1000)}
        parts = _pack_strings((service, method, _pack_strings(chain(*metadata.items())), bytes(message.body)))
        return await self._request(address, 0, SERIALIZATIONS[message.codec], parts), message.codec

    async def is_healthy(self, address: str, path: str) -> bool:
        """Return whether the instance answers a heartbeat."""
        try:
            await self._request(address, HEARTBEAT, 0, _pack_strings([b""] * 4))
        except InstanceUnreachable, errors.RelayError:
            return False
        return True

    def _create_connection(self) -> _Connection:
        return _Connection(self._service)

    async def _request(self, address: str, flags: int, serialization: int, parts: bytes) -> bytes:
        return await self._exchange(address, lambda connection: connection.call(flags, serialization, parts))


@implementer(IHandshakeListener)
class _Connection(InstanceConnection):
    """A connection to one instance.

    Calls are not written until the connection is established. If connecting fails, they can therefore be retried on
    another instance.
    """

    def __init__(self, service: OutsideService) -> None:
        self._service = service
        self._established = False
        self._paused = False
        self._sequence = 0
        self._pending: dict[int, Deferred[bytes]] = {}
        self._unsent: dict[int, bytes] = {}
        self._buffer = bytearray()
        self._skipping_bytes = 0

    def call(self, flags: int, serialization: int, parts: bytes) -> Deferred[bytes]:
        """Send a request. The Deferred fires with the response's payload."""
        self._sequence += 1
        sequence = self._sequence
        response = self._pending[sequence] = Deferred[bytes](lambda _: self._remove_pending(sequence))
        self._unsent[sequence] = HEADER.pack(MAGIC, 0, flags, serialization, sequence, len(parts)) + parts
        self._flush()
        return response

    # --- Protocol, IHandshakeListener and IPushProducer ---------------------------------------------------------------

    def connectionMade(self) -> None:
        """Send the waiting calls, unless a TLS handshake must succeed first."""
        transport: Any = self.transport
        transport.registerProducer(self, True)
        self._established = not self._service.tls
        self._flush()

    def handshakeCompleted(self) -> None:
        """Send the waiting calls."""
        self._established = True
        self._flush()

    def pauseProducing(self) -> None:
        """Stop writing calls while the transport's buffer is full, so that cancelled calls do not accumulate there."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Send the calls that were held back."""
        self._paused = False
        self._flush()

    def stopProducing(self) -> None:
        """Do nothing; ``connectionLost`` follows."""

    def dataReceived(self, data: bytes) -> None:
        """Complete the calls whose responses have arrived."""
        self._buffer += data
        while self._read_response():
            pass
        self._flush()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all outstanding calls."""
        self.transport = self.connecting = None
        self._fail(reason.getErrorMessage(), "the service has not answered")

    def _read_response(self) -> bool:
        """Handle the response at the start of the buffer, and return whether there may be another.

        All callers share the connection, so a bad response fails only its own call if the next one can be found.
        """
        buffer = self._buffer
        skipped = min(self._skipping_bytes, len(buffer))
        self._skipping_bytes -= skipped
        del buffer[:skipped]
        if len(buffer) < HEADER.size:
            return False

        magic, _, flags, _, sequence, size = HEADER.unpack_from(buffer)
        if magic != MAGIC:
            buffer.clear()
            reason = "the service does not speak rpcx"
            self._fail(reason, reason)
            return False
        is_too_large = size > self._service.reply_bytes_max + ENVELOPE_BYTES_MAX
        end = HEADER.size + size
        if len(buffer) < end and not is_too_large:
            return False

        self._skipping_bytes = end
        if flags & RESPONSE and sequence in self._pending:
            try:
                if is_too_large:
                    raise errors.RemoteProtocolError(self._too_large_message())
                self._complete(sequence, flags, _unpack_strings(bytes(buffer[HEADER.size : end])))
            except errors.RemoteProtocolError as error:
                self._pending.pop(sequence).errback(errors.ProviderLost(str(error)))
        return True

    def _complete(self, sequence: int, flags: int, parts: list[bytes]) -> None:
        if len(parts) != 4 or flags & COMPRESSION:
            raise errors.RemoteProtocolError("the service sent a malformed or compressed response")
        _, _, packed_metadata, payload = parts
        strings = _unpack_strings(packed_metadata)

        response = self._pending.pop(sequence)
        if flags & STATUS:
            metadata = dict(zip(strings[::2], strings[1::2], strict=False))
            text = metadata.get(ERROR_KEY) or b"the call failed"
            message = text[:ERROR_BYTES_MAX].decode("utf-8", "replace")
            response.errback(errors.ApplicationError(message, app_code=errors.APPLICATION_CODE_MIN))
        elif len(payload) > self._service.reply_bytes_max:
            response.errback(errors.ProviderLost(self._too_large_message()))
        else:
            response.callback(payload)

    def _too_large_message(self) -> str:
        return f"the answer has more than {self._service.reply_bytes_max} bytes"

    def _fail(self, if_unsent: str, if_sent: str) -> None:
        self.ending = True
        pending, self._pending = self._pending, {}
        unsent, self._unsent = self._unsent, {}
        for sequence, response in pending.items():
            response.errback(InstanceUnreachable(if_unsent) if sequence in unsent else errors.ProviderLost(if_sent))

    def _remove_pending(self, sequence: int) -> None:
        self._pending.pop(sequence, None)
        self._unsent.pop(sequence, None)
        self._flush()

    def _flush(self) -> None:
        """Write the waiting calls. If the connection is ending and has no calls left, close it."""
        transport: Any = self.transport
        while self._established and self._unsent and not self._paused:
            oldest = next(iter(self._unsent))
            transport.write(self._unsent.pop(oldest))
        if self.ending and not self._pending:
            if transport is not None:
                transport.abortConnection()
            elif self.connecting is not None:
                self.connecting.cancel()


def _pack_strings(strings: Iterable[bytes]) -> bytes:
    """Concatenate strings, each preceded by its length."""
    return b"".join(LENGTH.pack(len(string)) + string for string in strings)


def _unpack_strings(data: bytes) -> list[bytes]:
    """Split length-prefixed strings. Raises ``RemoteProtocolError`` if the last one is incomplete."""
    strings = []
    offset = 0
    while offset < len(data):
        start = offset + LENGTH.size
        offset = start + int.from_bytes(data[offset:start])
        if offset > len(data):
            raise errors.RemoteProtocolError("the service sent a truncated response")
        strings.append(data[start:offset])
    return strings
