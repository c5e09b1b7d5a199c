"""Registers the ``relay`` service and the ``uv`` reactor with ``twistd``.

``twistd`` imports this module just to list its commands and reactors, so it must not import uvloop or relay.
"""

from typing import Any

from twisted.application.reactors import Reactor
from twisted.application.service import ServiceMaker


class _RelayServiceMaker(ServiceMaker):
    @property
    def options(self) -> Any:
        """The options class. twistd reads this only to run ``twistd relay``, just before relay is imported."""
        from relay.node.process.early_signals import defer_signals
        from relay.node.process.garbage_collection import postpone_collections

        defer_signals()
        postpone_collections()
        return super().options


relay = _RelayServiceMaker("relay", "relay.tap", "Real-time messaging: users, channels, procedures.", "relay")
uv = Reactor("uv", "relay.reactor.uv", "uvloop, with its own transports for TCP, UNIX sockets and UDP")
