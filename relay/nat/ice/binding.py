"""Answers STUN binding requests (RFC 8489 section 6.3).

A server that has two addresses also supports NAT behavior discovery (RFC 5780).

A response is at most three times the size of its request, so that the server cannot be used to amplify an attack.
Optional attributes that do not fit are omitted.

The PADDING attribute of RFC 5780 is not supported.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.stun import HostPort, StunMessage

AMPLIFICATION_MAX: Final = 3
CHANGE_HOST: Final = 4
CHANGE_PORT: Final = 2

ProveAddress = Callable[[bytes, str], bytes]
"""Returns the address proof for a call ID and a client's IP address."""


class AlternateAddresses(NamedTuple):
    """The address on which a request arrived, and the server's alternate address.

    The two addresses differ in both host and port.
    """

    own: HostPort
    other: HostPort


class BindingResponse(NamedTuple):
    """A response datagram and its destination.

    ``origin`` is the address to send from. None means the address on which the request arrived.
    """

    datagram: bytes
    to: HostPort
    origin: HostPort | None = None


def answer_binding_request(
    datagram: bytes, source: HostPort, prove_address: ProveAddress | None = None
) -> bytes | None:
    """Return the response to ``datagram``, or None to ignore it. Use this if the server has only one address."""
    response = build_binding_response(datagram, source, None, prove_address)
    return None if response is None else response.datagram


def build_binding_response(
    datagram: bytes,
    source: HostPort,
    own_addresses: AlternateAddresses | None,
    prove_address: ProveAddress | None = None,
) -> BindingResponse | None:
    """Return the response to ``datagram``, or None to ignore it.

    ``own_addresses`` contains the server's two addresses, or is None if the server has only one.
    """
    try:
        request = stun.decode(datagram)
    except RemoteProtocolError:
        return None
    if request.kind != stun.REQUEST or request.method != stun.BINDING:
        return None

    requested = request.attributes
    change = requested.get(stun.CHANGE_REQUEST, 0) & (CHANGE_HOST | CHANGE_PORT)
    unknown = stun.unknown_attributes(request)
    if own_addresses is None:
        if change:
            unknown += (stun.CHANGE_REQUEST,)
        if stun.RESPONSE_PORT in requested:
            unknown += (stun.RESPONSE_PORT,)
    if unknown:
        refusal = {stun.ERROR_CODE: (stun.UNKNOWN_ATTRIBUTE, ""), stun.UNKNOWN_ATTRIBUTES: unknown}
        return BindingResponse(stun.encode_response(request, refusal), source)

    mapped_address = stun.normalize_address(source)
    attributes: dict[int, Any] = {stun.XOR_MAPPED_ADDRESS: mapped_address}
    if prove_address is not None and stun.ADDRESS_PROOF in requested:
        attributes[stun.ADDRESS_PROOF] = prove_address(requested[stun.ADDRESS_PROOF], mapped_address[0])
    if own_addresses is None:
        return BindingResponse(_reply_within_limit(request, attributes, len(datagram)), source)

    own, other = own_addresses
    origin_host = other[0] if change & CHANGE_HOST else own[0]
    origin_port = other[1] if change & CHANGE_PORT else own[1]
    origin = (origin_host, origin_port)
    attributes |= {stun.OTHER_ADDRESS: other, stun.RESPONSE_ORIGIN: origin, stun.MAPPED_ADDRESS: mapped_address}
    destination = (source[0], requested.get(stun.RESPONSE_PORT) or source[1])
    return BindingResponse(_reply_within_limit(request, attributes, len(datagram)), destination, origin)


def _reply_within_limit(request: StunMessage, attributes: dict[int, Any], request_bytes: int) -> bytes:
    while True:
        response = stun.encode_response(request, attributes)
        if len(response) <= AMPLIFICATION_MAX * request_bytes:
            return response
        attributes.popitem()
