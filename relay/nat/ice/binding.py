"""Answers STUN binding requests (RFC 8489 section 6.3), with NAT behavior discovery (RFC 5780) on two addresses.

To prevent amplification attacks, a response is at most three times the size of its request. Optional attributes that do
not fit are omitted.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from relay.errors import RemoteProtocolError
from relay.nat.ice import stun
from relay.nat.ice.stun import Place, StunMessage

AMPLIFICATION_MAX: Final = 3
CHANGE_HOST: Final = 4
CHANGE_PORT: Final = 2


class AlternateAddresses(NamedTuple):
    """The address on which a request arrived, and the server's alternate, which differs in both host and port."""

    own: Place
    other: Place


class BindingResponse(NamedTuple):
    """A response datagram and its destination. ``origin`` is the address to send from, or None for the receiving one.
    """

    datagram: bytes
    to: Place
    origin: Place | None = None


def answer(datagram: bytes, source: Place) -> bytes | None:
    """Return a single-address server's response to ``datagram``, or None to ignore it."""
    told = answer_at(datagram, source, None)
    return None if told is None else told.datagram


def answer_at(datagram: bytes, source: Place, corners: AlternateAddresses | None) -> BindingResponse | None:
    """Return the response of a server that may have alternate addresses, or None to ignore ``datagram``."""
    try:
        asked = stun.decode(datagram)
    except RemoteProtocolError:
        return None
    if asked.kind != stun.REQUEST or asked.method != stun.BINDING:
        return None
    wishes = asked.attributes
    change = wishes.get(stun.CHANGE_REQUEST, 0) & (CHANGE_HOST | CHANGE_PORT)
    unknown = stun.unknown_in(asked)
    if corners is None:
        unknown += (stun.CHANGE_REQUEST,) * bool(change) + (stun.RESPONSE_PORT,) * (stun.RESPONSE_PORT in wishes)
    if unknown:
        refusal = {stun.ERROR_CODE: (stun.UNKNOWN_ATTRIBUTE, ""), stun.UNKNOWN_ATTRIBUTES: unknown}
        return BindingResponse(stun.reply(asked, refusal), source)
    seen = stun.plain(source)
    said: dict[int, Any] = {stun.XOR_MAPPED_ADDRESS: seen}
    if corners is None:
        return BindingResponse(stun.reply(asked, said), source)
    own, other = corners
    origin = (other if change & CHANGE_HOST else own)[0], (other if change & CHANGE_PORT else own)[1]
    said |= {stun.OTHER_ADDRESS: other, stun.RESPONSE_ORIGIN: origin, stun.MAPPED_ADDRESS: seen}
    return BindingResponse(
        _fitting(asked, said, len(datagram)), (source[0], wishes.get(stun.RESPONSE_PORT) or source[1]), origin
    )


def _fitting(asked: StunMessage, said: dict[int, Any], size: int) -> bytes:
    while len(found := stun.reply(asked, said)) > AMPLIFICATION_MAX * size:
        said.popitem()
    return found
