"""A faster record path for established TLS connections.

Twisted reads and writes through pyOpenSSL until each direction raises ``WantReadError``, and pyOpenSSL allocates a
buffer for every call. Together, that doubles the cost of a small message. ``FastTlsProtocol`` passes the records of an
established connection directly to OpenSSL, and leaves handshakes, errors and closing to Twisted.

It needs pyOpenSSL's private handles. If this version of pyOpenSSL lacks them, or ``RELAY_PURE`` is set, ``TlsProtocol``
is Twisted's own class.
"""

from __future__ import annotations

import os
from typing import Any, Final

from OpenSSL import SSL
from twisted.protocols.tls import TLSMemoryBIOProtocol
from twisted.python.failure import Failure

RECORD_BYTES: Final = 16_384
"""The most plaintext in one record (RFC 8446 section 5.1)."""
_BUFFER_BYTES: Final = 2 * RECORD_BYTES

_lib: Final[Any] = getattr(SSL, "_lib", None)
_ffi: Final[Any] = getattr(SSL, "_ffi", None)
_FUNCTIONS: Final = ("SSL_read", "SSL_write", "BIO_read", "BIO_write", "BIO_get_mem_data", "SSL_get_error")
_HANDLES: Final = ("_ssl", "_into_ssl", "_from_ssl", "_raise_ssl_error")


def has_handles() -> bool:
    """Return whether pyOpenSSL has the private attributes that ``FastTlsProtocol`` uses."""
    connection = SSL.Connection(SSL.Context(SSL.TLS_SERVER_METHOD), None)
    functions = all(hasattr(_lib, name) for name in _FUNCTIONS)
    return _ffi is not None and functions and all(hasattr(connection, name) for name in _HANDLES)


_Base: Any = TLSMemoryBIOProtocol  # its methods have no type annotations


class FastTlsProtocol(_Base):  # type: ignore[misc]  # see _Base
    """Twisted's TLS protocol, with a direct path to OpenSSL for application data."""

    _handles: tuple[Any, Any, Any] | None = None
    """OpenSSL's connection and its input and output buffers, while the direct path may be used."""

    def dataReceived(self, data: bytes) -> None:
        """Decrypt all complete records in ``data``, and pass their contents on in one piece."""
        if self._handles is None or self._lostTLSConnection or self.disconnecting:
            super().dataReceived(data)
            if self._handshakeDone and not self._appSendBuffer and (tls := self._tlsConnection) is not None:
                self._handles = tls._ssl, tls._into_ssl, tls._from_ssl
            return
        ssl, incoming, _ = self._handles
        _lib.BIO_write(incoming, data, len(data))
        pieces = []
        while (size := _lib.SSL_read(ssl, _buffer, _BUFFER_BYTES)) > 0:
            pieces.append(_view[:size])
            if not _lib.BIO_get_mem_data(incoming, _unused):
                break
        code = _lib.SSL_get_error(ssl, size) if size <= 0 else None
        error = None if code in (None, _lib.SSL_ERROR_WANT_READ, _lib.SSL_ERROR_ZERO_RETURN) else self._error(size)
        if pieces:
            self.wrappedProtocol.dataReceived(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if error is not None:
            self._tlsShutdownFinished(error)
        elif code == _lib.SSL_ERROR_ZERO_RETURN:
            self._flushReceiveBIO()  # OpenSSL reports the peer's close_notify again
        elif not pieces:
            self._flushSendBIO()  # a record without application data may need a response

    def write(self, data: bytes) -> None:
        """Encrypt and send ``data``."""
        if self._handles is None or self._lostTLSConnection or self.disconnecting:
            super().write(data)
            return
        ssl, _, outgoing = self._handles
        total = len(data)
        if total > RECORD_BYTES:
            for at in range(0, total, RECORD_BYTES):
                self.write(data[at : at + RECORD_BYTES])
        elif total:
            if (size := _lib.SSL_write(ssl, data, total)) != total:
                # The client has negotiated smaller records (RFC 6066 section 4), a handshake message is incomplete, or
                # there is an error. Twisted sends or buffers the rest, and does all writes until the next read.
                self._handles = None
                super().write(data[max(size, 0) :])
                return
            size = _BUFFER_BYTES
            while size == _BUFFER_BYTES and (size := _lib.BIO_read(outgoing, _buffer, _BUFFER_BYTES)) > 0:
                self.transport.write(_view[:size])

    def connectionLost(self, reason: Failure) -> None:
        """Release OpenSSL's objects now, rather than in a later garbage collection."""
        self._handles = None
        super().connectionLost(reason)

    def _error(self, result: int) -> Failure:
        """Return the error of the OpenSSL call that has just returned ``result``."""
        try:
            self._tlsConnection._raise_ssl_error(self._tlsConnection._ssl, result)
        except SSL.Error:
            return Failure()
        return Failure(SSL.Error([("", "", "a record could not be read")]))


TlsProtocol: type[TLSMemoryBIOProtocol] = TLSMemoryBIOProtocol
"""The class for a listener's TLS connections."""

if has_handles() and not os.environ.get("RELAY_PURE"):
    # Only the reactor's thread uses these, and the contents are copied before any other code runs.
    _buffer, _unused = _ffi.new("char[]", _BUFFER_BYTES), _ffi.new("char **")
    _view = _ffi.buffer(_buffer)
    TlsProtocol = FastTlsProtocol
