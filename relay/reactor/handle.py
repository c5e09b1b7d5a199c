"""Helpers that give a uvloop transport's socket, addresses and log prefix in the form that Twisted expects."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import ILoggingContext


class BorrowedSocket(socket.socket):
    """A Python socket over a descriptor that uvloop owns: all of a socket's methods, but closing it only forgets it."""

    def close(self) -> None:
        """Let go of the descriptor without closing it."""
        self.detach()

    def __del__(self) -> None:
        self.detach()


def borrowed(transport: asyncio.BaseTransport) -> BorrowedSocket | None:
    """Return the socket of ``transport``, or None when it is closed.

    It is valid as long as the connection is: keep the transport, not the socket.
    """
    handle = transport.get_extra_info("socket")
    if handle is None or handle.fileno() < 0:
        return None
    return BorrowedSocket(handle.family, handle.type, handle.proto, handle.fileno())


def internet_address(name: tuple[Any, ...]) -> IPv4Address | IPv6Address:
    """Return Twisted's address for a socket name of TCP; a link-local IPv6 host carries its zone (``fe80::1%eth0``)."""
    if len(name) == 2:
        return IPv4Address("TCP", name[0], name[1])
    host = name[0]
    if name[3]:
        host = socket.getnameinfo(name, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]
    return IPv6Address("TCP", host, *name[1:])


def log_prefix_of(logger: object) -> str:
    """Return the log prefix of a protocol or factory: its own, or the name of its class."""
    if ILoggingContext.providedBy(logger):
        return str(logger.logPrefix())
    return logger.__class__.__name__
