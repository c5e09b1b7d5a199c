"""The gate between listeners and the core: who may connect, and the goodbye to everybody."""

from __future__ import annotations

from twisted.internet.defer import Deferred

from relay.config import Config
from relay.core.sessions.admission import ConnectionAdmission
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices


class AdmissionService(NodeService):
    """``gate`` has all their connections. ``common``: by protocol, what its connections share."""

    def __init__(self, node: NodeServices) -> None:
        self.common: dict[str, object] = {}
        core = node[CoreService]
        self.gate = ConnectionAdmission(core.hub, core.router, core.sessions, node[AuthService].identify)
        self.gate.listeners(node.config.listeners)

    def reconfigure(self, config: Config) -> None:
        """Other networks for connections to come, other rates for all."""
        self.gate.listeners(config.listeners)
        self.gate.reconfigured()

    def drain(self) -> Deferred[None]:
        """As the service says."""
        return Deferred.fromCoroutine(self._drain())

    async def _drain(self) -> None:
        """Say goodbye to everybody, and hand the sessions over to other nodes."""
        hub = self.gate.hub
        timing = hub.config.timing
        until_s = hub.clock.seconds() + timing.handover_max_s
        await self.gate.drain()
        if hub.moves is not None:
            await hub.moves.hand_over(timing.handover_s, max(until_s - hub.clock.seconds(), timing.handover_s))
