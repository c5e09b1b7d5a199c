"""The transport for one UDP connection. It carries whole frames, each in a separate datagram.

::

    datagrams ─▶ UdpPort ─▶ UdpTransport ─▶ UdpLink ─▶ frames ─▶ StreamProtocol ─▶ core
    core ─▶ outbox ─▶ write (length-prefixed frames) ─▶ UdpLink ─▶ contents ─▶ encrypted ─▶ UdpPort

Each write must consist of one or more complete frames in the binary stream encoding. A response that does not fit into
a datagram is replaced by the error ``too_large``. Any other oversized frame is replaced by a notice that one frame was
skipped.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.interfaces import IAddress
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.protocols.datagram.transport import DONE, DatagramTransport
from relay.wire import kinds
from relay.wire.binary import LENGTH_BYTES, decode_frame, encode_frame, is_loose_frame
from relay.wire.message import Message
from relay.wire.secure import ChannelKeys, ServerHandshake
from relay.wire.secure_records import REKEY_S, DatagramOpener, DatagramSealer
from relay.wire.udp_link import CONTENT, UdpLink
from relay.wire.udp_packets import HEAD_BYTES, PACKET

if TYPE_CHECKING:
    from relay.protocols.listener_context import PendingConnection
    from relay.protocols.udp.port import UdpPort

log = Logger()

BUFFERED_FRAMES_MAX: Final = 256
"""How many frames are buffered for a connection whose reading is paused."""
BUFFERED_BYTES_MAX: Final = 262_144
"""How many bytes are buffered for a connection whose reading is paused. ``BUFFERED_FRAMES_MAX`` also applies."""
_KINDS_ANSWERING: Final = frozenset((kinds.REPLY, kinds.ERROR))


class UdpTransport(DatagramTransport):
    """One connection of a ``UdpPort``.

    Attributes:
        peer_address: The client's current address.
        needs_validation: True until the client answers a challenge sent to that address. Meanwhile, ``budget`` limits
            how many bytes are sent to it.
    """

    __slots__ = (
        "_head",
        "_opener",
        "_paused",
        "_paused_bytes",
        "_rekey_at",
        "_sealer",
        "accept_packet",
        "bufferSize",
        "challenged_at",
        "connection",
        "handshake",
        "hello_key",
        "joins_writes",
        "link",
        "needs_validation",
        "peer_address",
        "pending_connection",
        "token",
    )
    _port: UdpPort

    def __init__(
        self,
        port: UdpPort,
        connection: bytes,
        link: UdpLink,
        address: IAddress,
        peer_address: Any,
        opening: tuple[Any, bytes],
    ) -> None:
        super().__init__(port, address)
        self.connection = connection
        self.link = link
        self.peer_address = peer_address
        self.hello_key = opening
        """The address and nonce of the client's handshake request (hello).

        If the client repeats that request, the response stored in ``accept_packet`` is sent again.
        """
        self.accept_packet = b""
        self.handshake: ServerHandshake | None = None
        self.pending_connection: PendingConnection | None = None
        """The ``PendingConnection`` while the secure channel's handshake is in progress, and otherwise None."""
        self.needs_validation = False
        self.challenged_at = 0.0
        self.token = b""
        self.bufferSize = port.queue_bytes_max
        """The producer is paused when more than this many bytes are waiting for space in the send window.

        If this is 0, the producer is paused as soon as the window is full.
        """
        self.joins_writes = True  # Each frame is a separate datagram anyway.
        self._head = bytes((PACKET,)) + connection
        self._sealer: DatagramSealer | None = None
        self._opener: DatagramOpener | None = None
        self._rekey_at = 0.0
        self._paused: list[bytes] | None = None
        self._paused_bytes = 0

    # --- the port -----------------------------------------------------------------------------------------------------

    def secure(self, keys: ChannelKeys, now: float) -> None:
        """Encrypt and authenticate all packets from now on."""
        self.handshake = None
        self._sealer = DatagramSealer(keys.suite, keys.sending)
        self._opener = DatagramOpener(keys.suite, keys.receiving)
        self._rekey_at = now + REKEY_S

    def open(self, datagram: bytes) -> bytes | None:
        """Return the content of a packet, or None if it is forged or a duplicate."""
        if self._opener is None:
            return datagram[HEAD_BYTES:]
        return self._opener.open(datagram[HEAD_BYTES:], self._head)

    @property
    def unsent(self) -> int:
        """The number of bytes waiting for the send window."""
        return self.link.waiting_bytes

    @property
    def is_receive_buffer_full(self) -> bool:
        """Whether reading is paused and the receive buffer is full."""
        return self._paused is not None and (
            len(self._paused) >= BUFFERED_FRAMES_MAX or self._paused_bytes >= BUFFERED_BYTES_MAX
        )

    def deliver(self, content: bytes, now: float) -> None:
        """Pass the frames in ``content`` to the protocol. Raises ``RemoteProtocolError``."""
        if self.is_receive_buffer_full:
            # Ignore the frames, which the client will retransmit. The packet's acknowledgements must still be
            # processed, or the client would appear to be dead.
            self.link.acknowledged(content, now)
            return

        for frame, reliable in self.link.receive(content, now):
            if not reliable and not is_loose_frame(frame):
                raise RemoteProtocolError("a frame that requires reliable delivery was sent unreliably")
            if self._paused is not None:
                self._paused.append(frame)
                self._paused_bytes += len(frame)
            elif self.protocol is not None:
                self.protocol.dataReceived(frame)

    def datagrams(self, now: float) -> list[bytes]:
        """Return the datagrams to send now."""
        sealer = self._sealer
        head = self._head
        if sealer is None:
            return [head + content for content in self.link.transmit(now)]
        if now >= self._rekey_at:
            self._rekey_at = now + REKEY_S
            sealer.rekey()
        return [head + sealer.seal(content, head) for content in self.link.transmit(now)]

    def check_drained(self) -> None:
        """Resume the producer if the send buffer has drained. Finish a pending close once all data is acknowledged."""
        link = self.link
        if self._is_send_buffer_full and link.waiting_bytes * 2 <= self.bufferSize:
            self._buffer_drained()
        if self._closing and not link.waiting and not link.in_flight:
            self.lost(DONE)

    def end(self) -> list[bytes]:
        """Return the datagram that notifies the client that the connection is closed."""
        content = self.link.end()
        sealed = content if self._sealer is None else self._sealer.seal(content, self._head)
        return [self._head + sealed]

    def lost(self, reason: Failure) -> None:
        if self._port.remove(self):
            self._notify_lost(reason, log, "UDP connection")

    # --- StreamTransport ----------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue the frames in ``data``, to be sent at the end of the reactor iteration."""
        if self._closing or self.protocol is None:
            return

        link = self.link
        offset = 0
        end = len(data)
        while offset < end:
            start = offset + LENGTH_BYTES
            offset = start + int.from_bytes(data[offset:start])
            try:
                link.send(data[start:offset])
            except FrameTooLarge as too_large:
                self._port.dropped += not is_loose_frame(
                    data[start:offset]
                )  # ``send_unreliably`` counts unreliable frames.
                replacement = replacement_for(data[start:offset], too_large)
                if replacement:
                    link.send(replacement)
        self._port.schedule_flush(self)

        if self._is_send_buffer_full:
            return
        if self.bufferSize:
            is_over_limit = link.waiting_bytes > self.bufferSize
        else:
            is_over_limit = len(link.in_flight) >= link.window
        if is_over_limit:
            self._buffer_filled()

    def send_unreliably(self, frame: bytes, key: str | None) -> bool:
        """Send a frame unreliably, or drop it if the send buffer is full. Return False if it is too large."""
        if self._closing or self.protocol is None:
            return True
        if len(frame) - LENGTH_BYTES > self.link.frame_bytes_max:
            self._port.dropped += 1
            return False
        if self.link.waiting_bytes > self._port.queue_bytes_max:
            self._port.dropped += 1
            return True

        if key is None:
            self.link.send_once(frame[LENGTH_BYTES:])
        else:
            self.link.send_latest(frame[LENGTH_BYTES:], zlib.crc32(key.encode()) & 0xFFFF)
        self._port.schedule_flush(self)
        return True

    def loseConnection(self) -> None:
        """Close the connection once everything written has been acknowledged."""
        if not self._closing:
            self._closing = True
            self._port.schedule_flush(self)

    def pauseProducing(self) -> None:
        """Stop delivering frames.

        Incoming frames are buffered up to a limit. Further ones are ignored, so the client will retransmit them.
        """
        if self._paused is None:
            self._paused = []

    def resumeProducing(self) -> None:
        """Resume delivery, starting with the buffered frames."""
        if self._paused is not None and self.protocol is not None:
            self._port.call_soon(self._resume)

    def _resume(self) -> None:
        buffered = self._paused or []
        self._paused = None
        self._paused_bytes = 0
        for index, frame in enumerate(buffered):
            if self._paused is not None:  # The protocol paused reading again.
                self._paused[:0] = buffered[index:]
                self._paused_bytes = sum(map(len, self._paused))
                return
            if self.protocol is not None:
                self.protocol.dataReceived(frame)


def is_newer(link: UdpLink, content: bytes) -> bool:
    """Return whether a packet is newer than all those received so far.

    Only such a packet may change the client's address.
    """
    return len(content) >= CONTENT.size and CONTENT.unpack_from(content)[0] > link.received.newest


def replacement_for(frame: bytes, too_large: FrameTooLarge) -> bytes:
    """Return the replacement for a frame that is too large, or ``b""`` if it needs none."""
    message = decode_frame(frame)
    if message.kind in _KINDS_ANSWERING and message.seq:
        fields = {kinds.ERROR_CODE: FrameTooLarge.code, kinds.OUTCOME: "unknown"}
        text = str(too_large).encode()
        return encode_frame(Message(kinds.ERROR, body=text, codec=kinds.TEXT, seq=message.seq, fields=fields))
    if message.kind >= kinds.SESSION_KIND_MIN:
        return encode_frame(Message(kinds.PONG, fields={kinds.SKIPPED: 1}))
    return b""
