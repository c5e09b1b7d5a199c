"""Lets a UDP socket on a wildcard address reply from the address that the client wrote to (RFC 1122 section 4.1.3.5).

Otherwise the kernel chooses the source by its routes. On a host with several addresses, the client's NAT may then drop
the reply. This needs Linux.
"""

from __future__ import annotations

import socket
from functools import lru_cache
from typing import Any, Final

from relay.util.platforms import HAS_LINUX_PKTINFO

WILDCARD_HOSTS: Final = ("0.0.0.0", "::")
_ANY_INTERFACE: Final = bytes(4)

ControlMessage = tuple[int, int, bytes]
"""The level, type and data of an item of ancillary data."""


class ReplyAddress(tuple[Any, ...]):
    """A client's socket address. ``source`` is the control message that selects the local address for replies.

    It compares and hashes like the plain address, so the protocols need not know about it.
    """

    source: ControlMessage


def with_source(address: tuple[Any, ...], source: ControlMessage | None) -> tuple[Any, ...]:
    """Return ``address`` with the source for replies attached, if there is one."""
    if source is None:
        return address
    reply_address = ReplyAddress(address)
    reply_address.source = source
    return reply_address


def source_of(address: tuple[Any, ...]) -> ControlMessage | None:
    """Return the source for replies to ``address``, or None if the kernel may choose."""
    return address.source if isinstance(address, ReplyAddress) else None


def enable_packet_info(sock: socket.socket) -> None:
    """Have the kernel report each datagram's destination, if the socket is bound to a wildcard address."""
    if not HAS_LINUX_PKTINFO or sock.getsockname()[0] not in WILDCARD_HOSTS:
        return
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)  # This also covers IPv4 clients.
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)


@lru_cache(maxsize=64)
def source_for_packet_info(level: int, kind: int, packet_info: bytes) -> ControlMessage:
    """Convert a received datagram's packet information to the control message for replies.

    The interface index is cleared, because the route back may use another interface. It is the first field of
    ``in_pktinfo``, and the last of ``in6_pktinfo``.
    """
    if level == socket.IPPROTO_IP:
        return level, kind, _ANY_INTERFACE + packet_info[len(_ANY_INTERFACE) :]
    return level, kind, packet_info[: -len(_ANY_INTERFACE)] + _ANY_INTERFACE
