"""A Twisted endpoint that connects to a Unix socket of the type SOCK_SEQPACKET."""
# ruff: noqa: N802, N803, N815 - the names are Twisted's

from __future__ import annotations

import socket
from typing import Any

from twisted.internet import main, unix
from twisted.internet.endpoints import UNIXClientEndpoint

from relay.util.unix_records import send_records


class _Client(unix.Client):
    """Twisted's read buffer holds any record that a node writes, so only writing differs."""

    socketType = socket.SOCK_SEQPACKET

    def writeSomeData(self, data: bytes) -> Any:
        try:
            return send_records(self.socket, data)
        except OSError:
            return main.CONNECTION_LOST


class _Connector(unix.Connector):
    def _makeTransport(self) -> Any:
        return _Client(self.address, self, self.reactor)  # type: ignore[no-untyped-call]  # twisted's is untyped


class _PacketSockets:
    """The part of a reactor that ``UNIXClientEndpoint`` uses."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor

    def connectUNIX(self, address: str, factory: Any, timeout: float, checkPID: bool) -> _Connector:
        connector = _Connector(address, factory, timeout, self._reactor, checkPID)  # type: ignore[no-untyped-call]  # as above
        connector.connect()
        return connector


def packet_endpoint(reactor: Any, path: str, timeout_s: float) -> UNIXClientEndpoint:
    """Return an endpoint that connects to the socket at ``path``."""
    return UNIXClientEndpoint(_PacketSockets(reactor), path, timeout_s)
