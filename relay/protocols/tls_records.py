"""Speeds up encryption and decryption on established TLS connections.

For both input and output, Twisted calls pyOpenSSL repeatedly until it raises ``WantReadError``. pyOpenSSL allocates a
buffer for every call. This overhead doubles the cost of a small message. ``FastTlsProtocol`` passes the records of an
established connection directly to OpenSSL, and leaves handshakes, errors and closing to Twisted.

OpenSSL's two memory buffers (BIOs) grow to the size of the largest read and write, and never shrink. They are replaced
with empty ones after the handshake and after large messages, so that an idle connection does not keep that memory.

``FastTlsProtocol`` needs the C extension ``relay/wire/_tls.c`` and some private attributes of pyOpenSSL. If either is
missing, listeners use ``PureTlsProtocol``.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from OpenSSL import SSL
from twisted.internet.interfaces import IDelayedCall, ITransport
from twisted.protocols.policies import ProtocolWrapper
from twisted.protocols.tls import TLSMemoryBIOProtocol
from twisted.python.failure import Failure

from relay.wire.speedups import decrypt, encrypt

SMALL_BYTES: Final = 2048
"""After a read or write of more than this many bytes, OpenSSL's buffers are replaced with empty ones."""
SHRINK_AFTER_S: Final = 10.0
"""The delay between a large read or write and the replacement of OpenSSL's buffers.

On a busy connection, the buffers are therefore replaced and regrown at most once in this period.
"""

_lib: Final[Any] = getattr(SSL, "_lib", None)
_ffi: Final[Any] = getattr(SSL, "_ffi", None)
_FUNCTIONS: Final = ("SSL_read", "SSL_write", "BIO_read", "BIO_write", "BIO_get_mem_data", "SSL_get_error")
"""The OpenSSL functions that ``_tls.c`` calls through the members of its ``struct openssl``."""
_BUFFER_FUNCTIONS: Final = ("BIO_new", "BIO_s_mem", "SSL_set_bio")
_HANDLES: Final = ("_ssl", "_into_ssl", "_from_ssl", "_raise_ssl_error")


def _address(pointer: Any) -> int:
    return int(_ffi.cast("uintptr_t", pointer))


def _buffered_bytes(bio: Any) -> int:
    """Return the number of bytes in one of OpenSSL's memory buffers."""
    size: int = _lib.BIO_get_mem_data(bio, _ffi.NULL)
    return size


def function_table() -> Any:
    """Return a C array of OpenSSL's functions, or None if pyOpenSSL lacks the private attributes that we need."""
    connection = SSL.Connection(SSL.Context(SSL.TLS_SERVER_METHOD), None)
    if not all(hasattr(connection, name) for name in _HANDLES):
        return None
    if not all(hasattr(_lib, name) for name in _BUFFER_FUNCTIONS):
        return None
    try:
        return _ffi.new("uintptr_t[]", [_address(getattr(_lib, name)) for name in _FUNCTIONS])
    except AttributeError, TypeError:  # a function is missing, or is not provided through cffi
        return None


_table: Final = None if decrypt is None else function_table()
_Base: Any = TLSMemoryBIOProtocol  # its methods have no type annotations


class PureTlsProtocol(_Base):  # type: ignore[misc]  # see _Base
    """Twisted's TLS protocol, changed only so that a closed connection is freed without the garbage collector."""

    def _tlsShutdownFinished(self, reason: Failure | None) -> None:  # noqa: N802 - Twisted's name
        """Drop the error's traceback, whose frames would keep the connection alive in a reference cycle."""
        if reason is not None and reason.value is not None:
            reason.tb = reason.value.__traceback__ = None
        super()._tlsShutdownFinished(reason)


