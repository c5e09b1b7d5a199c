"""Makes each step of a TLS handshake wait until a busy reactor has time for it, and skips it if the client has left.

The expensive step is not always the first. If the server asks for another key share, or the client uses TLS 1.2, the
key exchange follows the client's second message. Among the small reads of established connections, thousands of those
would delay every login until its client had given up.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from twisted.internet.interfaces import IProtocol
from twisted.protocols.tls import TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.protocols.hang_up import has_hung_up


def is_exchanging_keys(tls: Any) -> bool:
    """Return whether the server has yet to send its Finished message.

    After that, the rest of the handshake is cheap, and a client that has closed its side may have sent a request first.
    """
    return tls.getHandle().get_finished() is None


@implementer(IProtocol)
class HandshakeInTurns:
    """Takes the place of ``tls`` on one of the reactor's streams, for as long as ``is_exchanging_keys``."""

    __slots__ = ("_close_setup", "_tls", "_transport")

    def __init__(self, tls: TLSMemoryBIOProtocol) -> None:
        self._tls: Any = tls  # Its methods have no type annotations.
        self._transport: Any = None

    def makeConnection(self, transport: Any) -> None:
        self._transport = transport
        self._close_setup = transport.turn.open_setup()

    def connectionMade(self) -> None:
        """Do nothing, because ``tls`` is already connected."""

    def dataReceived(self, data: bytes) -> None:
        """Pass ``data`` on, now or ahead of the handshakes that have not begun."""
        if self._transport.turn.is_busy():
            self._transport.pauseProducing()
            self._transport.turn.continue_setup(partial(self._take_turn, data))
        else:
            self._pass_on(data)

    def connectionLost(self, reason: Failure) -> None:
        self._close_setup()
        self._tls.connectionLost(reason)

    def _take_turn(self, data: bytes) -> None:
        transport = self._transport
        if has_hung_up(transport):
            transport.abortConnection()
        else:
            transport.resumeProducing()
            self._pass_on(data)

    def _pass_on(self, data: bytes) -> None:
        self._tls.dataReceived(data)
        if self._transport.protocol is self and not is_exchanging_keys(self._tls):
            self._transport.protocol = self._tls
            self._close_setup()
