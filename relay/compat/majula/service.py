"""The service that runs relay as a node of Majula, a third-party network. See docs/integrations/majula.md.

Majula's *dynamic proxy* forwards the HTTP requests for certain URL paths to servers that are reached through other
Majula nodes (see ``path_maps``).
"""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import Logger

from relay.admin.dispatcher import Caller
from relay.admin.handlers.router_requests import RouterRequester
from relay.client.options import ClientOptions, TlsFiles
from relay.client.tx import TwistedRuntime
from relay.compat.majula.connections import KCP, PeerDialer, client_tls
from relay.compat.majula.core_adapter import CoreAdapter
from relay.compat.majula.learners import Learners
from relay.compat.majula.outbound_streams import OutboundStreams
from relay.config import Config, Kcp, Listener
from relay.dialects.registry import MAJULA
from relay.errors import ConfigError, RelayError
from relay.interfaces.problems import Problem
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.service import TunnelService
from relay.node.service import NodeService, NodeServices
from relay.node.threads import thread_problems
from relay.protocols.listener_context import ListenerContext
from relay.util.threads import OwnThreadPool
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.compat.majula.path_maps import PathMaps
    from relay.compat.majula.signaled_links import SignaledLinks
    from relay.nat.proxy.connectors import Connector
    from relay.nat.tunnels.endpoints import TunnelEndpoint

log = Logger()

THREADS_MAX: Final = 2


class MajulaService(NodeService):
    """Owns the Majula network, its dialled links and its streams.

    Listeners find the network in ``AdmissionService.protocol_state``.

    Attributes:
        maps: The dynamic proxy, or None until it is first used.
        signaling: The links through a signaling server, or None if no server is configured.
    """

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        options = node.config.majula
        self._node = node
        self._contexts: list[ListenerContext] = []
        listener = Listener(name=MAJULA, address=MAJULA, protocols=(MAJULA,), realm=options.realm)
        self._listener_context = self._create_context(listener)

        self._threads = OwnThreadPool(
            "relay-majula", THREADS_MAX, "read and write Majula's files", "check the disk that holds them"
        )
        in_thread = partial(self._threads.run, node.reactor)
        self._adapter = CoreAdapter(
            options, core.hub, self._listener_context, self._find_tunnel, in_thread, node.own_files
        )
        self.network = self._adapter.network
        self.outbound_streams = OutboundStreams(self._adapter, node.reactor, core.hub.wheel)

        self._requester = RouterRequester(core.hub)
        self._caller = Caller(name="the Majula node", realm=options.realm)
        self.learners = Learners(self.network, node.reactor, self._call_procedure, _spawn)
        self.maps: PathMaps | None = None

        tls = options.tls
        if any(peer.startswith("tls:") for peer in options.peers):
            client_tls(tls)  # Reports unusable files now rather than at each attempt.
        files = TlsFiles(ca=tls.ca, certificate=tls.certificate, key=tls.key, server_name=tls.server_name)
        runtime = TwistedRuntime(node.reactor, ClientOptions(tls=files))
        self._dialers = [
            PeerDialer(self._listener_context, runtime, peer, options.idle_timeout_s) for peer in options.peers
        ]

        self.signaling: SignaledLinks | None = None
        if options.signaling is not None:
            from relay.compat.majula import signaled_links

            listener = Listener(
                name=f"{MAJULA}-links",
                address=f"udp:{options.signaling.listen}",
                protocols=(MAJULA,),
                realm=options.realm,
                transport="kcp",
                kcp=msgspec.convert(dict(KCP), Kcp),
            )
            self.signaling = signaled_links.SignaledLinks(
                options.signaling, self.network, self._create_context(listener), runtime, _spawn
            )

    def ensure_path_maps(self) -> PathMaps:
        """Return the dynamic proxy, creating it if necessary."""
        if self.maps is None:
            from relay.compat.majula import path_maps

            self.maps = path_maps.PathMaps(self.network, self._node.reactor, lambda: self._node[ProxyService].proxy)
        return self.maps

    def connector(self, node: str, address: str) -> Connector:
        """Return a connector through which the reverse proxy reaches ``address`` via the Majula node ``node``."""
        from relay.compat.majula.backend import LinkedNodeConnector

        return LinkedNodeConnector(self.network.streams, self._node.reactor, node, address)

    def startService(self) -> None:
        """Prepare the shared directory, open the forwarded ports and dial the peers."""
        super().startService()
        self._threads.start()
        try:
            if self._adapter.folder is not None:
                self._adapter.folder.prepare()
        except OSError as error:
            raise ConfigError(f"majula.files.folder: {error.filename}: {error.strerror}") from None

        for index, forward in enumerate(self.network.options.forwards):
            try:
                self.outbound_streams.listen(forward)
            except RelayError as error:
                raise ConfigError(f"majula.forwards[{index}].listen: {error}") from None

        for dialer in self._dialers:
            dialer.dial()
        if self.signaling is not None:
            self.signaling.start()

    def reconfigure(self, config: Config) -> None:
        """Apply the node's new limits to future connections."""
        for context in self._contexts:
            context.limits = config.limits
            context.timing = config.timing
            context.slow = config.slow

    def tick(self, now_s: float) -> None:
        """Run the Majula network's periodic work, such as sending heartbeats and updating routes."""
        self.network.tick()
        self.learners.tick()
        if self.signaling is not None:
            self.signaling.tick()

    def drain(self) -> None:
        """Stop opening and accepting connections, and reset the streams.

        The links to other Majula nodes are closed later, together with the node's other connections.
        """
        for dialer in self._dialers:
            dialer.stop()
        self.outbound_streams.stop()
        self.learners.stop()
        if self.signaling is not None:
            self.signaling.stop()

        for stub in list(self.network.streams.stubs.values()):
            # Do not send a close, which the other node would treat as the end of a complete file.
            stub.reset("the node is stopping", notify_peer=False)

    def problems(self) -> list[Problem]:
        """Report a disk that cannot keep up."""
        return thread_problems(self._threads)

    def stopService(self) -> Deferred[Any]:
        """Drain, then wait for pending disk I/O."""
        super().stopService()
        self.drain()
        return DeferredList(list(self._adapter.inbound_streams.running)).addCallback(lambda _: self._threads.stop())

    def _create_context(self, listener: Listener) -> ListenerContext:
        node = self._node
        core = node[CoreService]
        admission = node[AdmissionService]
        config = node.config
        context = ListenerContext(
            listener,
            admission.admission,
            core.flusher,
            core.hub.wheel,
            node.reactor,
            config.limits,
            config.timing,
            config.slow,
            admission.admission.addresses,
            common=admission.protocol_state,
        )
        self._contexts.append(context)
        return context

    async def _call_procedure(self, message: Message) -> Message:
        reply = self._requester.request(self._caller, self._node[CoreService].router.procedures.route_call, message)
        return reply if isinstance(reply, Message) else await reply

    def _find_tunnel(self, name: str) -> TunnelEndpoint | None:
        runtime = self._node[TunnelService].runtime
        return None if runtime is None else runtime.registry.endpoints.get(name)


def _spawn(work: Coroutine[Any, Any, None], description: str) -> None:
    Deferred.fromCoroutine(work).addErrback(
        lambda failure: log.failure("majula: {what} failed", failure, what=description)
    )
