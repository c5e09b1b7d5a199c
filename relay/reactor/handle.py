"""Helpers that adapt a uvloop transport's socket, addresses and log prefix to Twisted's conventions."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import ILoggingContext


class BorrowedSocket(socket.socket):
    """A socket object for a descriptor that uvloop owns. Closing it leaves the descriptor open."""

    def close(self) -> None:
        """Detach from the descriptor without closing it."""
        self.detach()

    def __del__(self) -> None:
        self.detach()


def borrow_socket(transport: asyncio.BaseTransport) -> BorrowedSocket | None:
    """Return the socket of ``transport``, or None if it is closed.

    The result is valid only while the connection is open, so do not store it.
    """
    handle = transport.get_extra_info("socket")
    if handle is None or handle.fileno() < 0:
        return None
    return BorrowedSocket(handle.family, handle.type, handle.proto, handle.fileno())


def internet_address(name: tuple[Any, ...]) -> IPv4Address | IPv6Address:
    """Convert a TCP socket name to a Twisted address. A link-local IPv6 host includes its zone (``fe80::1%eth0``)."""
    if len(name) == 2:
        return IPv4Address("TCP", name[0], name[1])
    host = name[0]
    if name[3]:
        host = socket.getnameinfo(name, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]
    return IPv6Address("TCP", host, *name[1:])


def log_prefix_of(logger: object) -> str:
    """Return the log prefix of a protocol or factory. If it does not define one, return the name of its class."""
    if ILoggingContext.providedBy(logger):
        return str(logger.logPrefix())
    return logger.__class__.__name__
