"""The record layer of the secure channel, which encrypts streams and datagrams after the handshake.

See ``docs/reference/transport-protocols.md``. Each direction has its own secret. The encryption key, the IV and the
next secret are derived from it. The sender regularly switches to the next secret (rekeying), so a stolen key cannot
decrypt records that were sent under earlier keys. The period in which one key is used is called an *epoch*::

    stream     length u16 | ciphertext                  top bit of length: a control record (1 rekey, 2 end)
    datagram   epoch u8 · number u56 | ciphertext       epoch: the number of key changes, modulo 256

The nonce is the IV with its last eight bytes XORed with the record number (RFC 8446 section 5.3). The header is
authenticated as associated data. On a stream, both sides count the records instead of transmitting their numbers.
Decryption therefore fails if a record is lost, duplicated or reordered. A datagram carries its number, and the receiver
accepts each number only once.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cryptography.exceptions import InvalidTag

from relay.errors import RemoteProtocolError
from relay.wire.secure import IV_BYTES, KEY_BYTES, SUITES, TAG_BYTES, Suite, expand

RECORD_BYTES_MAX: Final = 16_384
"""The maximum plaintext size of a stream record. A receiver must buffer a whole record to authenticate it."""
LENGTH_BYTES: Final = 2
DATAGRAM_HEAD_BYTES: Final = 8
OVERHEAD_BYTES: Final = DATAGRAM_HEAD_BYTES + TAG_BYTES
"""The bytes that encryption adds to a datagram."""
REKEY_RECORDS: Final = 2**32
"""The maximum number of records per key, well within the AES-GCM limit."""
REKEY_S: Final = 3600.0
"""The maximum lifetime of a key. The I/O layer enforces it by calling ``rekey``."""
REPLAY_WINDOW: Final = 1024
"""The size of the replay window. A datagram whose number is at least this far below the highest one is rejected.

