"""Twisted's UDP ports, adapted to receive through uvloop.

Twisted's port still creates and binds the socket, and sends on it. Instead of registering with the reactor, these
classes give uvloop a duplicate of the socket's descriptor. uvloop reads up to 32 datagrams each time the socket becomes
readable.
"""
# ruff: noqa: N802, N815 - the names of methods and arguments are Twisted's

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from errno import ECONNREFUSED
from typing import Any

from twisted.internet import udp
from twisted.python import log

from relay.reactor.iteration import LoopIteration


class NativeDatagrams:
    """A mixin for Twisted's datagram ports that receives through uvloop."""

    _receiver: Receiver | None = None
    _closing = False
    _buffered_datagrams: tuple[tuple[bytes, Any], ...] = ()

    # Attributes of Twisted's untyped base classes:
    reactor: Any
    socket: socket.socket
    protocol: Any
    maxPacketSize: int
    connected: Any
    logstr: str
    _connectedAddr: Any

    @property
    def reading(self) -> bool:
        """Whether the port is receiving datagrams."""
        return self._receiver is not None

    def startReading(self) -> None:
        """Start receiving in the next reactor iteration."""
        if self._receiver is None and self.connected and not self._closing:
            self.reactor.opened(self)
            self._receiver = Receiver(self.reactor.turn, self)
            self._receiver.start(self.socket.dup())
            buffered = self._buffered_datagrams
            self._buffered_datagrams = ()
            for data, address in buffered:
                self.reactor.turn.loop.call_soon(self.received, data, address)

    def stopReading(self) -> None:
        """Stop receiving, so that datagrams queue in the kernel."""
        receiver = self._receiver
        self._receiver = None
        if receiver is not None:
            receiver.stop()

    def _loseConnection(self) -> None:
        # Twisted closes the socket in the next iteration. uvloop's duplicate must be closed first, or the address would
        # still be in use when the Deferred of stopListening fires.
        if not self.connected or self._closing:
            return

        self._closing = True
        receiver = self._receiver
        self.stopReading()
        if receiver is None:
            self.reactor.callLater(0, self.connectionLost)
        else:
            receiver.when_closed = self.connectionLost

    def connectionLost(self, reason: Any = None) -> None:
        """Close the socket and notify the protocol."""
        self.stopReading()
        self.reactor.closed(self)
        super().connectionLost(reason)  # type: ignore[misc]  # Twisted's port follows in the MRO

    # Called by the receiver

    def received(self, data: bytes, address: Any) -> None:
        """Deliver a datagram to the protocol, logging any exception.

        Datagrams can arrive even though the port is paused. If the port is paused in its first reactor iteration,
        ``Receiver.connection_made`` closes uvloop's transport, but uvloop still starts reading when that method
        returns. Any datagrams from that read are buffered until the port is resumed.
        """
        if self._receiver is None:
            if self.connected and not self._closing:
                self._buffered_datagrams += ((data, address),)
            return

        turn: LoopIteration = self.reactor.turn
        turn.current_transport = self  # type: ignore[assignment]  # Twisted's port, which follows in the MRO, has logPrefix
        try:
            self.protocol.datagramReceived(data[: self.maxPacketSize], address[:2])
        except BaseException:  # noqa: BLE001 - logged, as in Twisted: a datagram port has no connection to close
            log.err()
        turn.current_transport = None

    def refused(self) -> None:
        """Call the protocol's ``connectionRefused``, but only if this UDP port is connected to one address."""
        if self._connectedAddr:
            self.protocol.connectionRefused()


class Receiver(asyncio.DatagramProtocol):
    """The asyncio protocol for a datagram port, used from one ``startReading`` until the next ``stopReading``."""

    def __init__(self, turn: LoopIteration, port: NativeDatagrams) -> None:
        self._turn = turn
        self._port = port
        self._stopped = False
        self._transport: asyncio.BaseTransport | None = None
        self.when_closed: Any = None

    def start(self, sock: socket.socket) -> None:
        """Transfer ownership of ``sock`` to uvloop."""
        coroutine = self._turn.loop.create_datagram_endpoint(lambda: self, sock=sock)

        def finish_coroutine(waiter: asyncio.Future[None]) -> None:
            with suppress(StopIteration):
                coroutine.send(None)

        # The coroutine waits only for its own connection_made, so it can be driven without a task.
        coroutine.send(None).add_done_callback(finish_coroutine)

    def stop(self) -> None:
        """Stop receiving. The descriptor is closed in the next reactor iteration."""
        self._stopped = True
        if self._transport is not None:
            self._transport.abort()  # type: ignore[attr-defined]  # a datagram transport can be aborted

    # Called by uvloop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, or close it if the port has already stopped."""
        self._transport = transport
        if self._stopped:
            self.stop()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        """Pass a datagram to the port."""
        self._port.received(data, addr)

    def error_received(self, exc: Exception) -> None:
        """Report ECONNREFUSED to the port. Other errors affect only single datagrams and are ignored."""
        if not self._stopped and isinstance(exc, OSError) and exc.errno == ECONNREFUSED:
            self._port.refused()

    def connection_lost(self, exc: Exception | None) -> None:
        """Schedule the rest of the port's closing for the next reactor iteration.

        The delay is needed because uvloop closes the descriptor only after this method returns.
        """
        if self.when_closed is not None:
            self._turn.loop.call_soon(self.when_closed)


class UdpPort(NativeDatagrams, udp.Port):
    """A UDP port."""


class MulticastPort(NativeDatagrams, udp.MulticastPort):
    """A UDP port that can join multicast groups."""
