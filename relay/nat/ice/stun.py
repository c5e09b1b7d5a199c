"""Encodes, decodes and authenticates STUN messages (RFC 8489), including the TURN and ICE attributes.

::

    type u16 · length u16 · cookie 2112A442 · transaction id, 12 bytes · attributes
    attribute: type u16 · length u16 · value, padded to 4 bytes

The type field interleaves the bits of the method with the two bits of the message class, C1 and C0:
``method bits 11-7 · C1 · method bits 6-4 · C0 · method bits 3-0``. In "XOR-…" attributes, the port and address are
XORed with the cookie and transaction ID.

MESSAGE-INTEGRITY is an HMAC of the preceding bytes, with the length field set as if the message ended after it.
FINGERPRINT is a CRC of the preceding bytes and comes last. Other attributes after MESSAGE-INTEGRITY are ignored.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
import zlib
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final

import attrs

from relay.errors import RemoteProtocolError

HostPort = tuple[str, int]
"""A numeric IP address and a port."""

COOKIE: Final = b"\x21\x12\xa4\x42"
HEADER: Final = struct.Struct(">HH4s12s")
ATTRIBUTE: Final = struct.Struct(">HH")
TRANSACTION_BYTES: Final = 12
MESSAGE_BYTES_MAX: Final = 1280
"""The size limit for messages other than TURN data. It is small enough for the MTU of any network path."""
ATTRIBUTES_MAX: Final = 128
"""The maximum number of attributes in a message.

A datagram has room for 16,000 attributes, so this limits the work of parsing an unauthenticated message.
"""
FINGERPRINT_XOR: Final = 0x5354554E

BINDING: Final = 0x001
ALLOCATE: Final = 0x003
REFRESH: Final = 0x004
SEND: Final = 0x006
DATA_METHOD: Final = 0x007
CREATE_PERMISSION: Final = 0x008
CHANNEL_BIND: Final = 0x009

REQUEST: Final = 0
INDICATION: Final = 1
SUCCESS: Final = 2
ERROR: Final = 3

MAPPED_ADDRESS: Final = 0x0001
CHANGE_REQUEST: Final = 0x0003
USERNAME: Final = 0x0006
MESSAGE_INTEGRITY: Final = 0x0008
ERROR_CODE: Final = 0x0009
UNKNOWN_ATTRIBUTES: Final = 0x000A
CHANNEL_NUMBER: Final = 0x000C
LIFETIME: Final = 0x000D
XOR_PEER_ADDRESS: Final = 0x0012
DATA: Final = 0x0013
REALM: Final = 0x0014
NONCE: Final = 0x0015
XOR_RELAYED_ADDRESS: Final = 0x0016
REQUESTED_ADDRESS_FAMILY: Final = 0x0017
EVEN_PORT: Final = 0x0018
REQUESTED_TRANSPORT: Final = 0x0019
XOR_MAPPED_ADDRESS: Final = 0x0020
RESERVATION_TOKEN: Final = 0x0022
PRIORITY: Final = 0x0024
USE_CANDIDATE: Final = 0x0025
RESPONSE_PORT: Final = 0x0027
SOFTWARE: Final = 0x8022
FINGERPRINT: Final = 0x8028
ICE_CONTROLLED: Final = 0x8029
ICE_CONTROLLING: Final = 0x802A
RESPONSE_ORIGIN: Final = 0x802B
OTHER_ADDRESS: Final = 0x802C
ADDRESS_PROOF: Final = 0xD2A1
"""relay's own attribute: a call ID in a request, and a proof in the response (``relay.nat.address_proofs``)."""

OPTIONAL: Final = 0x8000
"""The lowest number of an optional attribute.

A receiver may ignore an optional attribute that it does not know. It must reject a request that contains an unknown
attribute with a lower number.
"""

BAD_REQUEST: Final = 400
UNKNOWN_ATTRIBUTE: Final = 420


@attrs.frozen
class StunMessage:
    """A STUN message.

    Attributes:
        attributes: Maps attribute numbers to values. If an attribute is repeated, only its first value is kept. The
            exception is XOR-PEER-ADDRESS, whose values are collected in a list. Depending on the attribute, a value is
            a (host, port) pair, a str, an int, a tuple of numbers, or a (code, reason) pair for an error. The value of
            a flag is True, and the value of an unknown attribute is bytes.
        signed_bytes: The number of bytes that MESSAGE-INTEGRITY covers, or 0 if it is absent.
    """

    method: int
    kind: int
    transaction: bytes
    attributes: dict[int, Any] = attrs.field(factory=dict)
    signed_bytes: int = 0


# --- values of attributes --------------------------------------------------------------------------------------------


def _write_address(host_port: HostPort, transaction: bytes) -> bytes:
    address = ip_address(host_port[0])
    return struct.pack(">xBH", 1 if address.version == 4 else 2, host_port[1]) + address.packed


def _read_address(value: bytes, transaction: bytes) -> HostPort:
    family, port = struct.unpack_from(">xBH", value)
    packed = value[4:]
    if (family, len(packed)) not in ((1, 4), (2, 16)):
        raise ValueError(f"an address of family {family} with {len(packed)} bytes")
    return str(IPv4Address(packed) if family == 1 else IPv6Address(packed)), port


