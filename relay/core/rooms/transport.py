"""Carries room messages between components, on this node or across nodes.

A node is identified by its node bit: a bitmask in which only that node's bit is set, as in ``Peers``. A value of
0 means this node.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Coroutine
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.core.hub import error_message
from relay.core.rooms.messages import NodeRequest
from relay.core.rooms.search import RoomSearch
from relay.core.rpc.pending_calls import error_of
from relay.util.coroutines import start_coroutine
from relay.util.node_ids import NodeMask
from relay.wire import internode, kinds, rooms
from relay.wire.internode import Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.rooms.gateway import RoomGateway
    from relay.core.sessions.session import Session

log = Logger()

LOCAL: Final = 0

_decode_request: Final = msgspec.msgpack.Decoder(NodeRequest).decode


class RoomComponents(Protocol):
    """The local receiver of room messages."""

    gateway: RoomGateway

    def told(self, node: NodeMask, realm: str, target: Target, message: Message) -> None:
        """Handle a one-way message from ``node`` for a local room or session."""

    def answer(self, realm: str, request: NodeRequest) -> Coroutine[Any, Any, object]:
        """Handle a request and return the response. Raises ``RelayError``."""


class RoomTransport:
    """Sends room notifications and requests to other nodes. If the destination is this node, it makes a direct call."""

    def __init__(self, hub: Hub, parts: RoomComponents) -> None:
        self._hub = hub
        self._components = parts
        self.search = RoomSearch(self, hub.clock)

    def node_ids_by_mask(self) -> dict[int, int]:
        """Return a mapping from node bit to node number, for this node and each reachable node."""
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return {LOCAL: 0}
        others = {peer.bit: peer.node for peer in remote_nodes.describe_peers() if peer.bit}
        return {LOCAL: remote_nodes.node_id, **others}

    def are_all_reachable(self) -> bool:
        """Return whether this node is linked to every node that may still be running."""
        reachability = self._hub.reachability
        return reachability is None or not reachability.count_unreachable()

    def matchmaker_for(self, realm: str, pattern: str, excluded: Container[NodeMask] = ()) -> NodeMask:
        """Choose a room class's matchmaking node by rendezvous hashing. Nodes that see the same cluster agree on it."""
        key = f"{realm} {pattern}"
        node_ids = self.node_ids_by_mask()
        candidates = [node for node in node_ids if node not in excluded]
        return min(candidates, key=lambda node: blake2b(f"{node_ids[node]} {key}".encode(), digest_size=8).digest())

    def to_room(self, node: NodeMask, session: Session, room: str, message: Message) -> None:
        """Send a message from ``session`` to a room on ``node``."""
        target = Target(internode.ROOM, room, session_id=session.id, node=node)
        self.send(node, session.realm.name, target, message, session)

    def to_session(self, realm: str, room: str, session: str, message: Message) -> bool:
        """Send a message from a room to ``session``, through the room gateway on the node that has the session.

        Return False if no node has the session.
        """
        hub = self._hub
        if session in hub.sessions:
            self._components.gateway.receive(LOCAL, realm, room, session, message)
            return True
        if hub.remote_nodes is None:
            return False
        node = hub.remote_nodes.find_known(realm, Target(internode.SESSION, session))
        if node == LOCAL:
            return False

        target = Target(internode.ROOM, room, session_id=session, node=node)
        if message.name == rooms.EVENT:
            target = self._include_other_hosts(realm, target)
        self.send(target.node, realm, target, message)
        return True

    def _include_other_hosts(self, realm: str, target: Target) -> Target:
        """Address an event to both nodes of a session that may be migrating, because events are never repeated."""
        remote_nodes = self._hub.remote_nodes
        assert remote_nodes is not None
        session_target = Target(internode.SESSION, target.session_id)
        node_mask = target.node
        while other_node := remote_nodes.find_known(realm, session_target, excluded=node_mask):
            node_mask |= other_node

        return msgspec.structs.replace(target, node=node_mask, event_copies=node_mask != target.node)

    def send(self, node: NodeMask, realm: str, target: Target, message: Message, sender: Session | None = None) -> None:
        """Send a one-way message to ``node``. It is lost if the link fails."""
        if node == LOCAL:
            self._components.told(LOCAL, realm, target, message)
        elif self._hub.remote_nodes is not None:
            self._hub.remote_nodes.send_message(realm, target, message, sender, None)

    async def request[T](
        self,
        node: NodeMask,
        realm: str,
        request: NodeRequest,
        answer: type[T],
        timeout_factor: int = 1,
        unreachable: type[errors.RelayError] = errors.NoReceiver,
    ) -> T:
        """Send a request to ``node``, and return its response as type ``answer``.

        Raises:
            NoReceiver: The node is unreachable or was lost. ``unreachable`` can name another class for this.
            DeadlineExceeded: There was no response within ``timeout_factor`` times ``nodes_timeout_s``.
            RelayError: The node responded with this error.
        """
        if node == LOCAL:
            result: T = await self._components.answer(realm, request)  # type: ignore[assignment]  # depends on the request
            return result

        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None or node not in self.node_ids_by_mask():
            raise unreachable("the node of the room cannot be reached", temporary=True)
        message = Message(kinds.PULL, "room", msgspec.msgpack.encode(request), kinds.MSGPACK)
        reply: Deferred[Message | None] = Deferred()
        timeout_s = self._hub.config.rooms.nodes_timeout_s * timeout_factor

        def on_reply(result: Message | Failure | None) -> None:
            if not reply.called:
                reply.callback(result)

        timeout_error = errors.DeadlineExceeded(
            f"a node has not answered within {timeout_s:g} s (rooms.nodes_timeout_s)"
        )
        timer = self._hub.wheel.call_later(timeout_s, lambda: on_reply(Failure(timeout_error)))
        cancel_call = remote_nodes.send_call(node, realm, Target(internode.ROOM, node=node), message, None, on_reply)
        try:
            received = await reply
        finally:
            timer.cancel()
            cancel_call()

        if received is None:
            raise unreachable("the link to the node of the room was lost", temporary=True, outcome="unknown")
        if received.kind == kinds.ERROR:
            raise error_of(received)
        return msgspec.msgpack.decode(received.body, type=answer)

    def asked(self, realm: str, message: Message, reply: Callable[[Message], object]) -> None:
        """Handle a request from another node. It runs to completion even if cancelled, to avoid partial changes."""

        async def work() -> None:
            try:
                response = await self._components.answer(realm, _decode_request(message.body))
            except errors.RelayError as error:
                reply(error_message(error, 0))
            else:
                reply(Message(kinds.REPLY, "", msgspec.msgpack.encode(response), kinds.MSGPACK))

        def failed(failure: Failure) -> None:
            log.failure("handling a room request from another node failed", failure)
            reply(error_message(errors.InternalError(), 0))

        start_coroutine(work()).addErrback(failed)
