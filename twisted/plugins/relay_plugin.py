"""Registers the ``relay`` service and the ``uv`` reactor with ``twistd``.

``twistd`` imports this module just to list its commands and reactors, so it must not import uvloop or relay.
"""

from twisted.application.reactors import Reactor
from twisted.application.service import ServiceMaker

relay = ServiceMaker("relay", "relay.tap", "Real-time messaging: users, channels, procedures.", "relay")
uv = Reactor("uv", "relay.reactor.uv", "uvloop, with its own transports for TCP, UNIX sockets and UDP")
