"""From a listener of the configuration to its UDP port."""

from __future__ import annotations

import os
import time
from socket import socket
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from zope.interface import implementer

from relay.config.udp import Udp
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.udp.port import UdpPort


@implementer(IStreamServerEndpoint)
class UdpEndpoint:
    """Listens as an endpoint for streams does. ``given``: a bound socket that is there already. Listening raises
    ``ConfigError`` or ``OSError``."""

    def __init__(
        self, reactor: Any, settings: Udp, address: str, reuse_port: bool, given: socket | None = None
    ) -> None:  # Any: IReactorFDSet
        self._reactor = reactor
        self._settings = settings
        self._address = address
        self._reuse_port = reuse_port
        self._given = given

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """A port that is listened on; ``factory`` says who may come in."""
        assert isinstance(factory, ProtocolDetectorFactory)
        port = UdpPort(factory, self._settings, self._reactor, time.monotonic, os.urandom)
        return port.listen_at(self._address, self._reuse_port, self._given)
