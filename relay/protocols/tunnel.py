"""The connection of a tunnel client's carrier on a listener: its greeting, then bytes to the carrier and back."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from twisted.internet import protocol
from twisted.internet.interfaces import IPushProducer
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.protocols.listener_context import PendingConnection, SetupProtocol, pass_on
from relay.util.iteration_end import at_turn_end
from relay.wire.tunnels.frames import HELLO, WELCOME
from relay.wire.tunnels.mux import UNSENT_BYTES_MAX

log = Logger(namespace="relay.protocols.carriers")


class MuxTarget(Protocol):
    """What a connection serves: ``relay.nat.tunnels.mux_session``."""

    def attach(self, line: MuxProtocol, received: int) -> None:
        """``line`` has shown the ticket."""

    def receive(self, data: bytes) -> None:
        """Bytes came."""

    def writable(self, yes: bool) -> None:
        """The connection takes more, or not."""

    def cut(self) -> None:
        """The connection is gone."""

    def close(self, why: str) -> None:
        """End it for good."""


class MuxHandshake(SetupProtocol):
    """``find(ticket)`` gives the carrier that it is for, if there is one."""

    __slots__ = ("_find",)

    def __init__(self, arrival: PendingConnection, find: Callable[[bytes], MuxTarget | None]) -> None:
        super().__init__(arrival)
        self._find = find

    def step(self) -> None:
        """Look for the whole greeting; nothing may follow it before the answer."""
        if len(self.data) < HELLO.size:
            return
        _, ticket, received = HELLO.unpack_from(self.data)
        carrier = self._find(ticket)
        if carrier is None or len(self.data) > HELLO.size:
            self.refuse(WELCOME.pack(False, 0))
            return
        self.arrival.arrived()
        line = MuxProtocol(self.arrival, carrier)
        pass_on(self.transport, line)
        carrier.attach(line, received)


@implementer(IPushProducer)
class MuxProtocol(protocol.Protocol):
    """One connection of ``carrier``."""

    transport: Any

    def __init__(self, arrival: PendingConnection, carrier: MuxTarget) -> None:
        self._arrival = arrival
        self._carrier: MuxTarget | None = carrier
        self._soon = at_turn_end(arrival.entrance.clock)
        self._gathered: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Send ``data``."""
        self.transport.write(data)

    def cut(self, gently: bool) -> None:
        """Close, ``gently``: after what was written, if that goes within the handshake's time."""
        if self._carrier is None:
            return
        self._carrier = None
        self.transport.unregisterProducer()
        if gently:
            self._arrival.expect(self.transport)
            self.transport.loseConnection()
        else:
            self.transport.abortConnection()

    def _hand_on_gathered(self) -> None:
        gathered, self._gathered = self._gathered, []
        if gathered:
            self._hand_on(b"".join(gathered))

    def _hand_on(self, data: bytes) -> None:
        carrier = self._carrier
        if carrier is not None:
            try:
                carrier.receive(data)
            except Exception:  # noqa: BLE001 - logged; the carrier has lost its place in the bytes and cannot go on
                log.failure("the carrier of a tunnel met an error")
                carrier.close("the node met an error")

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Keep little in the kernel."""
        self.transport.registerProducer(self, True)
        below = self.transport
        while isinstance(below, ProtocolWrapper):
            below = below.transport
        with suppress(AttributeError, OSError):  # it is no TCP, or the system has no such option
            below.getHandle().setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)

    def dataReceived(self, data: bytes) -> None:
        """For the carrier. Records come one by one, and are handed on together at the end of the turn."""
        if not self._arrival.secure:
            self._hand_on(data)
            return
        if not self._gathered:
            self._soon(self._hand_on_gathered)
        self._gathered.append(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """The carrier waits for another."""
        self._hand_on_gathered()
        self._arrival.arrived()
        self._arrival.entrance.leave(self._arrival.host)
        carrier, self._carrier = self._carrier, None
        if carrier is not None:
            carrier.cut()

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        if self._carrier is not None:
            self._carrier.writable(False)

    def resumeProducing(self) -> None:
        if self._carrier is not None:
            self._carrier.writable(True)

    def stopProducing(self) -> None:
        """``connectionLost`` follows."""
