"""Encrypts and decrypts the records of an established TLS connection, through pyOpenSSL's private bindings.

For both input and output, Twisted calls pyOpenSSL repeatedly until it raises ``WantReadError``, and pyOpenSSL allocates
a buffer for every call. That triples the cost of a small message. ``RecordLayer`` makes as few calls as it can, and
reuses one buffer.

OpenSSL's two memory buffers (BIOs) grow to the size of the largest read and write, and never shrink. They are
therefore given at most one record's worth of data at a time.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from OpenSSL import SSL

RECORD_BYTES: Final = 16_384
"""The most plaintext in one record."""
_SCRATCH_BYTES: Final = 2 * RECORD_BYTES

_bindings: Final[Any] = SSL
_lib: Final[Any] = _bindings._lib
_ffi: Final[Any] = _bindings._ffi
_NULL: Final[Any] = _ffi.NULL
_bio_get_mem_data: Final[Any] = _lib.BIO_get_mem_data
_bio_read: Final[Any] = _lib.BIO_read
_bio_write: Final[Any] = _lib.BIO_write
_ssl_read: Final[Any] = _lib.SSL_read
_ssl_write: Final[Any] = _lib.SSL_write

# OpenSSL runs without the GIL, so reactors in different threads must not share a scratch buffer.
_per_thread: Final = threading.local()


class RecordLayer:
    """Passes the application data of a pyOpenSSL connection directly to OpenSSL.

    Attributes:
        read_error: Why nothing more can be decrypted, or None. It is a ``ZeroReturnError`` after the peer's
            close_notify.
    """

    __slots__ = ("_connection", "_incoming", "_outgoing", "_scratch", "_scratch_view", "_ssl", "read_error")

    def __init__(self, connection: Any) -> None:
        self.read_error: SSL.Error | None = None
        self._connection = connection  # It owns the memory behind the three pointers.
        self._ssl = connection._ssl
        self._incoming = connection._into_ssl
        self._outgoing = connection._from_ssl

        if not hasattr(_per_thread, "scratch"):
            _per_thread.scratch = _ffi.new("char[]", _SCRATCH_BYTES)
            _per_thread.scratch_view = _ffi.buffer(_per_thread.scratch)
        self._scratch = _per_thread.scratch
        self._scratch_view = _per_thread.scratch_view

    def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext of the records that ``data`` completes. Check ``read_error`` afterwards."""
        size = len(data)
        if size > RECORD_BYTES:
            return self._decrypt_in_pieces(data)
        if size and _bio_write(self._incoming, data, size) != size:
            raise MemoryError

        plaintext = self._read_record()
        # Asking the buffer is cheaper than a read that would only report the lack of input.
        if not plaintext or not _bio_get_mem_data(self._incoming, _NULL):
            return plaintext

        pieces = []
        while plaintext:
            pieces.append(plaintext)
            plaintext = self._read_record()
        return b"".join(pieces)

    def encrypt(self, data: bytes) -> tuple[bytes, int]:
        """Return the records for ``data``, and the number of its bytes that they contain.

        OpenSSL accepts only a part if a handshake message is incomplete, or after an error.
        """
        size = len(data)
        if size > RECORD_BYTES:
            return self._encrypt_from(data, 0)

        accepted: int = _ssl_write(self._ssl, data, size) if size else 0
        if accepted == size:
            return self.take_output(), size
        if accepted > 0:  # The peer has asked for small records.
            return self._encrypt_from(data, accepted)
        return b"", 0

    def take_output(self) -> bytes:
        """Remove and return the bytes that OpenSSL has produced for the peer."""
        return self._empty_buffer(self._outgoing)

    def take_input(self) -> bytes:
        """Remove and return the received bytes that OpenSSL has not yet read."""
        return self._empty_buffer(self._incoming)

    def shrink_buffers(self) -> None:
        """Replace OpenSSL's memory buffers with new ones, unless they hold data."""
        if _bio_get_mem_data(self._incoming, _NULL) or _bio_get_mem_data(self._outgoing, _NULL):
            return

        incoming = _lib.BIO_new(_lib.BIO_s_mem())
        outgoing = _lib.BIO_new(_lib.BIO_s_mem())
        if not incoming or not outgoing:
            _lib.BIO_free(incoming)
            _lib.BIO_free(outgoing)
            raise MemoryError
        _lib.SSL_set_bio(self._ssl, incoming, outgoing)  # OpenSSL owns them from now on, and frees the old ones.
        self._incoming = self._connection._into_ssl = incoming
        self._outgoing = self._connection._from_ssl = outgoing

    def _read_record(self) -> bytes:
        """Return the plaintext of the next record, or nothing if it is incomplete or cannot be read."""
        result: int = _ssl_read(self._ssl, self._scratch, _SCRATCH_BYTES)
        if result > 0:
            plaintext: bytes = self._scratch_view[:result]
            return plaintext
        if _lib.SSL_get_error(self._ssl, result) != _lib.SSL_ERROR_WANT_READ:
            self.read_error = self._describe_error(result)
        return b""

    def _describe_error(self, result: int) -> SSL.Error:
        """Return pyOpenSSL's exception for the result of a failed call, which also empties OpenSSL's error queue."""
        try:
            self._connection._raise_ssl_error(self._ssl, result)
        except SSL.Error as error:
            return error.with_traceback(None)  # The traceback would form a reference cycle with this object.
        return SSL.Error([("", "", "a record could not be read")])

    def _decrypt_in_pieces(self, data: bytes) -> bytes:
        pieces = []
        for start in range(0, len(data), RECORD_BYTES):
            pieces.append(self.decrypt(data[start : start + RECORD_BYTES]))
            if self.read_error is not None:
                break
        return b"".join(pieces)

    def _encrypt_from(self, data: bytes, offset: int) -> tuple[bytes, int]:
        """Encrypt ``data`` one record at a time. OpenSSL has already accepted its first ``offset`` bytes."""
        records = []
        pointer = _ffi.from_buffer(data)
        while offset < len(data):
            accepted: int = _ssl_write(self._ssl, pointer + offset, min(len(data) - offset, RECORD_BYTES))
            if accepted <= 0:
                break
            offset += accepted
            records.append(self.take_output())
        return b"".join(records), offset

    def _empty_buffer(self, bio: Any) -> bytes:
        content = b""
        size = _SCRATCH_BYTES
        while size == _SCRATCH_BYTES:
            size = _bio_read(bio, self._scratch, _SCRATCH_BYTES)
            if size > 0:
                piece: bytes = self._scratch_view[:size]
                content = content + piece if content else piece
        return content
