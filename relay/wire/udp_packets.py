"""The datagram formats of relay over UDP, and the stateless cookies that validate a client's address.

See ``docs/reference/transport-protocols.md``. The first byte of a datagram is its type. The other fields follow in this
order, with their sizes in bytes in parentheses:

    01 hello    version (1), nonce (8), cookie (24), length of ``secure`` (2), ``secure``, zero padding
    02 retry    nonce (8), cookie (24)
    03 accept   nonce (8), connection ID (8), length of ``secure`` (2), ``secure``
    04 packet   connection ID (8), content
    05 finish   connection ID (8), ``secure``
    06 gone     connection ID (8)

``secure`` is a handshake message of the secure channel, which encrypts the connection.
"""

from __future__ import annotations

import hmac
from typing import Final

import msgspec

from relay.errors import RemoteProtocolError

HELLO: Final = 1
RETRY: Final = 2
ACCEPT: Final = 3
PACKET: Final = 4
FINISH: Final = 5
GONE: Final = 6

VERSION: Final = 1
NONCE_BYTES: Final = 8
CONNECTION_BYTES: Final = 8
HEAD_BYTES: Final = 1 + CONNECTION_BYTES
"""The size of the unencrypted header before a packet's content."""
HELLO_BYTES_MIN: Final = 256
"""The minimum size of a hello datagram. Shorter ones are ignored.

This ensures that no reply is larger than its request, so the server cannot be used for an amplification attack.
"""
MTU_BYTES_DEFAULT: Final = 1200
"""The default datagram size. It fits every network path that can carry QUIC (RFC 9000 section 14)."""

SEAL_BYTES: Final = 24
"""The bytes that the secure channel adds to a packet (``relay.wire.secure_records.OVERHEAD_BYTES``)."""

COOKIE_MAC_BYTES: Final = 16
COOKIE_BYTES: Final = COOKIE_MAC_BYTES + 8
COOKIE_S: Final = 10.0
"""The lifetime of a cookie, enough for a few retransmissions of the hello."""
NO_COOKIE: Final = bytes(COOKIE_BYTES)


class Hello(msgspec.Struct, frozen=True):
    """A client's first datagram. ``secure`` starts the secure channel's handshake, or is b'' for no encryption."""

    nonce: bytes
    cookie: bytes = NO_COOKIE
    secure: bytes = b""


class Accept(msgspec.Struct, frozen=True):
    """The server's reply that establishes a connection."""

    nonce: bytes
    connection: bytes
    secure: bytes = b""


def encode_hello(hello: Hello, mtu_bytes: int = MTU_BYTES_DEFAULT) -> bytes:
    """Encode a hello, padded to the MTU so that a path with a smaller MTU is detected immediately."""
    unpadded = bytes((HELLO, VERSION)) + hello.nonce + hello.cookie + len(hello.secure).to_bytes(2) + hello.secure
    return unpadded.ljust(max(mtu_bytes, HELLO_BYTES_MIN), b"\0")


def decode_hello(data: bytes) -> Hello:
    """Decode a hello. Raises ``RemoteProtocolError`` if it is invalid, too short or of an unsupported version."""
    cookie_start = 2 + NONCE_BYTES
    length_start = cookie_start + COOKIE_BYTES
    if len(data) < HELLO_BYTES_MIN or data[0] != HELLO or data[1] < VERSION:
        raise RemoteProtocolError("no hello")
    secure_start = length_start + 2
    end = secure_start + int.from_bytes(data[length_start:secure_start])
    if end > len(data):
        raise RemoteProtocolError("a hello that is cut off")
    return Hello(data[2:cookie_start], data[cookie_start:length_start], data[secure_start:end])


def encode_retry(nonce: bytes, cookie: bytes) -> bytes:
    """Encode the reply to a hello that has no valid cookie."""
    return bytes((RETRY,)) + nonce + cookie


def decode_retry(data: bytes) -> tuple[bytes, bytes]:
    """Decode a retry into its nonce and cookie. Raises ``RemoteProtocolError``."""
    if len(data) != 1 + NONCE_BYTES + COOKIE_BYTES:
        raise RemoteProtocolError("no retry")
    return data[1 : 1 + NONCE_BYTES], data[1 + NONCE_BYTES :]


def encode_accept(accept: Accept) -> bytes:
    """Encode the reply to a hello that has a valid cookie."""
    return bytes((ACCEPT,)) + accept.nonce + accept.connection + len(accept.secure).to_bytes(2) + accept.secure


def decode_accept(data: bytes) -> Accept:
    """Decode an accept datagram. Raises ``RemoteProtocolError``."""
    connection_start = 1 + NONCE_BYTES
    length_start = connection_start + CONNECTION_BYTES
    secure_start = length_start + 2
    secure = data[secure_start:]
    if len(data) < secure_start or len(secure) != int.from_bytes(data[length_start:secure_start]):
        raise RemoteProtocolError("no accept")
    return Accept(data[1:connection_start], data[connection_start:length_start], secure)


class Cookies:
    """Issues and verifies cookies, which prove that a client can receive datagrams at its address.

    The server needs no per-client state to verify one. ``secret`` is 32 random bytes per process. ``address`` is any
    byte string that identifies the sender, and ``now`` is monotonic time in seconds.
    """

    __slots__ = ("_secret",)

    def __init__(self, secret: bytes) -> None:
        self._secret = secret

    def make(self, address: bytes, nonce: bytes, now: float) -> bytes:
        """Return a cookie for the client that sent ``nonce`` from ``address``."""
        timestamp = int(now * 1000).to_bytes(8)
        return self._mac(address, nonce, timestamp) + timestamp

    def good(self, cookie: bytes, address: bytes, nonce: bytes, now: float) -> bool:
        """Return whether ``cookie`` was issued for this address and nonce within the last ``COOKIE_S`` seconds."""
        mac = cookie[:COOKIE_MAC_BYTES]
        timestamp = cookie[COOKIE_MAC_BYTES:]
        age_s = now - int.from_bytes(timestamp) / 1000
        return -1 <= age_s <= COOKIE_S and hmac.compare_digest(mac, self._mac(address, nonce, timestamp))

    def _mac(self, address: bytes, nonce: bytes, timestamp: bytes) -> bytes:
        return hmac.digest(self._secret, nonce + timestamp + address, "sha256")[:COOKIE_MAC_BYTES]
