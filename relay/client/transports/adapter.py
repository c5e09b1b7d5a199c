"""Connects one event loop transport to the client's connection state machine."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from relay.client.runtime import Task, Transport
from relay.client.transports.websocket import Framing

if TYPE_CHECKING:
    from relay.client.driver import Driver
    from relay.wire.message import Message

LINGER_S = 2.0
"""How long a closing transport may take to flush before it is aborted."""


class TransportAdapter:
    """Encodes and decodes the messages of one connection, and reports its events to the protocol state machine.

    Events that occur after ``drop`` has been called are ignored.
    """

    def __init__(self, driver: Driver, attempt: int, framing: Framing) -> None:
        self.framing = framing
        self.attempt = attempt
        self.transport: Transport | None = None
        self.opening: Task | None = None
        self._driver = driver
        self._write_buffer: list[bytes] = []
        self.dropped = False
        self._linger_timer: Task | None = None

    # --- called by the event loop -----------------------------------------------------------------------------------

    def opened(self, transport: Transport, reached: bool = True) -> None:
        """Handle an opened transport.

        Pass ``reached=False`` if the server has not responded yet, and then call :meth:`reached` when it does.
        """
        if self.dropped:
            transport.abort()
            return
        self.transport = transport
        if self.framing.opening:
            transport.write(self.framing.opening)
        if self.framing.ready:
            self._driver.run(lambda now: self._driver.core.link.connected(self.attempt, now, reached))

    def reached(self) -> None:
        """Handle the server's first response on a transport that was already reported as open."""
        if not self.dropped and self.framing.ready:
            self._driver.run(lambda now: self._driver.core.link.connected(self.attempt, now))

    def told(self, places: Sequence[str] = ()) -> None:
        """Report the server's IP addresses to the core. The first is the one that is being tried.

        An empty ``places`` reports a "port unreachable" error instead.
        """
        if not self.dropped:
            self._driver.run(lambda now: self._driver.core.link.told(self.attempt, places, now))

    def received(self, data: bytes) -> None:
        """Decode incoming bytes and pass the messages to the core."""
        if self.dropped:
            return

        framing = self.framing
        link = self._driver.core.link
        was_ready = framing.ready
        messages = framing.receive(data)
        if framing.output and self.transport is not None:
            output = framing.output
            framing.output = b""
            self.transport.write(output)

        def feed(now: float) -> None:
            if framing.ready and not was_ready:
                link.connected(self.attempt, now)
            if framing.ready:
                link.received(self.attempt, messages, now)
            if framing.failed is not None and not self.dropped:
                if framing.ready:
                    link.failed(self.attempt, framing.failed, now)
                else:
                    self._driver.drop(self)
                    link.lost(self.attempt, str(framing.failed), now)

        self._driver.run(feed)

    @property
    def ready(self) -> bool:
        """Whether the handshake has completed, so that session frames are allowed."""
        return self._driver.core.link.state == "ready"

    def apart(self, message: Message) -> None:
        """Handle a message that arrived out of band."""
        if not self.dropped:
            self._driver.run(lambda now: self._driver.core.link.received(self.attempt, [message], now))

    def writable(self, yes: bool) -> None:
        """Resume or pause sending for the transport's flow control."""
        if not self.dropped:
            self._driver.run(lambda now: self._driver.core.outbound.writable(yes, now))

    def lost(self, reason: str) -> None:
        """Handle a transport that was lost or could not be opened."""
        self.transport = self.opening = None
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        self._driver.gone(self)
        if not self.dropped:
            self.dropped = True
            self._driver.run(lambda now: self._driver.core.link.lost(self.attempt, reason, now))

    # --- called by the driver ---------------------------------------------------------------------------------------

    def send(self, frame: bytes) -> None:
        """Buffer a frame until the next ``flush``."""
        self._write_buffer.append(frame)

    def write(self, frame: bytes) -> None:
        """Send a frame now, after any buffered ones."""
        if self._write_buffer or self.transport is None:
            self._write_buffer.append(frame)
            self.flush()
        else:
            self.transport.write(frame)

    def flush(self) -> None:
        """Send all buffered frames in one write."""
        if self._write_buffer and self.transport is not None:
            data = b"".join(self._write_buffer)
            self._write_buffer = []
            self.transport.write(data)

    def drop(self, abort: bool) -> None:
        """Close the connection and ignore its further events."""
        self.dropped = True
        if self.transport is not None:
            self._write_buffer.append(self.framing.closing())
            self.flush()
            if abort:
                self.transport.abort()
            else:
                runtime = self._driver.runtime
                self._linger_timer = runtime.call_at(runtime.now() + LINGER_S, self._abort_lingering)
                self.transport.close()
        elif self.opening is not None:
            self.opening.cancel()

    def _abort_lingering(self) -> None:
        self._linger_timer = None
        if self.transport is not None:
            self.transport.abort()
