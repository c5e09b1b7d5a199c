"""STUN and TURN over TCP or TLS, with the messages sent back to back (RFC 8656 section 12.5).

A TURN allocation is released when the connection that created it closes. A connection without an allocation is closed
when the handshake timeout expires. If the client reads too slowly, output is dropped, just as datagrams would be.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from twisted.internet.interfaces import IPushProducer
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.nat.ice import stun
from relay.nat.ice.binding import answer_binding_request
from relay.protocols.listener_context import PendingConnection, SetupProtocol

if TYPE_CHECKING:
    from relay.nat.ice.turn.allocation import Allocation


@implementer(IPushProducer)
class StunStream(SetupProtocol):
    """Serves one STUN connection. Implements ``relay.nat.ice.turn.allocation.ClientTransport``."""

    __slots__ = ("_client", "_full", "allocations", "padded")

    def __init__(self, pending: PendingConnection) -> None:
        super().__init__(pending)
        self.allocations: dict[Any, Allocation] = {}
        self.padded = True
        self._client = pending.host or "127.0.0.1", int(getattr(pending.remote, "port", 0))
        self._full = False

    def process_buffer(self) -> None:
        """Handle all complete messages."""
        data = self.data
        offset = 0
        while len(data) - offset >= 4 and not self.closing:
            is_channel_data = data[offset] >= 0x40
            size = int.from_bytes(data[offset + 2 : offset + 4])
            if is_channel_data:
                padding = -size % 4
                end = offset + 4 + size + padding
            else:
                end = offset + stun.HEADER.size + size
            if end > len(data):
                break
            self._handle_message(data[offset:end], is_channel_data)
            offset = end
        self.data = b"" if self.closing else data[offset:]

    def send(self, datagrams: Sequence[bytes], address: object) -> None:
        """Send datagrams, or drop them if the send buffer is full."""
        if not self._full and self.transport is not None:
            self.transport.write(b"".join(datagrams))

    def released(self) -> None:
        """Restart the handshake timeout, within which the client must create another allocation."""
        if self.transport is not None:
            self.pending.cancel_handshake_timeout()
            self.pending.start_handshake_timeout(self.transport)

    def _handle_message(self, message: bytes, is_channel_data: bool) -> None:
        allocation = self.allocations.get(self._client)
        turn = self.pending.listener_context.turn()
        if is_channel_data and allocation is not None:
            allocation.forward_channel_data([message])
        elif not stun.is_stun(message):
            self.transport.unregisterProducer()
            self.drop()
        elif (reply := answer_binding_request(message, self._client)) is not None:
            self.send([reply], self._client)
        elif turn is not None:
            turn.receive(self, message, self._client)
            if self.allocations:
                self.pending.cancel_handshake_timeout()

    # --- IProtocol, IPushProducer -----------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Register as the transport's producer, in order to be paused when its send buffer is full."""
        super().connectionMade()
        self.transport.registerProducer(self, True)

    def connectionLost(self, reason: Failure) -> None:
        """Release the connection's allocation."""
        super().connectionLost(reason)
        turn = self.pending.listener_context.turn()
        for allocation in list(self.allocations.values()):
            assert turn is not None
            turn.release(allocation)

    def pauseProducing(self) -> None:
        """Start dropping output, because the send buffer is full."""
        self._full = True

    def resumeProducing(self) -> None:
        """Stop dropping output."""
        self._full = False

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""
