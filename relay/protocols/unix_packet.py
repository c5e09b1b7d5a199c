"""Listens on a Unix socket of the type SOCK_SEQPACKET, which Go calls ``unixpacket``, and treats it as a byte stream.

The kernel keeps the boundaries of records, and discards the part of a record that does not fit in the reader's buffer.
This transport therefore reads each record whole, and writes only records that the smallest known reader can hold.
"""
# ruff: noqa: N802, N803, N815 - the names are Twisted's

from __future__ import annotations

import os
import socket
from typing import Any

from twisted.internet import main, unix
from twisted.internet.defer import Deferred, execute
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from zope.interface import implementer

from relay.protocols.systemd import leave_socket_intact
from relay.util.unix_records import send_records


class _Connection(unix.Server):
    """An accepted connection."""

    def doRead(self) -> Any:
        """Pass the next record to the protocol. If the connection has ended, return the reason."""
        try:
            # With MSG_TRUNC, Linux returns the record's full size, which the sender's socket buffer limits.
            size = self.socket.recv_into(bytearray(1), 1, socket.MSG_PEEK | socket.MSG_TRUNC)
            data = self.socket.recv(size or 1)
        except BlockingIOError:
            return None
        except OSError:
            return main.CONNECTION_LOST
        return self._dataReceived(data)

    def writeSomeData(self, data: bytes) -> Any:
        """Send as much of ``data`` as the socket accepts. Return that number of bytes, or the reason for a failure."""
        try:
            return send_records(self.socket, data)
        except OSError:
            return main.CONNECTION_LOST


class _Port(unix.Port):
    socketType = socket.SOCK_SEQPACKET
    transport = _Connection


@implementer(IStreamServerEndpoint)
class UnixPacketEndpoint:
    """Listens on the socket file ``path``, which gets the permissions ``mode``, or on the socket ``inherited``."""

    def __init__(
        self, reactor: Any, path: str, mode: int, backlog: int, inherited: socket.socket | None = None
    ) -> None:
        self._inherited = inherited
        self._reactor = reactor
        self._path = path
        self._mode = mode
        self._backlog = backlog

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Open the socket. The result fails with ``CannotListenError`` if that is not possible."""
        port: Any = _Port(os.fsencode(self._path), protocolFactory, self._backlog, self._mode, self._reactor)
        if self._inherited is not None:
            port._preexistingSocket = self._inherited.dup()
            leave_socket_intact(port)
        return execute(port.startListening).addCallback(lambda _: port)
