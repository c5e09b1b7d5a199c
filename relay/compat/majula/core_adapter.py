"""Adapts relay's core to the interface that Majula's ``Network`` expects."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from relay.compat.majula.connections import NullTransport
from relay.compat.majula.files import InThread, SharedFolder
from relay.compat.majula.inbound_streams import InboundStreams
from relay.compat.majula.protocol import names
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.remote_node import RemoteNodeProtocol
from relay.compat.majula.tunnels import TargetConnector
from relay.config.auth import Permit
from relay.config.majula import Majula
from relay.core.authorization import is_allowed
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.dialects.base import ListenerSettings
from relay.dialects.registry import MAJULA
from relay.protocols.listener_context import ListenerContext
from relay.util.own_files import OwnFiles

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.nat.tunnels.endpoints import TunnelEndpoint


SCAN_FACTOR: Final = 16
"""Limits the cost of finding the topics and functions to announce to other Majula nodes.

That search runs every second. It examines at most ``SCAN_FACTOR * majula.topics_max`` channels, and the same number
of procedures.
"""


class CoreAdapter:
    """Gives Majula's ``Network`` access to relay's sessions, channels, procedures and streams.

    Args:
        listener_context: The listener context for connections that bypass the listeners.
        tunnel: Looks up one of relay's tunnels by name.
        in_thread: Runs a blocking function in a thread.
    """

    def __init__(
        self,
        options: Majula,
        hub: Hub,
        listener_context: ListenerContext,
        tunnel: Callable[[str], TunnelEndpoint | None],
        in_thread: InThread,
        own_files: OwnFiles | None = None,
    ) -> None:
        self.setting: ListenerSettings = listener_context
        self._listener_context = listener_context
        self._options = options
        self._hub = hub
        self._permissions = permissions_for(options.permissions, "")

        link_identity = Identity("", options.realm, permissions_for(Permit(), ""), MAJULA)
        self.network = Network(options, self, link_identity)
        self.folder: SharedFolder | None = None
        if options.files is not None:
            self.folder = SharedFolder(options.files, self.network.streams, in_thread, own_files or OwnFiles())
        targets = TargetConnector(self.network, listener_context.clock, hub.wheel, tunnel)
        self.inbound_streams = InboundStreams(self.network, targets, self.folder)
        listener_context.common[MAJULA] = self.network

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        return float(self._listener_context.clock.seconds())

    def serve(self, member: RemoteNodeProtocol) -> None:
        """Create a session in the core for a remote Majula node."""
        user = names.user_of(member.node)
        permissions = permissions_for(self._options.permissions, user)
        identity = Identity(user, self._options.realm, permissions, MAJULA, authrole=self._options.authrole)
        transport = NullTransport(self._listener_context, member)
        member.connect(identity, transport.stream.apart)
        transport.start()

    def open(self, node: str, function: str, params: bytes, answer: Callable[[bytes], None]) -> None:
        """Handle ``node``'s call to open or close a stream, and pass the result to ``answer``."""
        self.inbound_streams.handle_call(node, function, params, answer)

    def topics(self) -> Collection[str]:
        """Return the topics to announce to other Majula nodes.

        These are:

        - The configured topics.
        - The channels that relay clients subscribe to.
        - The topics of other nodes that match a relay client's pattern subscription.
        """
        return self._limit_announced(chain(self._options.topics, self._subscribed_topics()), "topics")

    def services(self) -> Collection[tuple[str, str]]:
        """Return the functions to announce: the node's handlers and the procedures of relay's clients."""
        procedures = chain(self._hub.local_providers, self._client_procedures())
        allowed = (name for name in procedures if is_allowed(self._permissions, "call", "procedure", name))
        return self._limit_announced(filter(None, map(names.service_of, allowed)), "functions")

    def _client_procedures(self) -> Iterator[str]:
        realm = self._hub.realms.get(self._options.realm)
        if realm is None:
            return
        for procedure in self._limit_scan(realm.procedures.values()):
            if not procedure.is_pattern and _has_relay_client(provider.session for provider in procedure.providers):
                yield procedure.name

    def _subscribed_topics(self) -> Iterator[str]:
        realm = self._hub.realms.get(self._options.realm)
        if realm is None:
            return
        for channel in self._limit_scan(realm.channels.values()):
            if channel.is_pattern or not is_allowed(self._permissions, "publish", "channel", channel.name):
                continue
            if _has_relay_client(channel.members) or realm.patterns.match(channel.name):
                topic = names.topic_of(channel.name)
                if topic is not None:
                    yield topic

    def _limit_scan[T](self, items: Iterable[T]) -> Iterator[T]:
        return islice(items, SCAN_FACTOR * self._options.topics_max)

    def _limit_announced[T](self, items: Iterable[T], kind: str) -> Collection[T]:
        limit = self._options.topics_max
        announced: dict[T, None] = {}
        for item in items:
            if len(announced) >= limit and item not in announced:
                self.setting.warn(kind, f"majula: relay's {kind} beyond {limit} are not announced (majula.topics_max)")
                break
            announced[item] = None
        return announced


def _has_relay_client(sessions: Iterable[Session]) -> bool:
    """Return whether any session belongs to a relay client rather than a Majula node."""
    return any(names.node_of(session.user) is None for session in sessions)
