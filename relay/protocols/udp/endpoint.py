"""Creates the port for a listener with ``transport: udp``."""

from __future__ import annotations

import os
import time
from socket import socket

from relay.config.udp import Udp
from relay.protocols.datagram.endpoint import DatagramEndpoint
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.udp.port import UdpPort
from relay.util.reactor_interface import IReactor


class UdpEndpoint(DatagramEndpoint):
    """Listens for relay's own protocol over UDP."""

    def __init__(
        self, reactor: IReactor, settings: Udp, address: str, reuse_port: bool, inherited: socket | None = None
    ) -> None:
        super().__init__(reactor, address, reuse_port, inherited)
        self._settings = settings

    def build_port(self, factory: ProtocolDetectorFactory) -> UdpPort:
        return UdpPort(factory, self._settings, self._reactor, time.monotonic, os.urandom)
