"""Majula's substitute for STUN: answers a JSON datagram with the sender's public address."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.wire.hosts import bracket_host

REQUEST_BYTES_MAX: Final = 1024
"""The maximum request size, which matches Majula's server."""


class _AddressRequest(msgspec.Struct, forbid_unknown_fields=True):
    """An address request.

    Unknown fields are forbidden so that a response is never a valid request. Otherwise, a spoofed source address could
    make two servers answer each other forever.
    """

    node_id: Annotated[str, Meta(max_length=255)]
    port: Annotated[int, Meta(ge=0, le=65_535)] = 0


def build_address_response(datagram: bytes, host: str, port: int, bytes_max: int | None) -> bytes | None:
    """Build the response to a datagram from ``host`` and ``port``, or return None if it is not a valid request.

    If the response is larger than ``bytes_max``, keys are dropped from its end until it fits.
    """
    if len(datagram) > REQUEST_BYTES_MAX:
        return None
    try:
        request = msgspec.json.decode(datagram, type=_AddressRequest)
    except msgspec.DecodeError, UnicodeError:
        return None

    content = {
        "success": True,
        "public_addr": f"{bracket_host(host)}:{port}",
        "public_port": port,
        "public_ip": host,
        "node_id": request.node_id,
        "local_port": request.port,
        "error_message": "",
    }

    while "public_addr" in content:
        response = msgspec.json.encode(content)
        if bytes_max is None or len(response) <= bytes_max:
            return response
        content.popitem()
    return None
