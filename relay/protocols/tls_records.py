"""A faster record path for established TLS connections.

Twisted reads and writes through pyOpenSSL until each direction raises ``WantReadError``, and pyOpenSSL allocates a
buffer for every call. Together, that doubles the cost of a small message. ``FastTlsProtocol`` passes the records of an
established connection directly to OpenSSL, and leaves handshakes, errors and closing to Twisted.

It needs ``relay/wire/_tls.c`` and pyOpenSSL's private handles. Without either, ``TlsProtocol`` is Twisted's own class.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from OpenSSL import SSL
from twisted.protocols.tls import TLSMemoryBIOProtocol
from twisted.python.failure import Failure

from relay.wire.speedups import decrypt, encrypt

_lib: Final[Any] = getattr(SSL, "_lib", None)
_ffi: Final[Any] = getattr(SSL, "_ffi", None)
_FUNCTIONS: Final = ("SSL_read", "SSL_write", "BIO_read", "BIO_write", "BIO_get_mem_data", "SSL_get_error")
"""The members of ``struct openssl`` in ``_tls.c``."""
_HANDLES: Final = ("_ssl", "_into_ssl", "_from_ssl", "_raise_ssl_error")


def _address(pointer: Any) -> int:
    return int(_ffi.cast("uintptr_t", pointer))


def function_table() -> Any:
    """Return a C array of OpenSSL's functions, or None if pyOpenSSL lacks the private attributes that we need."""
    connection = SSL.Connection(SSL.Context(SSL.TLS_SERVER_METHOD), None)
    if not all(hasattr(connection, name) for name in _HANDLES):
        return None
    try:
        return _ffi.new("uintptr_t[]", [_address(getattr(_lib, name)) for name in _FUNCTIONS])
    except (AttributeError, TypeError):  # a function is missing, or is not provided through cffi
        return None


_table: Final = None if decrypt is None else function_table()
_Base: Any = TLSMemoryBIOProtocol  # its methods have no type annotations


class FastTlsProtocol(_Base):  # type: ignore[misc]  # see _Base
    """Twisted's TLS protocol, with a direct path to OpenSSL for application data."""

    _handles: bytes | None = None
    """A ``struct handles`` of ``_tls.c``, while the direct path may be used. ``_tlsConnection`` owns its pointers."""

    def dataReceived(self, data: bytes) -> None:
        """Decrypt all complete records in ``data``, and pass their contents on in one piece."""
        if self._handles is None or self._lostTLSConnection or self.disconnecting:
            super().dataReceived(data)
            if self._handshakeDone and not self._appSendBuffer and (tls := self._tlsConnection) is not None:
                self._handles = struct.pack("4P", *map(_address, (_table, tls._ssl, tls._into_ssl, tls._from_ssl)))
            return
        plain, result = decrypt(self._handles, data)
        if result <= 0:
            self._ended(plain, result)
        elif plain:
            self.wrappedProtocol.dataReceived(plain)
        else:
            self._flushSendBIO()  # a record without application data may need a response

    def write(self, data: bytes) -> None:
        """Encrypt and send ``data``."""
        if self._handles is None or self._lostTLSConnection or self.disconnecting:
            super().write(data)
            return
        records, size = encrypt(self._handles, data)
        if size == len(data):
            self.transport.write(records)
            return
        # A handshake message is incomplete, or there is an error. Twisted buffers the rest or reports the error, and
        # does all writes until the next read.
        self._handles = None
        self.transport.write(records)
        super().write(data[size:])

    def connectionLost(self, reason: Failure) -> None:
        """Release OpenSSL's objects now, rather than in a later garbage collection."""
        self._handles = None
        super().connectionLost(reason)

    def _ended(self, plain: bytes, result: int) -> None:
        """Deliver the last plaintext, and handle the close or error for which ``SSL_read`` returned ``result``."""
        error = Failure(SSL.Error([("", "", "a record could not be read")]))
        try:
            self._tlsConnection._raise_ssl_error(self._tlsConnection._ssl, result)
        except SSL.Error:
            error = Failure()
        if plain:
            self.wrappedProtocol.dataReceived(plain)
        if error.check(SSL.ZeroReturnError):
            self._flushReceiveBIO()  # OpenSSL reports the peer's close_notify again
        else:
            self._tlsShutdownFinished(error)


TlsProtocol: Final[type[TLSMemoryBIOProtocol]] = TLSMemoryBIOProtocol if _table is None else FastTlsProtocol
"""The class for a listener's TLS connections."""