class FastTlsProtocol(PureTlsProtocol):
    """Twisted's TLS protocol, with a direct path to OpenSSL for application data.

    The base class defines ``__getattr__``, which keeps CPython from optimizing attribute access. The direct path
    therefore reads as few attributes as possible, and keeps them in slots.
    """

    __slots__ = ("_handles", "transport", "wrappedProtocol")

    _shrink_call: IDelayedCall | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.transport: Any = None
        self._handles: bytes | None = None
        """The packed ``struct handles`` for ``_tls.c``, or None while OpenSSL must not be called directly.

        The pointers in it belong to ``_tlsConnection``. It is always None once the connection has started to close.
        """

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
        handles = self._handles
        if handles is None:
            self._receive_indirectly(data)
            return

        if len(data) > SMALL_BYTES and self._shrink_call is None:
            self._shrink_call = self.factory._clock.callLater(SHRINK_AFTER_S, self._shrink)
        plaintext, result = decrypt(handles, data)
        if result <= 0:
            self._handle_read_error(plaintext, result)
        elif plaintext:
            self.wrappedProtocol.dataReceived(plaintext)
        else:
            self._flushSendBIO()  # a record without application data may need a response

    def write(self, data: bytes) -> None:
        """Encrypt and send ``data``."""
        handles = self._handles
        if handles is None:
            super().write(data)
            return

        if len(data) > SMALL_BYTES and self._shrink_call is None:
            self._shrink_call = self.factory._clock.callLater(SHRINK_AFTER_S, self._shrink)
        records, size = encrypt(handles, data)
        if size == len(data):
            self.transport.write(records)
            return

        # A handshake message is incomplete, or there is an error. Twisted buffers the rest or reports the error, and
        # does all writes until the next read.
        self._handles = None
        self.transport.write(records)
        super().write(data[size:])

    def loseConnection(self) -> None:
        """Leave the direct path, and close after the buffered data has been sent."""
        self._handles = None
        super().loseConnection()

    def abortConnection(self) -> None:
        """Leave the direct path, and close immediately."""
        self._handles = None
        super().abortConnection()

    def connectionLost(self, reason: Failure) -> None:
        """Release OpenSSL's objects now, rather than in a later garbage collection."""
        self._handles = None
        if self._shrink_call is not None:
            self._shrink_call.cancel()
            self._shrink_call = None
        super().connectionLost(reason)
        self._producer = None  # It is usually the wrapped protocol, which refers to this one as its transport.

    def _tlsShutdownFinished(self, reason: Failure | None) -> None:  # noqa: N802 - Twisted's name
        self._handles = None
        super()._tlsShutdownFinished(reason)

    def _flushSendBIO(self) -> None:  # noqa: N802 - Twisted's name
        """Send OpenSSL's output. Unlike Twisted's method, this needs no exception to find out that there is none."""
        tls = self._tlsConnection
        size = _buffered_bytes(tls._from_ssl)
        if size:
            self.transport.write(tls.bio_read(size))

    def _receive_indirectly(self, data: bytes) -> None:
        """Let Twisted handle ``data``, and switch to the direct path as soon as that is possible."""
        if self._handshakeDone:
            super().dataReceived(data)
            self._renew_handles()
            return

        tls = self._tlsConnection
        tls.bio_write(data)
        self._checkHandshakeStatus()
        if not self._handshakeDone or self._lostTLSConnection:
            return

        # The first request often arrives with the end of the handshake. Take it back, for the direct path.
        rest = bytearray(_buffered_bytes(tls._into_ssl))
        _lib.BIO_read(tls._into_ssl, _ffi.from_buffer(rest), len(rest))
        if self._appSendBuffer:
            self._unbufferPendingWrites()
        self._flushSendBIO()
        self._renew_handles()
        if rest:
            self.dataReceived(bytes(rest))

    def _shrink(self) -> None:
        self._shrink_call = None
        if self._handles is not None:
            self._renew_handles()

    def _renew_handles(self) -> None:
        """Replace the buffers if they hold no data, and enable the direct path unless Twisted still has work to do."""
        if self._appSendBuffer or self._lostTLSConnection or self.disconnecting:
            return

        tls = self._tlsConnection
        if not _buffered_bytes(tls._into_ssl) and not _buffered_bytes(tls._from_ssl):
            empty_buffers = _lib.BIO_new(_lib.BIO_s_mem()), _lib.BIO_new(_lib.BIO_s_mem())
            if not all(empty_buffers):
                raise MemoryError
            _lib.SSL_set_bio(tls._ssl, *empty_buffers)  # OpenSSL owns them from now on, and frees the old ones
            tls._into_ssl, tls._from_ssl = empty_buffers
        self._handles = struct.pack("4P", *map(_address, (_table, tls._ssl, tls._into_ssl, tls._from_ssl)))

    def _handle_read_error(self, plaintext: bytes, result: int) -> None:
        """Deliver the remaining plaintext, then handle the close or error. ``result`` is what ``SSL_read`` returned."""
        error = SSL.Error([("", "", "a record could not be read")])
        try:
            self._tlsConnection._raise_ssl_error(self._tlsConnection._ssl, result)
        except SSL.Error as raised:
            error = raised.with_traceback(None)  # the traceback would form a reference cycle with this frame

        if plaintext:
            self.wrappedProtocol.dataReceived(plaintext)
        if isinstance(error, SSL.ZeroReturnError):
            self._flushReceiveBIO()  # OpenSSL reports the peer's close_notify again
        else:
            self._tlsShutdownFinished(Failure(error))


TlsProtocol: Final[type[TLSMemoryBIOProtocol]] = PureTlsProtocol if _table is None else FastTlsProtocol
"""The class for a listener's TLS connections."""
