"""relay as a node of Majula: docs/majula.md."""

from __future__ import annotations

from relay.client.options import ClientOptions
from relay.client.tx import TwistedRuntime
from relay.config import Config, Listener
from relay.dialects.table import MAJULA
from relay.node.capability import Capabilities, Capability
from relay.node.clients import Clients
from relay.node.core import Core
from relay.node.majula.connections import Dialler
from relay.node.majula.home import Home
from relay.protocols.entrance import Entrance


class MajulaNode(Capability):
    """Listeners find its network in ``Clients.common``."""

    def __init__(self, node: Capabilities) -> None:
        core, clients, config = node[Core], node[Clients], node.config
        options = config.majula
        listener = Listener(name=MAJULA, address=MAJULA, protocols=(MAJULA,), realm=options.realm)
        self._entrance = Entrance(
            listener, clients.gate, core.flusher, core.hub.wheel, node.reactor, config.limits, config.timing,
            config.slow, clients.gate.addresses, common=clients.common,
        )  # fmt: skip
        self._network = Home(options, core.hub, self._entrance).network
        runtime = TwistedRuntime(node.reactor, ClientOptions())
        self._diallers = [
            Dialler(self._entrance, runtime, each, options.idle_timeout_s) for each in options.peers
        ]

    def startService(self) -> None:
        """Dial."""
        super().startService()
        for each in self._diallers:
            each.dial()

    def reconfigure(self, config: Config) -> None:
        """The node's limits, for connections to come."""
        entrance = self._entrance
        entrance.limits, entrance.timing, entrance.slow = config.limits, config.timing, config.slow

    def tick(self, now_s: float) -> None:
        """Heartbeats, routes and floods."""
        self._network.tick()

    def drain(self) -> None:
        """Dial no more; the links are closed with all other connections."""
        for each in self._diallers:
            each.stop()

    def stopService(self) -> None:
        """As ``drain``."""
        super().stopService()
        self.drain()
