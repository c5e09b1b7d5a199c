"""The TLS protocol of a listener's connections.

``TlsProtocol`` passes the records of an established connection to a ``RecordLayer``, which is much cheaper than
Twisted's own path. It leaves handshakes, errors and closing to Twisted.

OpenSSL's memory buffers are replaced with empty ones after the handshake and after large messages, so that an idle
connection does not keep their memory.
"""

from __future__ import annotations

from typing import Any, Final

from OpenSSL import SSL
from twisted.internet.interfaces import IDelayedCall, ITransport
from twisted.protocols.policies import ProtocolWrapper
from twisted.protocols.tls import TLSMemoryBIOProtocol
from twisted.python.failure import Failure

from relay.protocols.record_layer import RecordLayer

SMALL_BYTES: Final = 2048
"""After a read or write of more than this many bytes, OpenSSL's buffers are replaced with empty ones."""
SHRINK_AFTER_S: Final = 10.0
"""The delay between a large read or write and the replacement of OpenSSL's buffers.

On a busy connection, the buffers are therefore replaced and regrown at most once in this period.
"""

_Base: Any = TLSMemoryBIOProtocol  # its methods have no type annotations


class TlsProtocol(_Base):  # type: ignore[misc]  # see _Base
    """Twisted's TLS protocol, with a direct path to OpenSSL for application data."""

    _shrink_call: IDelayedCall | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.transport: Any = None
        self._records: RecordLayer | None = None
        """The direct path, or None while Twisted must handle the data, as it must once the connection is closing."""

    def makeConnection(self, transport: ITransport) -> None:
        """Prepare for a client's handshake.

        This skips two steps of Twisted's method that have no effect on a server: declaring each of the transport's
        interfaces separately, and trying the handshake before any data has arrived.
        """
        self._tlsConnection = self.factory._creatorCallable(self)
        self._appSendBuffer: list[bytes] = []
        ProtocolWrapper.makeConnection(self, transport)

    def dataReceived(self, data: bytes) -> None:
        """Decrypt all complete records in ``data``, and pass their contents on in one piece."""
        records = self._records
        if records is None:
            self._receive_indirectly(data)
            return

        if len(data) > SMALL_BYTES and self._shrink_call is None:
            self._shrink_call = self.factory._clock.callLater(SHRINK_AFTER_S, self._shrink)
        plaintext = records.decrypt(data)
        if records.read_error is not None:
            self._handle_read_error(plaintext, records.read_error)
        elif plaintext:
            self.wrappedProtocol.dataReceived(plaintext)
        else:
            self._flushSendBIO()  # a record without application data may need a response

    def write(self, data: bytes) -> None:
        """Encrypt and send ``data``."""
        records = self._records
        if records is None:
            super().write(data)
            return

        if len(data) > SMALL_BYTES and self._shrink_call is None:
            self._shrink_call = self.factory._clock.callLater(SHRINK_AFTER_S, self._shrink)
        ciphertext, size = records.encrypt(data)
        if size == len(data):
            self.transport.write(ciphertext)
            return

        # A handshake message is incomplete, or there is an error. Twisted buffers the rest or reports the error, and
        # does all writes until the next read.
        self._records = None
        self.transport.write(ciphertext)
        super().write(data[size:])

    def loseConnection(self) -> None:
        """Leave the direct path, and close after the buffered data has been sent."""
        self._records = None
        super().loseConnection()

    def abortConnection(self) -> None:
        """Leave the direct path, and close immediately."""
        self._records = None
        super().abortConnection()

    def connectionLost(self, reason: Failure) -> None:
        """Release OpenSSL's objects now, rather than in a later garbage collection."""
        self._records = None
        if self._shrink_call is not None:
            self._shrink_call.cancel()
            self._shrink_call = None
        super().connectionLost(reason)
        self._producer = None  # It is usually the wrapped protocol, which refers to this one as its transport.

    def _tlsShutdownFinished(self, reason: Failure | None) -> None:  # noqa: N802 - Twisted's name
        """Drop the error's traceback, whose frames would keep the connection alive in a reference cycle."""
        self._records = None
        if reason is not None and reason.value is not None:
            reason.tb = reason.value.__traceback__ = None
        super()._tlsShutdownFinished(reason)

    def _flushSendBIO(self) -> None:  # noqa: N802 - Twisted's name
        """Send OpenSSL's output. Unlike Twisted's method, this needs no exception to find out that there is none."""
        records = self._records or RecordLayer(self._tlsConnection)
        output = records.take_output()
        if output:
            self.transport.write(output)

    def _receive_indirectly(self, data: bytes) -> None:
        """Let Twisted handle ``data``, and switch to the direct path as soon as that is possible."""
        if self._handshakeDone:
            super().dataReceived(data)
            self._enter_direct_path()
            return

        self._tlsConnection.bio_write(data)
        self._checkHandshakeStatus()
        if not self._handshakeDone or self._lostTLSConnection:
            return

        # The first request often arrives with the end of the handshake. Take it back, for the direct path.
        rest = RecordLayer(self._tlsConnection).take_input()
        if self._appSendBuffer:
            self._unbufferPendingWrites()
        self._flushSendBIO()
        self._enter_direct_path()
        if rest:
            self.dataReceived(rest)

    def _enter_direct_path(self) -> None:
        """Shrink the buffers and enable the direct path, unless Twisted still has work to do."""
        if self._appSendBuffer or self._lostTLSConnection or self.disconnecting:
            return
        self._records = RecordLayer(self._tlsConnection)
        self._records.shrink_buffers()

    def _shrink(self) -> None:
        self._shrink_call = None
        if self._records is not None:
            self._records.shrink_buffers()

    def _handle_read_error(self, plaintext: bytes, error: SSL.Error) -> None:
        """Deliver the plaintext that preceded the peer's close or an error, and then end the connection."""
        if plaintext:
            self.wrappedProtocol.dataReceived(plaintext)
        if isinstance(error, SSL.ZeroReturnError):
            self._flushReceiveBIO()  # OpenSSL reports the peer's close_notify again
        else:
            self._tlsShutdownFinished(Failure(error))
