"""The client's KCP transport, for any event loop.

    TransportAdapter ◀─received── KcpConnection ◀─datagram── the runtime's UDP socket
    TransportAdapter ──write────▶ KcpConnection ──send─────▶

A timer runs only while data is unacknowledged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.client.options import KcpSettings
from relay.client.runtime import Runtime, Task
from relay.errors import ConfigError
from relay.wire.kcp.ciphers import KEYLESS, DatagramCipher, cipher_of, key_of
from relay.wire.kcp.options import KcpOptions, options_for
from relay.wire.kcp.session import KcpSession

if TYPE_CHECKING:
    from relay.client.transports.adapter import TransportAdapter

RESEND_S_MIN: Final = 0.005
"""The minimum timer delay. Retransmissions do not need more precision."""


def options_of(settings: KcpSettings) -> KcpOptions:
    """Convert ``settings`` to KCP session options. Raises ``ConfigError``."""
    return options_for(settings.profile, settings.error_correction, settings.mtu)


def cipher_for(settings: KcpSettings) -> DatagramCipher:
    """Create the cipher that ``settings`` specifies. Raises ``ConfigError``."""
    if settings.cipher not in KEYLESS and not settings.key:
        raise ConfigError(f"kcp: the cipher {settings.cipher} needs a key")
    return cipher_of(settings.cipher, key_of(settings.key) if settings.key else b"")


class KcpConnection:
    """A ``DatagramConnection`` over KCP. ``send`` transmits datagrams, and ``shut`` closes the socket."""

    def __init__(
        self,
        settings: KcpSettings,
        runtime: Runtime,
        adapter: TransportAdapter,
        send: Callable[[Sequence[bytes]], object],
        shut: Callable[[], object],
    ) -> None:
        conversation_id = int.from_bytes(runtime.random_bytes(4), "little")
        self.options = options_of(settings)
        self.session = KcpSession(conversation_id, self.options, cipher_for(settings), runtime.random_bytes)
        self._runtime = runtime
        self._adapter = adapter
        self._send = send
        self._close_socket = shut
        self._high_water_bytes = self.options.send_window * self.options.mtu
        self._is_paused = False
        self._has_server_responded = False
        self._closing = False
        self._closed = False
        self._timer: Task | None = None
        self._timer_at = 0
        self._clock_offset_ms = int.from_bytes(runtime.random_bytes(4), "little")
        self._flush_task: Task | None = None

    # --- called by the runtime --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Report the transport as open.

        KCP has no handshake, so the server sends nothing until it has received data from the client.
        """
        self._adapter.opened(self, reached=False)

    def datagram(self, datagram: bytes) -> None:
        if self._closed:
            return

        session = self.session
        session.receive_datagram(datagram, self._now_ms())
        # Either sequence number advances only for a valid acknowledgement or data segment.
        if not self._has_server_responded and (session.kcp.una or session.kcp.expected):
            self._has_server_responded = True
            self._adapter.reached()

        data = session.receive()
        if data is not None:
            self._adapter.received(data)
        if self._closed:
            return
        if self._flush_task is None:
            # Flush after the other pending reads, so that one acknowledgement covers them all.
            self._flush_task = self._runtime.call_at(self._runtime.now(), self._flush)

    def refused(self, reason: str) -> None:
        """Handle an ICMP error.

        Such an error can be forged, so it closes the connection only if the server has not responded yet.
        """
        if not self._has_server_responded:
            self._end(reason)
        else:
            self._adapter.told()  # without addresses, this reports that the port is unreachable

    # --- called by the adapter --------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if self._closed or self._closing:
            return
        self.session.send(data)
        if self._flush_task is None:
            self._flush()
        if not self._is_paused and self.session.kcp.queued_bytes > self._high_water_bytes:
            self._is_paused = True
            self._adapter.writable(False)

    def close(self) -> None:
        """Close once all data has been acknowledged."""
        self._closing = True
        if not self.session.kcp.queued_bytes:
            self._end("closed")

    def abort(self) -> None:
        self._end("closed")

    # --- internals --------------------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return int(self._runtime.now() * 1000) + self._clock_offset_ms

    def _flush(self) -> None:
        self._flush_task = None
        if self._closed:
            return

        now = self._now_ms()
        session = self.session
        datagrams = session.flush(now)
        if datagrams:
            self._send(datagrams)

        queued = session.kcp.queued_bytes
        if session.kcp.dead:
            self._end("the server does not answer")
        elif self._closing and not queued:
            self._end("closed")
        else:
            if self._is_paused and queued <= self._high_water_bytes // 2:
                self._is_paused = False
                self._adapter.writable(True)
            self._schedule_timer(now)

    def _schedule_timer(self, now: int) -> None:
        wake_at = self.session.next_timer()
        if wake_at is None or self._closed:
            return
        if self._timer is not None:
            if self._timer_at <= wake_at:
                return  # The earlier timer will reschedule.
            self._timer.cancel()

        self._timer_at = wake_at
        wait_s = max(RESEND_S_MIN, (wake_at - now) / 1000)
        self._timer = self._runtime.call_at(self._runtime.now() + wait_s, self._handle_timer)

    def _handle_timer(self) -> None:
        self._timer = None
        if self._flush_task is None:
            self._flush()

    def _end(self, reason: str) -> None:
        if self._closed:
            return
        self._closed = True
        for task in (self._timer, self._flush_task):
            if task is not None:
                task.cancel()
        self._timer = self._flush_task = None
        self._close_socket()
        # Deferred, so that the adapter is not re-entered.
        self._runtime.call_at(self._runtime.now(), lambda: self._adapter.lost(reason))
