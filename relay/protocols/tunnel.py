"""Accepts a tunnel client's connection on a listener and attaches it to a mux session.

A mux session multiplexes the client's tunnel streams over one connection, and survives reconnects. The client
identifies its session by presenting a ticket in the handshake.
"""

from __future__ import annotations

import typing
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from twisted.internet import protocol
from twisted.internet.interfaces import IPushProducer
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.protocols.listener_context import PendingConnection, SetupProtocol, switch_protocol
from relay.util.iteration_end import iteration_end_scheduler
from relay.util.platforms import limit_unsent_bytes
from relay.wire.tunnels.frames import HELLO, WELCOME
from relay.wire.tunnels.mux import UNSENT_BYTES_MAX

log = Logger()


class MuxTarget(typing.Protocol):
    """The interface of a mux session (``relay.nat.tunnels.mux_session``), which can outlive its connections."""

    def attach(self, connection: MuxProtocol, received: int) -> None:
        """Attach a connection that presented this session's ticket.

        ``received`` is the number of bytes that the client has received from the session so far.
        """

    def receive(self, *chunks: bytes) -> None:
        """Handle bytes from the connection."""

    def writable(self, is_writable: bool) -> None:
        """Resume or pause output as the connection's send buffer drains or fills."""

    def cut(self) -> None:
        """Handle the loss of the connection."""

    def close(self, reason: str) -> None:
        """Close the session permanently."""


class MuxHandshake(SetupProtocol):
    """Reads a tunnel connection's handshake. ``find(ticket)`` returns the ticket's mux session, or None."""

    __slots__ = ("_find_session",)

    def __init__(self, pending: PendingConnection, find: Callable[[bytes], MuxTarget | None]) -> None:
        super().__init__(pending)
        self._find_session = find

    def process_buffer(self) -> None:
        """Attach the connection to its session once the handshake request has arrived.

        The connection is rejected if the client sends anything else before it receives the reply.
        """
        if len(self.data) < HELLO.size:
            return

        _, ticket, received = HELLO.unpack_from(self.data)
        session = self._find_session(ticket)
        if session is None or len(self.data) > HELLO.size:
            self.refuse(WELCOME.pack(False, 0))
            return

        self.pending.cancel_handshake_timeout()
        mux_protocol = MuxProtocol(self.pending, session)
        switch_protocol(self.transport, mux_protocol)
        session.attach(mux_protocol, received)


@implementer(IPushProducer)
class MuxProtocol(protocol.Protocol):
    """Passes bytes between one connection and its mux session."""

    transport: Any

    def __init__(self, pending: PendingConnection, mux_session: MuxTarget) -> None:
        self._arrival = pending
        self._mux_session: MuxTarget | None = mux_session
        self._at_turn_end = iteration_end_scheduler(pending.listener_context.clock)
        self._gathered: list[bytes] = []
        self._is_reading = True

    def write(self, data: bytes) -> None:
        """Send ``data``."""
        self.transport.write(data)

    def set_reading(self, is_reading: bool) -> None:
        """Resume or pause reading from the client."""
        if is_reading == self._is_reading:
            return
        self._is_reading = is_reading
        if is_reading:
            self.transport.resumeProducing()
        else:
            self.transport.pauseProducing()

    def cut(self, graceful: bool) -> None:
        """Close the connection. If ``graceful`` is true, first send the buffered data, within the handshake timeout."""
        if self._mux_session is None:
            return
        self._mux_session = None
        self.transport.unregisterProducer()
        if graceful:
            self._arrival.start_handshake_timeout(self.transport)
            self.transport.loseConnection()
        else:
            self.transport.abortConnection()

    def _flush_gathered(self) -> None:
        gathered = self._gathered
        self._gathered = []
        if gathered:
            self._forward(*gathered)

    def _forward(self, *chunks: bytes) -> None:
        session = self._mux_session
        if session is not None:
            try:
                session.receive(*chunks)
            except Exception:  # noqa: BLE001 - the session has lost its position in the stream
                log.failure("unexpected error in a tunnel's connection")
                session.close("internal error on the node")

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Register as the transport's producer, and limit how much unsent data the kernel buffers."""
        self.transport.registerProducer(self, True)
        transport = self.transport
        while isinstance(transport, ProtocolWrapper):
            transport = transport.transport
        with suppress(AttributeError, OSError):  # not TCP, or the OS lacks the option
            limit_unsent_bytes(transport.getHandle(), UNSENT_BYTES_MAX)

    def dataReceived(self, data: bytes) -> None:
        """Pass data to the session.

        Encrypted records arrive one at a time, so they are collected and passed on once per reactor iteration.
        """
        if not self._arrival.secure:
            self._forward(data)
            return
        if not self._gathered:
            self._at_turn_end(self._flush_gathered)
        self._gathered.append(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Detach from the session, which then waits for the client to reconnect."""
        self._flush_gathered()
        self._arrival.cancel_handshake_timeout()
        self._arrival.listener_context.remove_connection(self._arrival.host)
        session = self._mux_session
        self._mux_session = None
        if session is not None:
            session.cut()

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        if self._mux_session is not None:
            self._mux_session.writable(False)

    def resumeProducing(self) -> None:
        if self._mux_session is not None:
            self._mux_session.writable(True)

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""
