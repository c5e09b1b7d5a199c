"""What Majula's ``Network`` asks of the core."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, TypeVar

from relay.config.auth import Permit
from relay.config.majula import Majula
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.dialects.base import ListenerSettings
from relay.dialects.majula import names
from relay.dialects.majula.network import Network
from relay.dialects.majula.remote_node import RemoteNodeProtocol
from relay.dialects.registry import MAJULA
from relay.node.compat.majula.connections import NullTransport
from relay.node.compat.majula.files import InThread, SharedFolder
from relay.node.compat.majula.inbound_streams import InboundStreams
from relay.node.compat.majula.tunnels import TargetConnector
from relay.protocols.listener_context import ListenerContext

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.nat.tunnels.endpoints import TunnelEndpoint

T = TypeVar("T")

LOOKED_AT_MAX: Final = 16
"""Times ``majula.topics_max``: so many channels, and procedures, are looked at each second."""


class CoreAdapter:
    """``entrance``: of the connections that no listener has accepted. ``tunnel``: as for ``TargetConnector``;
    ``in_thread``: as for ``SharedFolder``."""

    def __init__(
        self,
        options: Majula,
        hub: Hub,
        entrance: ListenerContext,
        tunnel: Callable[[str], TunnelEndpoint | None],
        in_thread: InThread,
    ) -> None:
        self.setting: ListenerSettings = entrance
        self._entrance = entrance
        self._options = options
        self._hub = hub
        self._permissions = permissions_for(options.permissions, "")
        self.network = Network(options, self, Identity("", options.realm, permissions_for(Permit(), ""), MAJULA))
        self.folder = None if options.files is None else SharedFolder(options.files, self.network.streams, in_thread)
        self.openings = InboundStreams(
            self.network, TargetConnector(self.network, entrance.clock, hub.wheel, tunnel), self.folder
        )
        entrance.common[MAJULA] = self.network

    def now(self) -> float:
        """Seconds of a steady clock."""
        return float(self._entrance.clock.seconds())

    def serve(self, member: RemoteNodeProtocol) -> None:
        """Give ``member`` a connection to the core."""
        user = names.user_of(member.node)
        identity = Identity(user, self._options.realm, permissions_for(self._options.permissions, user), MAJULA)
        inside = NullTransport(self._entrance, member)
        member.connect(identity, inside.stream.apart)
        inside.start()

    def open(self, node: str, function: str, params: bytes, answer: Callable[[bytes], None]) -> None:
        """``node`` calls a function that opens or closes a stream; ``answer`` gets the result."""
        self.openings.ask(node, function, params, answer)

    def topics(self) -> Collection[str]:
        """The configured ones, those of the channels that relay's clients are in, and those of other nodes that a
        client's pattern matches."""
        return self._first(chain(self._options.topics, self._wanted()), "topics")

    def services(self) -> Collection[tuple[str, str]]:
        """The handlers, and the procedures of relay's clients."""
        realm = self._hub.realms.get(self._options.realm)
        provided = (
            each.name for each in self._some(realm.procedures.values() if realm else ())
            if not each.pattern and _any_own(provider.session for provider in each.providers)
        )  # fmt: skip
        allowed = (each for each in chain(self._hub.local, provided) if self._permissions.allows("call", each))
        return self._first(filter(None, map(names.service_of, allowed)), "functions")

    def _wanted(self) -> Iterator[str]:
        realm = self._hub.realms.get(self._options.realm)
        if realm is None:
            return
        for channel in self._some(realm.channels.values()):
            if channel.pattern or not self._permissions.allows("publish", channel.name):
                continue
            if _any_own(channel.members) or realm.patterns.match(channel.name):
                topic = names.topic_of(channel.name)
                if topic is not None:
                    yield topic

    def _some(self, found: Iterable[T]) -> Iterator[T]:
        return islice(found, LOOKED_AT_MAX * self._options.topics_max)

    def _first(self, found: Iterable[T], what: str) -> Collection[T]:
        limit = self._options.topics_max
        first: dict[T, None] = {}
        for each in found:
            if len(first) >= limit and each not in first:
                self.setting.warn(what, f"majula: relay's {what} beyond {limit} are not announced (majula.topics_max)")
                break
            first[each] = None
        return first


def _any_own(sessions: Iterable[Session]) -> bool:
    """Whether one of them is no node of Majula."""
    return any(names.node_of(each.user) is None for each in sessions)
