"""The client's transport for relay's own UDP protocol (``docs/reference/transport-protocols.md``), for any event loop.

    hello ─▶ retry ─▶ hello with cookie ─▶ accept ─▶ finish (secure channel only) ─▶ open

Frames that pass between this transport and the ``TransportAdapter`` have a length prefix, as they would on a stream.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.client.options import SecureChannel
from relay.client.protocol.reconnect import FIRST_USE, Address
from relay.client.protocol.stale_messages import outgoing_latest_key
from relay.client.runtime import Runtime, Task
from relay.errors import FrameTooLarge, RelayError, RemoteProtocolError
from relay.util.backoff import Backoff
from relay.wire import kinds
from relay.wire import udp_packets as packets
from relay.wire.binary import LENGTH_BYTES, decode_frame, is_loose_frame
from relay.wire.secure import ClientHandshake, fingerprint
from relay.wire.secure_records import OVERHEAD_BYTES, REKEY_S, DatagramOpener, DatagramSealer
from relay.wire.udp_link import UdpLink, is_lost

if TYPE_CHECKING:
    from relay.client.transports.adapter import TransportAdapter

HELLO_AGAIN_S: Final = 0.25
"""The initial retransmission delay for the hello. It doubles with each retry."""
GIVE_UP_S: Final = 10.0
"""The connection is lost if the server is silent this long while frames are unacknowledged."""
QUEUE_BYTES_MAX: Final = 65_536
TIMER_S_MIN: Final = 0.001


class UdpConnection:
    """A ``DatagramConnection`` over UDP. ``send`` transmits datagrams, and ``shut`` closes the socket."""

    def __init__(
        self,
        address: Address,
        options: SecureChannel,
        runtime: Runtime,
        adapter: TransportAdapter,
        send: Callable[[Sequence[bytes]], object],
        shut: Callable[[], object],
    ) -> None:
        self._address = address
        self._known_servers = options.known
        self._runtime = runtime
        self._adapter = adapter
        self._send = send
        self._close_socket = shut

        self._nonce = runtime.random_bytes(packets.NONCE_BYTES)
        self._cookie = packets.NO_COOKIE
        self._handshake: ClientHandshake | None = None
        if address.key:
            self._handshake = ClientHandshake(runtime.random_bytes(32), self._is_trusted, options.private)
        self._finish_packet = b""
        self._backoff = Backoff(HELLO_AGAIN_S)

        self._header = b""
        self._sealer: DatagramSealer | None = None
        self._opener: DatagramOpener | None = None
        self._rekey_at = 0.0
        self.link: UdpLink | None = None
        self._established = False
        self._is_paused = False
        self._closing = False
        self._closed = False
        self._timer: Task | None = None
        self._flush_task: Task | None = None

    # --- called by the runtime --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the handshake."""
        self._send_handshake()

    def datagram(self, datagram: bytes) -> None:
        """Handle a datagram. Invalid ones are ignored, because anyone could have sent them."""
        if self._closed or not datagram:
            return

        packet_type = datagram[0]
        try:
            if (
                packet_type == packets.PACKET
                and self.link is not None
                and datagram[: packets.HEAD_BYTES] == self._header
            ):
                self._handle_packet(datagram)
            elif packet_type == packets.RETRY and self.link is None:
                nonce, cookie = packets.decode_retry(datagram)
                if nonce == self._nonce and cookie != self._cookie:
                    self._cookie = cookie
                    self._send_handshake()
            elif packet_type == packets.ACCEPT and self.link is None:
                self._handle_accept(packets.decode_accept(datagram))
            elif packet_type == packets.GONE and self.link is not None and datagram[1:] == self._header[1:]:
                self._end("the server does not know this connection any more")
        except RemoteProtocolError:
            return
        except RelayError as error:  # The server's key is not the expected one.
            self._end(str(error))

    def refused(self, reason: str) -> None:
        """Handle an ICMP error.

        Such an error can be forged, so it closes the connection only if the server has not responded yet.
        """
        if not self._established:
            self._end(reason)
        else:
            self._adapter.told()  # without addresses, this reports that the port is unreachable

    # --- called by the adapter --------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue the frames in ``data``, to be sent together in the next event loop iteration."""
        link = self.link
        if self._closed or self._closing or link is None:
            return

        now = self._runtime.now()
        offset = 0
        end = len(data)
        while offset < end:
            start = offset + LENGTH_BYTES
            offset = start + int.from_bytes(data[offset:start])
            self._write(link, data[start:offset], now)
        self._flush_soon()

        if not self._is_paused and link.waiting_bytes > QUEUE_BYTES_MAX:
            self._is_paused = True
            self._adapter.writable(False)

    def close(self) -> None:
        """Close once all data has been acknowledged."""
        self._closing = True
        self._flush_soon()

    def abort(self) -> None:
        self._end("closed")

    # --- opening ------------------------------------------------------------------------------------------------------

    def _send_handshake(self) -> None:
        """Send the pending handshake packet (hello or finish), if any, and schedule its retransmission."""
        if self._timer is not None:
            self._timer.cancel()
        if self.link is None:
            secure = self._handshake.hello if self._handshake is not None else b""
            self._send([packets.encode_hello(packets.Hello(self._nonce, self._cookie, secure))])
        elif self._finish_packet and not self._established:
            self._send([self._finish_packet])
        else:
            self._timer = None
            return
        self._timer = self._runtime.call_at(self._runtime.now() + self._backoff.delay_s, self._resend_handshake)

    def _resend_handshake(self) -> None:
        self._timer = None
        if not self._closed:
            self._backoff.increase()
            self._send_handshake()

    def _handle_accept(self, accept: packets.Accept) -> None:
        if accept.nonce != self._nonce:
            return

        overhead = packets.HEAD_BYTES
        header = bytes((packets.PACKET,)) + accept.connection
        if self._handshake is not None:
            finish = self._handshake.receive(accept.secure)
            keys = self._handshake.keys
            assert keys is not None
            overhead += OVERHEAD_BYTES
            self._sealer = DatagramSealer(keys.suite, keys.sending)
            self._opener = DatagramOpener(keys.suite, keys.receiving)
            self._rekey_at = self._runtime.now() + REKEY_S
            self._finish_packet = bytes((packets.FINISH,)) + accept.connection + finish

        self._header = header
        self.link = UdpLink(packets.MTU_BYTES_DEFAULT - overhead)
        self._backoff.reset()
        self._established = self._handshake is None
        self._send_handshake()
        self._adapter.opened(self)

    def _is_trusted(self, identity: bytes) -> bool:
        presented = fingerprint(identity)
        if self._address.key != FIRST_USE:
            return presented == self._address.key
        pinned = self._known_servers.setdefault(self._address.known_as, presented)
        return presented == pinned

    # --- packets ------------------------------------------------------------------------------------------------------

    def _handle_packet(self, datagram: bytes) -> None:
        link = self.link
        assert link is not None
        content: bytes | None = datagram[packets.HEAD_BYTES :]
        if self._opener is not None:
            content = self._opener.open(datagram[packets.HEAD_BYTES :], self._header)
        if content is None:
            return

        frames = link.receive(content, self._runtime.now())
        if not self._established:
            self._established = True
            self._send_handshake()  # The server has received the finish, so this cancels its retransmission.
        self._flush_soon()

        data = b"".join(
            len(frame).to_bytes(LENGTH_BYTES) + frame for frame, reliable in frames if reliable or is_loose_frame(frame)
        )
        if data:
            self._adapter.received(data)
        if link.ended:
            self._end("the server closed the connection")

    def _write(self, link: UdpLink, frame: bytes, now: float) -> None:
        try:
            if not is_loose_frame(frame):
                link.send(frame)
                return
            message = decode_frame(frame)
            if not message.flags & kinds.LATEST:
                link.send_once(frame)
            else:
                key_hash = zlib.crc32((outgoing_latest_key(message) or "").encode()) & 0xFFFF
                link.send_latest(frame, key_hash)
        except FrameTooLarge as error:
            # The core checks the size of session frames, so this can only be an oversized hello.
            self._runtime.call_at(now, lambda error=error: self._end(str(error)))  # type: ignore[misc]

    def _flush_soon(self) -> None:
        if self._flush_task is None and not self._closed:
            # Flush after the other pending reads and writes, so that they can share a datagram.
            self._flush_task = self._runtime.call_at(self._runtime.now(), self._flush)

    def _flush(self) -> None:
        self._flush_task = None
        link = self.link
        if self._closed or link is None:
            return

        now = self._runtime.now()
        self._send(self._build_datagrams(link.transmit(now), now))
        if self._closing and not link.waiting and not link.in_flight:
            self._end("closed")
        else:
            if self._is_paused and link.waiting_bytes * 2 <= QUEUE_BYTES_MAX:
                self._is_paused = False
                self._adapter.writable(True)
            self._schedule_timer(link, now)

    def _build_datagrams(self, contents: list[bytes], now: float) -> list[bytes]:
        header = self._header
        sealer = self._sealer
        if sealer is None:
            return [header + content for content in contents]
        if now >= self._rekey_at:
            self._rekey_at = now + REKEY_S
            sealer.rekey()
        return [header + sealer.seal(content, header) for content in contents]

    def _schedule_timer(self, link: UdpLink, now: float) -> None:
        wake_at = link.next_timer()
        if not self._established:
            return  # The timer is retransmitting the finish. Frames are sent when the server responds.
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if wake_at is not None:
            self._timer = self._runtime.call_at(max(wake_at, now + TIMER_S_MIN), self._handle_timer)

    def _handle_timer(self) -> None:
        self._timer = None
        link = self.link
        if link is None or self._closed:
            return
        now = self._runtime.now()
        link.timer(now)
        # A timer is always set while frames are in flight, so this is the only check needed.
        if is_lost(link, now, GIVE_UP_S):
            self._end("the server does not answer")
        else:
            self._flush()

    def _end(self, reason: str) -> None:
        if self._closed:
            return
        if self.link is not None:
            self._send(self._build_datagrams([self.link.end()], self._runtime.now()))
        self._closed = True
        for task in (self._timer, self._flush_task):
            if task is not None:
                task.cancel()
        self._timer = self._flush_task = None
        self._close_socket()
        # Deferred, so that the adapter is not re-entered.
        self._runtime.call_at(self._runtime.now(), lambda: self._adapter.lost(reason))
