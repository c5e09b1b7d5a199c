"""The service that decides which clients may connect, and disconnects them gradually at shutdown."""

from __future__ import annotations

from twisted.internet.defer import Deferred

from relay.compat.registry import plugins_for
from relay.config import Config
from relay.core.sessions.admission import ConnectionAdmission
from relay.core.sessions.memory_budget import MemoryBudget
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.util.process_limits import resident_bytes
from relay.wire import kinds


class AdmissionService(NodeService):
    """Connects the listeners to the core through admission control.

    Attributes:
        admission: Tracks the connections of all listeners.
        protocol_state: State shared by the connections of each protocol, keyed by protocol name.
        protocol_settings: The current settings of the protocol plugins, keyed by protocol name.
    """

    def __init__(self, node: NodeServices) -> None:
        self.protocol_state: dict[str, object] = {}
        self.protocol_settings: dict[str, object] = {}
        self._read_protocol_settings(node.config)
        core = node[CoreService]
        self.admission = ConnectionAdmission(core.hub, core.router, core.sessions, node[AuthService].identify)
        self.admission.set_listeners(node.config.listeners)

    def startService(self) -> None:
        """Start enforcing the memory budget on the admitted clients."""
        super().startService()
        MemoryBudget(self.admission, resident_bytes).start()

    def reconfigure(self, config: Config) -> None:
        """Apply the new allow and deny lists to future connections, and the new rate limits to all connections."""
        self._read_protocol_settings(config)
        self.admission.set_listeners(config.listeners)
        self.admission.apply_rate_limits()

    def _read_protocol_settings(self, config: Config) -> None:
        # The entry of a protocol that is no longer used stays, because its connections may still be open.
        settings = {protocol: plugin.read_settings(config) for protocol, plugin in plugins_for(config).items()}
        self.protocol_settings.update(settings)

    def disconnect_all(self, text: str) -> None:
        """Disconnect all clients at once, without migrating their sessions."""
        for connection in list(self.admission.connections):
            connection.close(kinds.UNAVAILABLE, text)

    def drain(self) -> Deferred[None]:
        """Disconnect all clients and migrate their sessions to other nodes."""
        return Deferred.fromCoroutine(self._drain())

    async def _drain(self) -> None:
        hub = self.admission.hub
        timing = hub.config.timing
        deadline_s = hub.clock.seconds() + timing.handover_max_s
        await self.admission.drain()
        if hub.migrations is not None:
            remaining_s = deadline_s - hub.clock.seconds()
            await hub.migrations.hand_over(timing.handover_s, max(remaining_s, timing.handover_s))
