"""Listens on sockets passed by systemd (``systemd:…``) without changing their descriptor, file or mode.

Twisted's own endpoint and port are unsuitable for three reasons:

- The endpoint closes the descriptor after its first use, but a reload may need it again.
- The port makes a Unix socket's file world-writable, but only the file's owner may change its mode.
- The port removes that file on closing, which would leave systemd listening on an unreachable socket.
"""

from __future__ import annotations

import os
import socket
from typing import Any

from twisted.internet.defer import Deferred, execute
from twisted.internet.endpoints import AdoptedStreamServerEndpoint
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from twisted.internet.posixbase import PosixReactorBase
from zope.interface import implementer


@implementer(IStreamServerEndpoint)
class SystemdEndpoint:
    """A reusable endpoint for an inherited socket.

    It takes the descriptor and address family from Twisted's ``endpoint``.
    """

    def __init__(self, reactor: Any, endpoint: AdoptedStreamServerEndpoint) -> None:
        self._reactor = reactor
        self._descriptor: int = endpoint.fileno
        self._family: int = endpoint.addressFamily

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Adopt the socket and start accepting connections."""
        os.set_blocking(self._descriptor, False)
        uses_twisted_ports = type(self._reactor).adoptStreamPort is PosixReactorBase.adoptStreamPort
        if self._family == socket.AF_UNIX and uses_twisted_ports:
            return execute(self._adopt_unix, factory)
        # Both reactors duplicate the descriptor, and relay's leaves a Unix socket's file alone.
        return execute(self._reactor.adoptStreamPort, self._descriptor, self._family, factory)

    def _adopt_unix(self, factory: IProtocolFactory) -> IListeningPort:
        """Adopt a Unix socket in a Twisted reactor, without touching its file or shutting down the shared socket."""
        from twisted.internet import unix  # Imported lazily: on Windows, it raises ImportError.

        port: Any = unix.Port._fromListeningDescriptor(self._reactor, self._descriptor, factory)
        port.backlog = socket.SOMAXCONN  # The port listens again, and the present backlog cannot be queried.
        leave_socket_intact(port)
        port.startListening()
        listening_port: IListeningPort = port
        return listening_port


def leave_socket_intact(port: Any) -> None:
    """Keep a Twisted port from shutting down a socket that outlives it, and from changing or removing its file."""
    port._shouldShutdown = False
    if hasattr(port, "_bindPath"):
        port._bindPath = b"\0" + port._bindPath  # A name in the abstract namespace has no file.
