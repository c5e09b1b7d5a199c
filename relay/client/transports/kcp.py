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
    """A ``DatagramConnection`` over KCP. ``send`` transmits datagrams, and ``shut`` is called once to close the socket."""

    def __init__(
        self,
        settings: KcpSettings,
        runtime: Runtime,
        adapter: TransportAdapter,
        send: Callable[[Sequence[bytes]], object],
        shut: Callable[[], object],
    ) -> None:
        conv = int.from_bytes(runtime.random_bytes(4), "little")
        self.options = options_of(settings)
        self.session = KcpSession(conv, self.options, cipher_for(settings), runtime.random_bytes)
        self._runtime = runtime
        self._adapter = adapter
        self._send = send
        self._shut = shut
        self._high_bytes = self.options.send_window * self.options.mtu
        self._full = False
        self._reached = False
        self._closing = False
        self._closed = False
        self._timer: Task | None = None
        self._timer_at = 0
        self._zero = int.from_bytes(runtime.random_bytes(4), "little")
        self._flushing: Task | None = None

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
        session.receive_datagram(datagram, self._now())
        if not self._reached and (session.kcp.una or session.kcp.expected):
            self._reached = True
            self._adapter.reached()
        data = session.receive()
        if data is not None:
            self._adapter.received(data)
        if self._closed:
            return
        if self._flushing is None:
            # Flush after the other pending reads, so that one acknowledgement covers them all.
            self._flushing = self._runtime.call_at(self._runtime.now(), self._flush)

    def refused(self, reason: str) -> None:
        """Handle an ICMP error.

        Such an error can be forged, so it closes the connection only if the server has not responded yet.
        """
        if not self._reached:
            self._end(reason)
        else:
            self._adapter.told()

    # --- called by the adapter --------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if self._closed or self._closing:
            return
        self.session.send(data)
        if self._flushing is None:
            self._flush()
        if not self._full and self.session.kcp.queued_bytes > self._high_bytes:
            self._full = True
            self._adapter.writable(False)

    def close(self) -> None:
        """Close once all data has been acknowledged."""
        self._closing = True
        if not self.session.kcp.queued_bytes:
            self._end("closed")

    def abort(self) -> None:
        self._end("closed")

    # --- internals --------------------------------------------------------------------------------------------------

    def _now(self) -> int:
        return int(self._runtime.now() * 1000) + self._zero

    def _flush(self) -> None:
        self._flushing = None
        if self._closed:
            return
        now = self._now()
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
            if self._full and queued <= self._high_bytes // 2:
                self._full = False
                self._adapter.writable(True)
            self._arm(now)

    def _arm(self, now: int) -> None:
        at = self.session.next_timer()
        if at is None or self._closed:
            return
        if self._timer is not None:
            if self._timer_at <= at:
                return  # The earlier timer will reschedule.
            self._timer.cancel()
        self._timer_at = at
        wait_s = max(RESEND_S_MIN, (at - now) / 1000)
        self._timer = self._runtime.call_at(self._runtime.now() + wait_s, self._due)

    def _due(self) -> None:
        self._timer = None
        if self._flushing is None:
            self._flush()

    def _end(self, reason: str) -> None:
        if self._closed:
            return
        self._closed = True
        for task in (self._timer, self._flushing):
            if task is not None:
                task.cancel()
        self._timer = self._flushing = None
        self._shut()
        # Deferred, so that the adapter is not re-entered.
        self._runtime.call_at(self._runtime.now(), lambda: self._adapter.lost(reason))
