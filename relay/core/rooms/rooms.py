"""All parts of rooms on one node."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from zope.interface import implementer

from relay.core.operations import Operations
from relay.core.rooms import records
from relay.core.rooms.gateway import Gateway, Procedures
from relay.core.rooms.host import Host
from relay.core.rooms.kinds import Kinds
from relay.core.rooms.matching import Matching
from relay.core.rooms.nodes import Nodes
from relay.core.rooms.stage import House
from relay.interfaces import INode, IRooms
from relay.wire import rooms
from relay.wire.message import Message
from relay.wire.remote import Target

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.session import Session

log = Logger(namespace="relay.rooms")

BEATS_PER_S: Final = 4
"""For members who are away: a session that comes back at another node is found by these."""
FOR_ROOMS: Final = frozenset((rooms.INPUT, records.AWAY, records.BACK))


@implementer(IRooms)
class Rooms:
    """``procedures`` are to be provided. ``draining()``: whether the rooms should be elsewhere."""

    def __init__(
        self,
        hub: Hub,
        node: INode,
        channels: Channels,
        classes: Kinds,
        draining: Callable[[], bool],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        def word(size: int) -> str:
            return base64.urlsafe_b64encode(random_bytes(size)).decode().rstrip("=")

        operations = Operations(hub.clock, hub.config.handlers.slow_operation_ms)
        operations.seconds = hub.metrics.handler_seconds
        self._hub = hub
        self._draining = draining
        self._nodes = nodes = Nodes(hub, self)
        self._matching = Matching(hub, nodes, word)
        self._moving = DeferredLock()
        self._next: IDelayedCall | None = None
        self.host = Host(House(hub, node, nodes, operations, word), classes, draining)
        self.gateway = Gateway(hub, channels, nodes)
        self.procedures = Procedures(hub, self.gateway, nodes, classes)
        hub.rooms = self
        hub.doors[rooms.PREFIX] = _door
        hub.inlets[rooms.INPUT] = self.gateway.input
        hub.hooks.add(self.gateway)

    def start(self, count: int = 0) -> None:
        """Beat, and look whether the node drains."""
        self._next = self._hub.clock.callLater(1 / BEATS_PER_S, self.start, count + 1)
        whole = not count % BEATS_PER_S
        self.host.beat(whole)
        if whole:
            self.gateway.look()
            if self.host.stages and not self._moving.locked and self._draining():
                self.move().addErrback(lambda failure: log.failure("moving rooms", failure))

    def move(self) -> Deferred[None]:
        """Give the rooms to other nodes; fires when that is done, or cannot be."""
        return self._moving.run(self.host.move_all)

    def stop(self) -> None:
        """Close what is still here."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        self.host.end()

    async def answer(self, realm: str, question: records.Question) -> object:
        """As ``Parts``."""
        if isinstance(question, records.Match):
            return await self._matching.match(realm, question)
        if isinstance(question, records.Find):
            return self.host.find(realm, question)
        if isinstance(question, records.Arrive):
            self.host.arrive(realm, question)
        elif isinstance(question, records.Go):
            self.host.go(realm, question)
        else:
            return await self.host.answer(realm, question)
        return None

    # --- IRooms -----------------------------------------------------------------------------------------------------

    def told(self, node: int, realm: str, target: Target, message: Message) -> None:
        """As ``IRooms``."""
        if message.name in FOR_ROOMS:
            self.host.told(realm, target.name, target.text, message)
        else:
            self.gateway.told(node, realm, target, message)

    def asked(self, realm: str, message: Message, reply: Callable[[Message], object]) -> None:
        """As ``IRooms``."""
        self._nodes.asked(realm, message, reply)


def _door(session: Session, name: str) -> None:
    """Everybody may ask: what is allowed depends on the room."""
