"""Runs relay as a node (a back-end server) in a cluster of the "due" game server framework.

Clients connect to due's gateways, called gates. To relay's core (``relay.core``, which manages sessions and routes
messages), each client looks like a connection without a socket.

A gate sends ``trigger`` requests for connection events, and ``deliver`` requests for client frames. Both go through a
``RemoteClient`` to a ``DueProtocol``. In the other direction, this node sends the gate:

- A push request for each frame written to the client.
- A bind request when a handler binds the session to a user.
- A disconnect request when the session is closed.

The gate handles heartbeats. A frame from an unknown client starts a new session, so the gate and this node can be
restarted independently.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay import errors
from relay.compat.due.links import IncomingLink
from relay.compat.due.peers import Peers
from relay.compat.due.protocol import link
from relay.compat.due.protocol.dialect import DueProtocol
from relay.compat.due.protocol.frames import PREFIX, layout_of
from relay.compat.due.protocol.instances import Route, uid_of
from relay.compat.due.protocol.link import Request
from relay.core.hub import Hub
from relay.core.node_api import NodeApi
from relay.dialects.base import DialectProtocol, DialectScheduler
from relay.dialects.length_prefixed import hello
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.http.server import REFUSED
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.message import Message

TRANSPORT: Final = "due-gate"


class RemoteClients:
    """Tracks the clients of all due gates.

    They are treated as the clients of a listener that has no socket. ``listener_context`` is that listener's context.
    """

    events: tuple[int, ...] = (link.CONNECTED, link.BOUND, link.DISCONNECTED)

    def __init__(self, hub: Hub, access: NodeApi, peers: Peers, listener_context: ListenerContext) -> None:
        self._hub = hub
        self._node_api = access
        self._peers = peers
        self._listener_context = listener_context
        self._layout = layout_of(listener_context.listener.due)
        self._clients: dict[tuple[str, int], RemoteClient] = {}

    def routes(self) -> list[Route]:
        """Return the routes to register with due: the configured routes, plus every route that has a handler."""
        layout = self._layout
        numbers = {rule.route for rule in self._listener_context.listener.due.routes}
        handled = (layout.route_of(name) for name in self._hub.local_providers if name.startswith(PREFIX))
        numbers.update(number for number in handled if number is not None)
        return [Route(number, authorized=number in layout.stateful_routes) for number in sorted(numbers)]

    def peers_changed(self) -> None:
        """Do nothing. Gates are looked up when there is something to send."""

    def serve(self, source: IncomingLink, request: Request) -> None:
        """Run a gate's request and reply with success or failure."""
        try:
            self._serve(source, request)
        except errors.RelayError as error:
            self._peers.links.warn(error.label, f"route {request.route} failed for {source.id!r}: {error}")
            source.answer(request, link.FAILED)
        else:
            source.answer(request, link.OK)

    def link_lost(self, source: IncomingLink) -> None:
        """Drop the clients of a gate whose link was lost, because the gate can no longer report their disconnects."""
        if source.kind != link.GATE:
            return
        for gate_id, cid in list(self._clients):
            if gate_id == source.id:
                self._clients.pop((gate_id, cid)).disconnect()

    def _serve(self, source: IncomingLink, request: Request) -> None:
        if source.kind != link.GATE or request.route not in (link.TRIGGER, link.DELIVER):
            raise errors.Unsupported("as a node, relay accepts only events and frames from gates")

        key = (source.id, request.target)
        if request.route == link.TRIGGER and request.kind in (link.CONNECTED, link.DISCONNECTED):
            # A restarted gate reuses connection IDs, possibly before its old links are detected as dead.
            if key in self._clients:
                self._clients.pop(key).disconnect()
            if request.kind == link.DISCONNECTED:
                return

        if request.route == link.DELIVER and not self._layout.is_data(request.frame):
            raise errors.BadBody("the frame does not fit due_cluster.clients")
        remote = self._clients.get(key)
        if remote is None or remote.may_return:
            remote = self._start_client(key)
        remote.handle(request)

    def _start_client(self, key: tuple[str, int]) -> RemoteClient:
        listener_context = self._listener_context
        if key not in self._clients and len(self._clients) >= listener_context.limits.connections_max:
            reason = kinds.LIMIT
        else:
            reason = listener_context.gate.admit("", listener_context.name)
        if reason:
            raise errors.Unavailable(REFUSED.get(reason, "the node is stopping"))

        remote = self._clients[key] = RemoteClient(listener_context, self._node_api, self._peers, *key)
        remote.begin()
        return remote


