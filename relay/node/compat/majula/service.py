"""The service that runs relay as a Majula node. See docs/integrations/majula.md."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.threads import deferToThreadPool
from twisted.python.threadpool import ThreadPool

from relay.client.options import ClientOptions
from relay.client.tx import TwistedRuntime
from relay.config import Config, Listener
from relay.dialects.registry import MAJULA
from relay.errors import ConfigError, RelayError
from relay.node.admission import AdmissionService
from relay.node.compat.majula.connections import PeerDialer
from relay.node.compat.majula.core_adapter import CoreAdapter
from relay.node.compat.majula.outbound_streams import OutboundStreams
from relay.node.core import CoreService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.service import NodeService, NodeServices
from relay.protocols.listener_context import ListenerContext

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import TunnelEndpoint

THREADS_MAX: Final = 2


class MajulaService(NodeService):
    """Owns the Majula network, its dialled links and its streams. Listeners find it in ``AdmissionService.common``."""

    def __init__(self, node: NodeServices) -> None:
        core, clients, config = node[CoreService], node[AdmissionService], node.config
        options = config.majula
        listener = Listener(name=MAJULA, address=MAJULA, protocols=(MAJULA,), realm=options.realm)
        self._listener_context = ListenerContext(
            listener, clients.gate, core.flusher, core.hub.wheel, node.reactor, config.limits, config.timing,
            config.slow, clients.gate.addresses, common=clients.common,
        )  # fmt: skip
        self._node = node
        self._threads = ThreadPool(0, THREADS_MAX, "relay-majula")
        in_thread = partial(deferToThreadPool, node.reactor, self._threads)
        self._home = CoreAdapter(options, core.hub, self._listener_context, self._tunnel, in_thread)
        self.network = self._home.network
        self.starts = OutboundStreams(self._home, node.reactor, core.hub.wheel)
        runtime = TwistedRuntime(node.reactor, ClientOptions())
        self._diallers = [
            PeerDialer(self._listener_context, runtime, each, options.idle_timeout_s) for each in options.peers
        ]

    def startService(self) -> None:
        """Prepare the shared directory, open the forwarded ports and dial the peers."""
        super().startService()
        self._threads.start()
        try:
            if self._home.folder is not None:
                self._home.folder.tidy()
        except OSError as error:
            raise ConfigError(f"majula.files.folder: {error.filename}: {error.strerror}") from None
        for index, forward in enumerate(self.network.options.forwards):
            try:
                self.starts.listen(forward)
            except RelayError as error:
                raise ConfigError(f"majula.forwards[{index}].listen: {error}") from None
        for each in self._diallers:
            each.dial()

    def reconfigure(self, config: Config) -> None:
        """Apply the node's new limits to future connections."""
        listener_context = self._listener_context
        listener_context.limits = config.limits
        listener_context.timing = config.timing
        listener_context.slow = config.slow

    def tick(self, now_s: float) -> None:
        """Run the network's periodic work: heartbeats, routing and flooding."""
        self.network.tick()

    def drain(self) -> None:
        """Stop dialling and accepting, and reset the streams. Links are closed with the other connections."""
        for each in self._diallers:
            each.stop()
        self.starts.stop()
        for stub in list(self.network.streams.stubs.values()):
            # Do not send a close, which the other node would treat as the end of a complete file.
            stub.reset("the node is stopping", tell=False)

    def stopService(self) -> Deferred[Any]:
        """Drain, then wait for pending disk I/O."""
        super().stopService()
        self.drain()
        return DeferredList(list(self._home.openings.running)).addCallback(lambda _: self._threads.stop())

    def _tunnel(self, name: str) -> TunnelEndpoint | None:
        made = self._node[TunnelService].made
        return None if made is None else made.registry.names.get(name)
