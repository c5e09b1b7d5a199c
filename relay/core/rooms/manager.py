"""Assembles and runs a node's game room components: host, gateway, matchmaker and transport."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.core.rooms import messages
from relay.core.rooms.backend_requests import send_backend_request
from relay.core.rooms.checkpoints.keeper import CheckpointKeeper
from relay.core.rooms.checkpoints.requests import SendRequest
from relay.core.rooms.checks import RoomChecker
from relay.core.rooms.endings import Endings
from relay.core.rooms.gateway import MATCH_TIMEOUT_FACTOR, RoomGateway, RoomProcedures
from relay.core.rooms.host import RoomHost
from relay.core.rooms.matchmaking import Matchmaker
from relay.core.rooms.problems import RoomProblems
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.runner import RoomEnvironment
from relay.core.rooms.transport import RoomTransport
from relay.hosting.call_timing import CallTimer
from relay.interfaces import IConnectableNode, IRooms
from relay.util.coroutines import shield
from relay.util.node_ids import NodeMask
from relay.wire import rooms
from relay.wire.internode import Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

log = Logger()

HEARTBEATS_PER_S: Final = 4
"""How many heartbeats per second a room sends for each disconnected member.

If the member's session resumes on another node, these heartbeats tell that node where the room is.
"""
FOR_ROOMS: Final = frozenset((rooms.INPUT, messages.AWAY, messages.BACK))


@implementer(IRooms)
class RoomManager:
    """Owns a node's room components, and dispatches incoming room messages to them.

    Args:
        draining: Returns whether the rooms should migrate to other nodes.
        checkpoint_store: Reaches the store of checkpoints, if any class has them.
        may_recover: Returns whether checkpointed rooms may be recovered yet.

    Attributes:
        procedures: The ``$room.*`` handlers, which the caller must register.
    """

    def __init__(
        self,
        hub: Hub,
        node: IConnectableNode,
        channels: Channels,
        sessions: SessionManager,
        classes: RoomTypes,
        draining: Callable[[], bool],
        random_bytes: Callable[[int], bytes],
        checkpoint_store: SendRequest | None = None,
        may_recover: Callable[[], bool] = lambda: True,
    ) -> None:
        def random_id(size: int) -> str:
            return base64.urlsafe_b64encode(random_bytes(size)).decode().rstrip("=")

        operations = CallTimer(hub.clock, hub.config.handlers.slow_operation_ms)
        operations.seconds = hub.metrics.handler_seconds
        self._hub = hub
        self._room_types = classes
        self._draining = draining
        self._nodes = nodes = RoomTransport(hub, self)
        self._moving = DeferredLock()
        self._next: IDelayedCall | None = None
        self.problems = RoomProblems(hub.clock)
        self._endings = Endings(hub.clock)
        environment = RoomEnvironment(
            hub, node, nodes, operations, random_id, RoomChecker(hub), self.problems, self._endings
        )
        self.hang_watch = environment.hang_watch
        for room_type in classes.by_pattern.values():
            environment.entry_for(room_type.room_class, "admit")  # This refuses @use_asyncio without an event loop.

        self.checkpoints: CheckpointKeeper | None = None
        lookups = None
        if checkpoint_store is not None:
            self.checkpoints = CheckpointKeeper(environment, classes, lambda: self.host, checkpoint_store, may_recover)
            lookups = self.checkpoints.lookups
        self._matching = Matchmaker(hub, nodes, random_id, lookups)
        self.host: RoomHost = RoomHost(environment, classes, draining, self.checkpoints)
        self.gateway: RoomGateway = RoomGateway(hub, channels, nodes, sessions, self.host.accept_input, lookups)
        self.procedures = RoomProcedures(hub, self.gateway, nodes, classes, random_id)

        hub.system_procedure_guards[rooms.PREFIX] = _check_access
        hub.push_handlers[rooms.INPUT] = self.gateway.input
        hub.hooks.add(self.gateway)

    def start(self, count: int = 0) -> None:
        """Send heartbeats and check whether the node is draining. Reschedules itself until ``stop``."""
        self._next = self._hub.clock.callLater(1 / HEARTBEATS_PER_S, self.start, count + 1)
        if self.checkpoints is not None and not count:
            self.checkpoints.start()
        is_full_second = not count % HEARTBEATS_PER_S
        self.host.send_heartbeats(is_full_second)
        if is_full_second:
            self.gateway.check_heartbeats()
            self._endings.prune()
            if self.host.runners and not self._moving.locked and self._draining():
                self.move().addErrback(lambda failure: log.failure("moving rooms", failure))

    def move(self) -> Deferred[None]:
        """Migrate all rooms to other nodes. The Deferred fires when no more can be moved."""
        return self._moving.run(self.host.move_all)

    def stop(self) -> None:
        """Stop the heartbeats and close the remaining rooms."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        if self.checkpoints is not None:
            self.checkpoints.stop()
        self.host.end()

    async def create_empty_room(self, realm: str, criteria: rooms.JoinCriteria, wait_s: float) -> messages.RoomAccess:
        """Create a room on any node, which waits ``wait_s`` seconds for its first player. Raises ``RelayError``."""
        pattern = self._room_types.of(criteria.room).pattern
        match = messages.MatchRequest(criteria, session="", user="", wait_s=wait_s)
        matchmaker = self._nodes.matchmaker_for(realm, pattern)
        creation = self._nodes.request(matchmaker, realm, match, messages.RoomAccess, MATCH_TIMEOUT_FACTOR)
        # A cancellation would release the matchmaker's lock while another node is still creating the room.
        return await shield(creation, _log_unexpected_failure)

    async def send_backend_request(self, realm: str, request: messages.BackendRequest) -> bytes:
        """Call or close a room on any node, and return the result as JSON. Raises ``RelayError``."""
        if self.checkpoints is None or (realm, request.room) not in self.checkpoints.set_aside:
            self._room_types.of(request.room)  # For an unknown class, this error lists the patterns.
        if isinstance(request, messages.CloseRequest):
            # The caller may be one of the room's own callbacks, which must return before the final step begins.
            await deferLater(self._hub.clock, 0)
        return await shield(send_backend_request(self._nodes, realm, request), _log_unexpected_failure)

    async def reload(self, realm: str, name: str) -> list[str]:
        """Resume a room that this node holds, or reload a running one. Return the problems, or raise ``RelayError``."""
        room = realm, name
        if self.checkpoints is None or room not in self.checkpoints.set_aside or room in self.host.runners:
            return self.host.reload(realm, name)
        if room in self.checkpoints.set_aside.held:
            await shield(self.checkpoints.resume(room), _log_unexpected_failure)
        if room in self.checkpoints.set_aside:
            return ["the room cannot be restored; see the node's problems"]
        return []

    async def answer(self, realm: str, request: messages.NodeRequest) -> object:
        """Dispatch a request to the matchmaker or the host, and return the response."""
        if isinstance(request, messages.MatchRequest):
            return await self._matching.match(realm, request)
        if isinstance(request, messages.FindRequest):
            return self.host.find(realm, request)
        if isinstance(request, messages.PrepareMigration):
            self.host.prepare_migration(realm, request)
        elif isinstance(request, messages.CommitMigration):
            self.host.commit_migration(realm, request)
        else:
            return await self.host.answer(realm, request)
        return None

    # --- IRooms -----------------------------------------------------------------------------------------------------

    def told(self, node: NodeMask, realm: str, target: Target, message: Message) -> None:
        """Dispatch a one-way message to the host (for a room) or the gateway (for a session)."""
        if message.name in FOR_ROOMS:
            self.host.receive(realm, target.name, target.session_id, message)
        else:
            self.gateway.receive(node, realm, target.name, target.session_id, message)

    def asked(self, realm: str, message: Message, reply: Callable[[Message], object]) -> None:
        """Handle an encoded request from another node."""
        self._nodes.asked(realm, message, reply)


def _log_unexpected_failure(failure: Failure) -> None:
    if not isinstance(failure.value, errors.RelayError):
        log.failure("a cancelled room operation failed", failure)


def _check_access(session: Session, name: str) -> None:
    """Allow every session to call ``$room.*``. Permissions are checked for each room instead."""