class RemoteClient:
    """One client of a due gate, acting as the transport of its connection to the core.

    Attributes:
        may_return: True if this node ended the session without disconnecting the client from its gate, which happens
            during a graceful shutdown.
    """

    def __init__(self, listener_context: ListenerContext, access: NodeApi, peers: Peers, gate: str, cid: int) -> None:
        self.may_return = False
        self._listener_context = listener_context
        self._node_api = access
        self._peers = peers
        self._gate_id = gate
        self._cid = cid
        self._expected_uid = 0
        """The user ID that the gate will have once it has processed everything sent to it."""
        self._reported_uid = 0
        """The user ID that the gate last reported.

        After a handler binds the session to a user, frames that are already in flight still carry the previous ID.
        """
        self._applied_uid = 0

        pending = PendingConnection(listener_context, remote=None, host="")
        pending.local = False
        dialect = _RemoteProtocol(listener_context, self)
        self._stream = DialectStreamProtocol(listener_context, _RemotePeer(pending, self, dialect), dialect)

    def begin(self) -> None:
        """Start the client's session."""
        self._listener_context.add_connection("")
        self._stream.makeConnection(self)

    def handle(self, request: Request) -> None:
        """Handle an event or frame from the gate.

        Raise ``RelayError`` if the session cannot be bound to the user that ``request`` names.
        """
        if request.uid != self._reported_uid:
            self._reported_uid = self._expected_uid = request.uid

        session = getattr(self._stream.connection, "session", None)
        if session is not None and self._applied_uid != self._reported_uid:
            if uid_of(session.user) != self._reported_uid:
                self._node_api.bind(session, str(self._reported_uid or ""))
            self._applied_uid = self._reported_uid

        if request.frame and self._stream.transport is not None:
            self._stream.dataReceived(request.frame)

    def disconnect(self) -> None:
        """End the connection to the core."""
        if self._stream.transport is not None:
            self._stream.connectionLost(Failure(ConnectionDone()))

    def push(self, frame: bytes) -> bool:
        """Send a frame to the client through its gate. Return False if it could not be sent."""
        return self._peers.try_send(
            self._gate_id, Request(link.PUSH, kind=link.CONNECTION, target=self._cid, frame=frame)
        )

    def sync_user(self, user: str) -> None:
        """Send the gate a bind or unbind request if the session's user has changed."""
        old_uid = self._expected_uid
        uid = uid_of(user)
        if uid != old_uid and (uid or self._applied_uid == self._reported_uid):
            self._expected_uid = uid
            if uid:
                request = Request(link.BIND, target=self._cid, uid=uid)
            else:
                request = Request(link.UNBIND, uid=old_uid)
            self._peers.try_send(self._gate_id, request)

    def closed(self, reason: int) -> None:
        """Ask the gate to disconnect the client, because the core has ended its session.

        If the session ended because this node is shutting down or unavailable, no request is sent, and the client stays
        connected to the gate.
        """
        self.may_return = reason in (kinds.DRAIN, kinds.UNAVAILABLE)
        if not self.may_return:
            request = Request(link.DISCONNECT, kind=link.CONNECTION, target=self._cid)
            self.may_return = not self._peers.try_send(self._gate_id, request)

    # --- StreamTransport --------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Do nothing.

        Frames are sent one at a time by ``push``, because the gate turns each into a WebSocket message.
        """

    def loseConnection(self) -> None:
        """End the connection in the next reactor iteration."""
        self._listener_context.clock.callLater(0, self.disconnect)

    def abortConnection(self) -> None:
        """End the connection immediately."""
        self.disconnect()

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Do nothing, because the link enforces the buffer limit."""

    def unregisterProducer(self) -> None:
        """Do nothing, because producers are never registered."""

    def pauseProducing(self) -> None:
        """Do nothing.

        All clients of a gate share one link, so it cannot be paused for one of them. The core limits its own buffers.
        """

    def resumeProducing(self) -> None:
        """Do nothing, because reading is never paused."""


class _RemoteProtocol(DueProtocol):
    """A due protocol that has no heartbeats. It notifies its ``RemoteClient`` when the session's user changes."""

    def __init__(self, listener_context: ListenerContext, remote: RemoteClient) -> None:
        self.remote = remote
        super().__init__(listener_context)

    def _set_identity(self, identity: Any) -> None:
        super()._set_identity(identity)
        if identity is not None:
            self.remote.sync_user(identity.user)

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self.scheduler = turns
        return (hello(Login(client=self.name, silence_s=0)),)


class _GateOutput(StreamOutput):
    __slots__ = ()

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        assert isinstance(self.adapter, _RemoteProtocol)
        if not self.adapter.remote.push(head + body):
            self.overflow()


class _RemotePeer(Peer):
    __slots__ = ("_client",)

    def __init__(self, pending: PendingConnection, remote: RemoteClient, machine: _RemoteProtocol) -> None:
        super().__init__(pending, remote, TRANSPORT, machine)
        self._client = remote

    def build_output(self, machine: DialectProtocol, whole: bool) -> StreamOutput:
        return _GateOutput(machine, self.outbox)

    def freshen(self) -> None:
        """Do nothing, because no frames are buffered here."""

    def last_frame(self, reason: int, text: str) -> bytes:
        if self._io is not None:
            self._client.closed(reason)
        return b""