def _xor(value: bytes, transaction: bytes) -> bytes:
    """XOR a port and address with the cookie and transaction ID. This both encodes and decodes them."""
    mask = COOKIE + transaction
    mixed = bytes(byte ^ mask_byte for byte, mask_byte in zip(value[2:4] + value[4:], mask[:2] + mask, strict=False))
    return value[:2] + mixed


def _write_xor_address(address: HostPort, transaction: bytes) -> bytes:
    return _xor(_write_address(address, transaction), transaction)


def _read_xor_address(value: bytes, transaction: bytes) -> HostPort:
    return _read_address(_xor(value, transaction), transaction)


def _write_error(error: tuple[int, str], transaction: bytes) -> bytes:
    code, reason = error
    return struct.pack(">HBB", 0, code // 100, code % 100) + reason.encode()


def _read_error(value: bytes, transaction: bytes) -> tuple[int, str]:
    _, hundreds, rest = struct.unpack_from(">HBB", value)
    return (hundreds & 7) * 100 + rest, value[4:].decode()


def _integer_codec(format_code: str) -> tuple[Write, Read]:
    layout = struct.Struct(f">{format_code}")
    return (lambda value, _: layout.pack(value)), (lambda value, _: layout.unpack(value)[0])


Write = Callable[[Any, bytes], bytes]
"""Encodes an attribute value, given the transaction ID."""
Read = Callable[[bytes, bytes], Any]
"""Decodes an attribute value, given the transaction ID. Raises ``ValueError`` or ``struct.error``."""

TEXT: Final[tuple[Write, Read]] = (lambda value, _: value.encode()), (lambda value, _: value.decode())
PLAIN_ADDRESS: Final[tuple[Write, Read]] = _write_address, _read_address
XOR_ADDRESS: Final[tuple[Write, Read]] = _write_xor_address, _read_xor_address
BYTES: Final[tuple[Write, Read]] = (lambda value, _: value), (lambda value, _: value)

CODECS: Final[dict[int, tuple[Write, Read]]] = {
    MAPPED_ADDRESS: PLAIN_ADDRESS,
    CHANGE_REQUEST: _integer_codec("I"),
    USERNAME: TEXT,
    MESSAGE_INTEGRITY: BYTES,
    ERROR_CODE: (_write_error, _read_error),
    UNKNOWN_ATTRIBUTES: (
        lambda value, _: struct.pack(f">{len(value)}H", *value),
        lambda value, _: struct.unpack(f">{len(value) // 2}H", value),
    ),
    REALM: TEXT,
    NONCE: TEXT,
    XOR_MAPPED_ADDRESS: XOR_ADDRESS,
    PRIORITY: _integer_codec("I"),
    USE_CANDIDATE: ((lambda value, _: b""), (lambda value, _: True)),
    SOFTWARE: TEXT,
    FINGERPRINT: _integer_codec("I"),
    ICE_CONTROLLED: _integer_codec("Q"),
    ICE_CONTROLLING: _integer_codec("Q"),
    RESPONSE_ORIGIN: PLAIN_ADDRESS,
    OTHER_ADDRESS: PLAIN_ADDRESS,
    RESPONSE_PORT: _integer_codec("Hxx"),
    CHANNEL_NUMBER: _integer_codec("Hxx"),
    LIFETIME: _integer_codec("I"),
    XOR_PEER_ADDRESS: XOR_ADDRESS,
    DATA: BYTES,
    XOR_RELAYED_ADDRESS: XOR_ADDRESS,
    REQUESTED_ADDRESS_FAMILY: _integer_codec("Bxxx"),
    EVEN_PORT: _integer_codec("B"),
    REQUESTED_TRANSPORT: _integer_codec("Bxxx"),
    RESERVATION_TOKEN: BYTES,
    ADDRESS_PROOF: BYTES,
}
"""The encoder and decoder of each supported attribute."""


# --- messages --------------------------------------------------------------------------------------------------------


def is_stun(datagram: bytes) -> bool:
    """Return whether a datagram looks like STUN, to separate it from other protocols on the same port."""
    return len(datagram) >= HEADER.size and datagram[0] < 0x40 and datagram[4:8] == COOKIE


def encode(message: StunMessage, key: bytes = b"", fingerprint: bool = True) -> bytes:
    """Encode ``message``, adding MESSAGE-INTEGRITY if ``key`` is given."""
    body = b""
    for number, value in message.attributes.items():
        if number == XOR_PEER_ADDRESS:
            for address in value:
                body += _encode_attribute(number, address, message.transaction)
        else:
            body += _encode_attribute(number, value, message.transaction)

    if key:
        header = _encode_header(message, len(body) + ATTRIBUTE.size + hashlib.sha1().digest_size)
        body += _encode_attribute(MESSAGE_INTEGRITY, _integrity(header + body, key), b"")
    if fingerprint:
        header = _encode_header(message, len(body) + ATTRIBUTE.size + 4)
        body += _encode_attribute(FINGERPRINT, zlib.crc32(header + body) ^ FINGERPRINT_XOR, b"")
    return _encode_header(message, len(body)) + body


def decode(datagram: bytes, bytes_max: int = MESSAGE_BYTES_MAX) -> StunMessage:
    """Decode a STUN message. Raises ``RemoteProtocolError`` if it is invalid."""
    if not is_stun(datagram) or len(datagram) > bytes_max:
        raise RemoteProtocolError("not a STUN message")
    type_, length, _, transaction = HEADER.unpack_from(datagram)
    if length != len(datagram) - HEADER.size or length % 4:
        raise RemoteProtocolError(f"a STUN message of {len(datagram)} bytes names a length of {length}")
    method = (type_ & 0x3E00) >> 2 | (type_ & 0xE0) >> 1 | type_ & 0xF
    kind = (type_ & 0x100) >> 7 | (type_ & 0x10) >> 4

    attributes: dict[int, Any] = {}
    signed_bytes = count = 0
    offset = HEADER.size
    while offset < len(datagram):
        count += 1
        if count > ATTRIBUTES_MAX or FINGERPRINT in attributes:
            raise RemoteProtocolError(f"more than {ATTRIBUTES_MAX} STUN attributes, or one behind the fingerprint")
        number, size = ATTRIBUTE.unpack_from(datagram, offset)
        value = datagram[offset + ATTRIBUTE.size : offset + ATTRIBUTE.size + size]
        if len(value) != size:
            raise RemoteProtocolError(f"STUN attribute {number:#06x} is cut off")
        if number == FINGERPRINT and zlib.crc32(datagram[:offset]) ^ FINGERPRINT_XOR != int.from_bytes(value, "big"):
            raise RemoteProtocolError("a STUN fingerprint is wrong")

        if number == XOR_PEER_ADDRESS and not signed_bytes:
            attributes.setdefault(number, []).append(_decode_value(number, value, transaction))
        elif number not in attributes and (not signed_bytes or number == FINGERPRINT):
            attributes[number] = _decode_value(number, value, transaction)
            if number == MESSAGE_INTEGRITY:
                signed_bytes = offset
        offset += ATTRIBUTE.size + size + -size % 4
    return StunMessage(method, kind, transaction, attributes, signed_bytes)


def is_signed(datagram: bytes, message: StunMessage, key: bytes) -> bool:
    """Return whether ``message``, decoded from ``datagram``, was signed with ``key``."""
    if not message.signed_bytes:
        return False
    header = datagram[:2] + (message.signed_bytes + ATTRIBUTE.size).to_bytes(2, "big") + datagram[4 : HEADER.size]
    expected = _integrity(header + datagram[HEADER.size : message.signed_bytes], key)
    return hmac.compare_digest(expected, message.attributes[MESSAGE_INTEGRITY])


def unknown_attributes(message: StunMessage) -> tuple[int, ...]:
    """Return the numbers of the message's attributes that are mandatory but not supported by this module.

    A request that contains such an attribute must be rejected.
    """
    return tuple(number for number in message.attributes if number < OPTIONAL and number not in CODECS)


def encode_response(request: StunMessage, attributes: dict[int, Any], key: bytes = b"") -> bytes:
    """Encode a response to a request.

    It is an error response if it has an ERROR-CODE attribute. It includes FINGERPRINT if the request did.
    """
    kind = ERROR if ERROR_CODE in attributes else SUCCESS
    return encode(
        StunMessage(request.method, kind, request.transaction, attributes), key, FINGERPRINT in request.attributes
    )


def normalize_address(source: tuple[Any, ...]) -> HostPort:
    """Normalize a socket address: remove any IPv6 scope ID, and convert an IPv4-mapped address to IPv4."""
    host = source[0].partition("%")[0]
    if "." in host:
        host = host.removeprefix("::ffff:")
    return host, source[1]


def canonical_host(host: str) -> str:
    """Return ``host`` in the canonical form that decoded messages use."""
    return str(ip_address(host))


def _encode_header(message: StunMessage, length: int) -> bytes:
    method = message.method
    kind = message.kind
    type_ = (method & 0xF80) << 2 | (method & 0x70) << 1 | method & 0xF | (kind & 2) << 7 | (kind & 1) << 4
    return HEADER.pack(type_, length, COOKIE, message.transaction)


def _encode_attribute(number: int, value: Any, transaction: bytes) -> bytes:
    write, _ = CODECS.get(number, BYTES)
    data = write(value, transaction)
    return ATTRIBUTE.pack(number, len(data)) + data + bytes(-len(data) % 4)


def _decode_value(number: int, value: bytes, transaction: bytes) -> Any:
    _, read = CODECS.get(number, BYTES)
    try:
        return read(value, transaction)
    except (ValueError, struct.error) as error:
        raise RemoteProtocolError(f"STUN attribute {number:#06x}: {error}") from None


def _integrity(data: bytes, key: bytes) -> bytes:
    return hmac.digest(key, data, "sha1")
