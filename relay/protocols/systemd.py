"""Sockets that systemd passes (``systemd:…``): descriptor, name and mode are systemd's, and stay as they are.

Twisted's endpoint closes the descriptor after its first use, though a listener may be made again after a reload. Its
port makes the file of a Unix socket writable for everybody, which only the owner may do, and removes it when it is
closed: systemd would go on listening on a socket that nobody finds.
"""

from __future__ import annotations

import os
import socket
from typing import Any

from twisted.internet import unix
from twisted.internet.defer import Deferred, execute
from twisted.internet.endpoints import AdoptedStreamServerEndpoint
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from twisted.internet.posixbase import PosixReactorBase
from zope.interface import implementer


@implementer(IStreamServerEndpoint)
class SystemdEndpoint:
    """``found`` is what Twisted makes of the address; it is not used itself. May listen again and again."""

    def __init__(self, reactor: Any, found: AdoptedStreamServerEndpoint) -> None:
        self._reactor = reactor
        self._descriptor: int = found.fileno
        self._family: int = found.addressFamily

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """As ``IStreamServerEndpoint``."""
        os.set_blocking(self._descriptor, False)
        twisteds = type(self._reactor).adoptStreamPort is PosixReactorBase.adoptStreamPort
        if self._family == socket.AF_UNIX and twisteds:
            return execute(self._adopt_unix, factory)
        # Both reactors take a duplicate; relay's leaves the file of a Unix socket alone.
        return execute(self._reactor.adoptStreamPort, self._descriptor, self._family, factory)

    def _adopt_unix(self, factory: IProtocolFactory) -> IListeningPort:
        """As Twisted's reactors do it, for a port that has no file, and whose socket others have, too."""
        port: Any = unix.Port._fromListeningDescriptor(self._reactor, self._descriptor, factory)
        port._bindPath = b"\0" + port._bindPath
        port._shouldShutdown = False
        port.startListening()
        found: IListeningPort = port
        return found