On a long network path, a UDP packet can be overtaken by a few hundred others.
"""

_CONTROL: Final = 0x8000
_REKEY: Final = b"\x01"
_END: Final = b"\x02"
_NUMBER_BITS: Final = 56


class _Keys:
    """The key and IV for one direction and epoch."""

    __slots__ = ("cipher", "iv", "secret", "suite")

    def __init__(self, suite: int, secret: bytes) -> None:
        self.suite = suite
        self.secret = secret
        self.cipher: Suite = SUITES[suite](expand(secret, b"key", KEY_BYTES))
        self.iv = int.from_bytes(expand(secret, b"iv", IV_BYTES))

    def next(self) -> _Keys:
        """Derive the keys of the next epoch."""
        return _Keys(self.suite, expand(self.secret, b"next", KEY_BYTES))


class StreamSealer:
    """Encrypts one direction of a stream, changing the key after ``records_max`` records."""

    __slots__ = ("_keys", "_number", "records_max")

    def __init__(self, suite: int, secret: bytes, records_max: int = REKEY_RECORDS) -> None:
        self._keys = _Keys(suite, secret)
        self._number = 0
        self.records_max = records_max

    def seal(self, data: bytes) -> bytes:
        """Encrypt ``data`` of any length into one or more records."""
        number = self._number
        # Fast path: one record without rekeying. Inlined, because two calls would add 10%.
        if len(data) <= RECORD_BYTES_MAX and number < self.records_max - 1:
            self._number = number + 1
            keys = self._keys
            header = (len(data) + TAG_BYTES).to_bytes(LENGTH_BYTES)
            return header + keys.cipher.encrypt((keys.iv ^ number).to_bytes(IV_BYTES), data, header)

        view = memoryview(data)  # avoids copying large data before the final join
        pieces: list[bytes] = []
        for offset in range(0, len(data) or 1, RECORD_BYTES_MAX):
            # The last number is reserved for the rekey record.
            if self._number >= self.records_max - 1:
                pieces.append(self.rekey())
            pieces += self._seal_record(view[offset : offset + RECORD_BYTES_MAX], 0)
        return b"".join(pieces)

    def rekey(self) -> bytes:
        """Switch to the next keys, and return the control record that announces the change."""
        header, sealed = self._seal_record(_REKEY, _CONTROL)
        self._keys = self._keys.next()
        self._number = 0
        return header + sealed

    def end(self) -> bytes:
        """Return the final record. A receiver that does not get it knows that the stream was truncated."""
        rekeyed = self.rekey() if self._number >= self.records_max - 1 else b""
        return rekeyed + b"".join(self._seal_record(_END, _CONTROL))

    def _seal_record(self, data: bytes | memoryview, control: int) -> tuple[bytes, bytes]:
        """Encrypt one record, and return its header and ciphertext."""
        keys = self._keys
        header = (len(data) + TAG_BYTES | control).to_bytes(LENGTH_BYTES)
        nonce = (keys.iv ^ self._number).to_bytes(IV_BYTES)
        self._number += 1
        return header, keys.cipher.encrypt(nonce, data, header)


class StreamOpener:
    """Decrypts one direction of a stream. ``ended`` is set when the final record arrives."""

    __slots__ = ("_keys", "_number", "_partial_record", "ended")

    def __init__(self, suite: int, secret: bytes) -> None:
        self._keys = _Keys(suite, secret)
        self._number = 0
        self._partial_record = b""
        self.ended = False

    def receive(self, data: bytes) -> Iterator[bytes]:
        """Yield the plaintext of each record that ``data`` completes, buffering at most one incomplete record.

        Raises ``RemoteProtocolError`` at the first invalid record, after which it must not be called again.
        """
        buffer = self._partial_record + data if self._partial_record else data
        offset = 0
        end = len(buffer)
        while end - offset >= LENGTH_BYTES:
            header = buffer[offset : offset + LENGTH_BYTES]
            header_value = int.from_bytes(header)
            length = header_value & ~_CONTROL
            if not TAG_BYTES <= length <= RECORD_BYTES_MAX + TAG_BYTES or self.ended:
                raise RemoteProtocolError("secure channel: a record of a wrong length, or after the end")
            record_end = offset + LENGTH_BYTES + length
            if record_end > end:
                break

            keys = self._keys
            nonce = (keys.iv ^ self._number).to_bytes(IV_BYTES)
            try:
                plain = keys.cipher.decrypt(nonce, buffer[offset + LENGTH_BYTES : record_end], header)
            except InvalidTag:
                raise RemoteProtocolError("secure channel: a record was modified in transit") from None
            self._number += 1
            offset = record_end

            if header_value & _CONTROL:
                self._handle_control(plain)
            else:
                yield plain
        self._partial_record = buffer[offset:]

    def _handle_control(self, content: bytes) -> None:
        if content == _REKEY:
            self._keys = self._keys.next()
            self._number = 0
        elif content == _END:
            self.ended = True
        else:
            raise RemoteProtocolError("secure channel: an unknown control record")


class RekeySchedule:
    """Tells a sender that has no timer when to change its key. The first period starts at the first ``advance``."""

    __slots__ = ("_due_at",)

    def __init__(self) -> None:
        self._due_at: float | None = None

    def advance(self, now_s: float) -> bool:
        """Return whether the key must be changed now, and if so, start the next period."""
        is_due = self._due_at is not None and now_s >= self._due_at
        if is_due or self._due_at is None:
            self._due_at = now_s + REKEY_S
        return is_due


class DatagramSealer:
    """Encrypts datagrams in one direction."""

    __slots__ = ("_epoch", "_keys", "_number", "records_max")

    def __init__(self, suite: int, secret: bytes, records_max: int = REKEY_RECORDS) -> None:
        self._keys = _Keys(suite, secret)
        self._epoch = 0
        self._number = 0
        self.records_max = records_max

    def seal(self, data: bytes, context: bytes = b"") -> bytes:
        """Encrypt one datagram. ``context`` is associated data, which is authenticated but not encrypted."""
        if self._number >= self.records_max:
            self.rekey()
        keys = self._keys
        number = self._number
        header = (self._epoch << _NUMBER_BITS | number).to_bytes(DATAGRAM_HEAD_BYTES)
        self._number = number + 1
        return header + keys.cipher.encrypt((keys.iv ^ number).to_bytes(IV_BYTES), data, header + context)

    def rekey(self) -> None:
        """Switch to the next keys. The receiver detects the change from the epoch."""
        self._keys = self._keys.next()
        self._epoch = (self._epoch + 1) % 256
        self._number = 0


class _ReplayWindow:
    """The keys and replay window of one epoch. Bit n of ``seen`` represents record ``newest - n``."""

    __slots__ = ("keys", "newest", "seen")

    def __init__(self, keys: _Keys) -> None:
        self.keys = keys
        self.newest = -1
        self.seen = 0

    def is_fresh(self, number: int) -> bool:
        """Return whether ``number`` is neither a duplicate nor older than the window."""
        distance = self.newest - number
        return distance < 0 or (distance < REPLAY_WINDOW and not self.seen >> distance & 1)

    def mark(self, number: int) -> None:
        """Record ``number`` as received."""
        ahead = number - self.newest
        if ahead <= 0:
            self.seen |= 1 << -ahead
            return

        if ahead < REPLAY_WINDOW:
            self.seen = (self.seen << ahead | 1) & ((1 << REPLAY_WINDOW) - 1)
        else:
            self.seen = 1  # A jump past the whole window resets it, which keeps the shift bounded.
        self.newest = number


class DatagramOpener:
    """Decrypts datagrams of the previous, current and next epoch.

    The next epoch becomes the current one as soon as one of its datagrams is decrypted successfully.

    ``refused`` counts forged, duplicate and outdated datagrams.
    """

    __slots__ = ("_current", "_epoch", "_next", "_previous", "refused")

    def __init__(self, suite: int, secret: bytes) -> None:
        self._epoch = 0
        self._previous: _ReplayWindow | None = None
        self._current = _ReplayWindow(_Keys(suite, secret))
        self._next: _ReplayWindow | None = None
        self.refused = 0

    def open(self, datagram: bytes, context: bytes = b"") -> bytes | None:
        """Return the plaintext, or None if the datagram is invalid.

        This never raises an exception, because anyone can send an invalid datagram.
        """
        header = datagram[:DATAGRAM_HEAD_BYTES]
        header_value = int.from_bytes(header)
        epoch = header_value >> _NUMBER_BITS
        number = header_value & ((1 << _NUMBER_BITS) - 1)
        window = self._window_for(epoch)
        if len(datagram) < OVERHEAD_BYTES or window is None or not window.is_fresh(number):
            self.refused += 1
            return None

        keys = window.keys
        nonce = (keys.iv ^ number).to_bytes(IV_BYTES)
        try:
            plain = keys.cipher.decrypt(nonce, datagram[DATAGRAM_HEAD_BYTES:], header + context)
        except InvalidTag:
            self.refused += 1
            return None

        window.mark(number)
        if window is self._next:
            self._previous = self._current
            self._current = window
            self._next = None
            self._epoch = (self._epoch + 1) % 256
        return plain

    def _window_for(self, epoch: int) -> _ReplayWindow | None:
        # Fast path: the current epoch.
        if epoch == self._epoch:
            return self._current
        if epoch == (self._epoch + 1) % 256:
            if self._next is None:
                self._next = _ReplayWindow(self._current.keys.next())
            return self._next
        return self._previous if epoch == (self._epoch - 1) % 256 else None
