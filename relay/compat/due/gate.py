"""Runs relay as a gate of the "due" game server framework: the gateway between game clients and due's nodes.

    client frame ─▶ ``DueProtocol`` ─▶ core (rate limits, hooks, permissions) ─▶ ``DueGate.pull`` ─▶ due node
    node request ─▶ ``GateRequestHandler`` ─▶ sessions

In this module, a "node" is one of due's back-end servers. Each frame from a client has a route, which is a number that
selects the node and handler that process the frame. The gate maps each route to a procedure name and registers that
procedure, unless relay already has a local handler with the same name. A node does not reply to a forwarded frame, but
sends the client a separate message instead. A call therefore completes as soon as it has been forwarded.

The locator is a Redis database in which due records the nodes that each user is bound to.

If the node of a stateful route's user is unknown, the gate asks the locator again before it drops the frame.

If one of relay's handlers logs a client in, the nodes learn of it with the next frame that the gate forwards.

A client's frames are forwarded in its listener's format, and the nodes' frames are read in that of the first due
listener.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final

import attrs
from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from relay import errors
from relay.compat.due.links import IncomingLink
from relay.compat.due.locator import Locator
from relay.compat.due.peers import Peers
from relay.compat.due.protocol import link
from relay.compat.due.protocol.dialect import DueProtocol
from relay.compat.due.protocol.frames import ROUTE, SEQ, VERBATIM, FrameLayout
from relay.compat.due.protocol.instances import Route, RouteTable, uid_of
from relay.compat.due.protocol.link import Request
from relay.core.hub import Hub
from relay.core.node_api import NodeApi
from relay.core.sessions.session import Session
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds, names
from relay.wire.message import Fields, Message

NO_SUCH_CLIENT: Final = "no such client"
WAITING_MAX: Final = 64
"""How many frames of one client may be queued while the gate asks the locator for that client's nodes."""


@attrs.define(eq=False)
class GateClient:
    """A client of the gate.

    ``cid`` is its connection ID and ``uid`` is its user ID. due's nodes use these to refer to the client.

    Attributes:
        queued_frames: The frames that are queued until the locator reports the user's nodes. Each frame is paired with
            its responder if it is a call, and otherwise with None. Only the first frame needs the locator's result. The
            rest are queued behind it to preserve their order.
    """

    cid: int
    session: Session
    dialect: DueProtocol
    uid: int = 0
    queued_frames: list[tuple[Message, IResponder | None]] = attrs.field(factory=list)


@implementer(ILocalProvider)
class DueGate:
    """A plugin that tracks the gate's clients and forwards their frames to due's nodes.

    Args:
        layouts: The frame layout of each due listener.
    """

    name = "due_cluster"

    def __init__(
        self, hub: Hub, access: NodeApi, peers: Peers, layouts: list[FrameLayout], locator: Locator | None
    ) -> None:
        self.clients: dict[int, GateClient] = {}
        self.users: dict[int, GateClient] = {}
        self._hub = hub
        self._node_api = access
        self._peers = peers
        self._layouts = layouts
        self._locator = locator
        self._by_session: dict[Session, GateClient] = {}
        self._route_table = RouteTable()
        self._route_by_procedure: dict[str, int] = {}
        self._last_cid = 0

    def peers_changed(self) -> None:
        """Register a procedure for each route that the known nodes serve."""
        self._route_table = RouteTable(self._peers.instances.values())
        for name in self._route_by_procedure:
            del self._hub.local_providers[name]

        self._route_by_procedure = {}
        for layout in self._layouts:
            for number in self._route_table.routes:
                _, name = layout.kind_and_name_of(number)
                if name not in self._hub.local_providers:
                    self._route_by_procedure[name] = number
        self._hub.add_local_providers(dict.fromkeys(self._route_by_procedure, self))

    def bind(self, client: GateClient, uid: int) -> Deferred[bool]:
        """Bind a client to user ``uid``, or unbind the client if ``uid`` is 0.

        Returns:
            A Deferred that fires with False if the locator fails, in which case the client is unbound.

        Raises:
            RelayError: If the core rejects the binding.
        """
        self._node_api.bind(client.session, str(uid) if uid else "")

        def undo_on_failure(is_stored: bool) -> bool:
            if not is_stored and client.uid == uid and not client.session.ended:
                self.bind(client, 0)
            return is_stored

        return self._sync_user(client).addCallback(undo_on_failure)

    def _sync_user(self, client: GateClient) -> Deferred[bool]:
        """Report the session's user to due's nodes.

        Any older connection of the same user is closed, because due allows only one connection per user.
        """
        uid = uid_of(client.session.user)
        if uid != client.uid:
            self._unbind(client)
        if not uid:
            return succeed(True)

        older = self.users.get(uid, client)
        client.uid = uid
        self.users[uid] = client
        if older is not client:
            older.uid = 0
            older.session.close(kinds.REPLACED, "the user has connected again")

        def announce_binding(is_stored: bool) -> bool:
            if is_stored and client.uid == uid:
                self._notify_nodes(link.BOUND, client)
            return is_stored

        stored = succeed(True) if self._locator is None else self._locator.bind(uid)
        return stored.addCallback(announce_binding)

    def _unbind(self, client: GateClient) -> None:
        if client.uid:
            del self.users[client.uid]
            if self._locator is not None:
                self._locator.unbind(client.uid)
            client.uid = 0

    def _notify_nodes(self, event: int, client: GateClient) -> None:
        for instance in self._peers.instances.values():
            if event in instance.events:
                self._peers.try_send(instance.id, Request(link.TRIGGER, kind=event, target=client.cid, uid=client.uid))

    def _deliver(self, session: Session, message: Message, responder: IResponder | None, may_wait: bool = True) -> None:
        """Forward a client's frame to the due node that serves its route. Raises ``RelayError``.

        If the frame is a call, the call is completed with an empty reply as soon as the frame has been forwarded.
        """
        client = self._by_session.get(session)
        route = self._route_by_procedure.get(message.name)
        if client is None or route is None or client.dialect.layout.route_of(message.name) != route:
            raise errors.Unsupported(f"{message.name} is a route of a node of due, which serves clients of due only")

        if client.queued_frames:
            if len(client.queued_frames) >= WAITING_MAX:
                raise errors.Full(f"{WAITING_MAX} frames of this client are waiting for due_cluster.locator")
            client.queued_frames.append((message, responder))
            return

        if uid_of(session.user) != client.uid:
            self._sync_user(client)  # a handler has bound the session to a user
        bound_nodes = None if self._locator is None else self._locator.nodes.get(client.uid, {})
        try:
            node = self._route_table.select_node(route, client.uid, bound_nodes)
        except errors.NoProvider:
            if not (may_wait and self._locator is not None and self._route_table.routes[route].stateful):
                raise
            # A login binds the user to a node, but the client's next frame can arrive before the locator's event for
            # that binding. Ask the locator directly.
            client.queued_frames.append((message, responder))
            self._locator.refresh(client.uid).addCallback(lambda _: self._deliver_waiting(client))
            return

        dialect = client.dialect
        seq = 0
        if responder is not None:
            _, seq = dialect.pending.get(message.seq, (0, 0))
        body = message.body
        if dialect.encryptor is not None:
            body = dialect.encryptor.encrypt_for_node(body, os.urandom)
        frame = dialect.layout.encode_header(route, seq, len(body)) + body
        self._peers.send(node.id, Request(link.DELIVER, target=client.cid, uid=client.uid, frame=frame))

        if responder is not None:
            dialect.pending.pop(message.seq, None)  # keeps the empty reply from being sent to the client
            responder.reply(b"", kinds.RAW)

    def _deliver_waiting(self, client: GateClient) -> None:
        waiting = client.queued_frames
        client.queued_frames = []
        for index, (message, responder) in enumerate(waiting):
            if client.session.ended or (responder is not None and responder.done):
                continue
            try:
                self._deliver(client.session, message, responder, may_wait=index > 0)
            except errors.RelayError as error:
                if responder is None:
                    self._peers.links.warn("waiting", f"a frame is lost: {error}")
                else:
                    responder.fail(error)

    # --- ILocalProvider ---------------------------------------------------------------------------------------------

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Forward a call to the due node that serves its route."""
        try:
            self._deliver(session, message, answer)
        except errors.RelayError as error:
            answer.fail(error)

    def push(self, session: Session, message: Message) -> None:
        """Forward a one-way message to a due node, with sequence number 0."""
        self._deliver(session, message, None)

    # --- hooks ------------------------------------------------------------------------------------------------------

    def session_started(self, session: Session) -> None:
        """Assign a connection ID to a new due client and notify the nodes."""
        if session.peer is not None and isinstance(session.peer.machine, DueProtocol):
            self._last_cid += 1
            client = GateClient(self._last_cid, session, session.peer.machine)
            self.clients[client.cid] = self._by_session[session] = client
            self._notify_nodes(link.CONNECTED, client)

    def session_ended(self, session: Session, text: str) -> None:
        """Notify the nodes that a due client has disconnected."""
        client = self._by_session.pop(session, None)
        if client is not None:
            del self.clients[client.cid]
            self._notify_nodes(link.DISCONNECTED, client)
            self._unbind(client)


class GateRequestHandler:
    """Handles the requests that due's nodes send to a gate.

    Each request method returns its result, or raises ``NoReceiver`` if the client is not connected to this gate.
    """

    events: tuple[int, ...] = ()

    def __init__(
        self, hub: Hub, access: NodeApi, peers: Peers, layouts: list[FrameLayout], locator: Locator | None
    ) -> None:
        self._hub = hub
        self._node_api = access
        self._links = peers.links
        self._layout = layouts[0]
        self._gate = DueGate(hub, access, peers, layouts, locator)
        self._handlers: dict[int, Callable[[Request], bytes | Deferred[bool]]] = {
            link.BIND: self._bind,
            link.UNBIND: self._unbind,
            link.GET_IP: self._get_address,
            link.STAT: self._count,
            link.IS_ONLINE: self._is_online,
            link.DISCONNECT: self._disconnect,
            link.PUSH: self._push,
            link.MULTICAST: self._push_many,
            link.BROADCAST: self._push_many,
            link.PUBLISH: self._publish,
            link.SUBSCRIBE: self._subscribe,
            link.UNSUBSCRIBE: self._subscribe,
        }
        hub.hooks.add(self._gate)

    def routes(self) -> list[Route]:
        """Return an empty list, because only nodes have routes."""
        return []

    def peers_changed(self) -> None:
        """Update the gate's routes after the set of nodes has changed."""
        self._gate.peers_changed()

    def serve(self, source: IncomingLink, request: Request) -> None:
        """Run a node's request and reply with the result or an error code."""
        try:
            if request.route not in self._handlers:
                raise errors.Unsupported("a gate does not support this route")
            result = self._handlers[request.route](request)
        except errors.NoReceiver:
            source.answer(request, link.NOT_FOUND)
        except errors.RelayError as error:
            self._links.warn(f"route {request.route}", f"route {request.route} failed for {source.id!r}: {error}")
            source.answer(request, link.FAILED)
        else:
            if isinstance(result, bytes):
                source.answer(request, link.OK, result)
            else:
                result.addCallback(lambda done: source.answer(request, link.OK if done else link.FAILED))

    def link_lost(self, source: IncomingLink) -> None:
        """Do nothing. Clients stay connected when a node goes away."""

    def _bind(self, request: Request) -> Deferred[bool]:
        if request.uid <= 0:
            raise errors.BadBody("a uid must be positive")
        return self._gate.bind(self._find_client(link.CONNECTION, request.target), request.uid)

    def _unbind(self, request: Request) -> Deferred[bool]:
        return self._gate.bind(self._find_client(link.USER, request.uid), 0)

    def _get_address(self, request: Request) -> bytes:
        peer = self._find_client(request.kind, request.target).session.peer
        try:
            return IPv4Address(peer.address if peer is not None else "").packed
        except ValueError:
            return b""  # the protocol has room for IPv4 only

    def _count(self, request: Request) -> bytes:
        return link.encode_count(len(self._clients_of_kind(request.kind)))

    def _is_online(self, request: Request) -> bytes:
        return bytes((request.target in self._clients_of_kind(request.kind),))

    def _disconnect(self, request: Request) -> bytes:
        _disconnect_sessions((self._find_client(request.kind, request.target).session,))
        return b""

    def _push(self, request: Request) -> bytes:
        self._send(request, kinds.PUSH, "", [self._find_client(request.kind, request.target).session])
        return b""

    def _push_many(self, request: Request) -> bytes:
        return self._send(request, kinds.PUSH, "", list(self._target_sessions(request)))

    def _publish(self, request: Request) -> bytes:
        """Publish to local subscribers only, because the due node sends the request to every gate."""
        name = names.to_name(request.text)
        channels = [realm.channels[name] for realm in self._hub.realms.values() if name in realm.channels]
        members = [session for channel in channels for session in channel.members if _speaks_due(session)]
        return self._send(request, kinds.EVENT, name, members)

    def _subscribe(self, request: Request) -> bytes:
        change = self._node_api.subscribe if request.route == link.SUBSCRIBE else self._node_api.unsubscribe
        for session in list(self._target_sessions(request)):
            change(session, names.to_name(request.text))
        return b""

    def _send(self, request: Request, kind: int, name: str, sessions: list[Session]) -> bytes:
        layout = self._layout
        if not layout.is_data(request.frame):
            raise errors.BadBody("the frame does not fit due.byte_order, due.route_bytes and due.seq_bytes")

        header = layout.header_struct.unpack_from(request.frame)
        route = header[2]
        seq = header[3] if layout.has_seq else 0
        if not name:
            _, name = layout.kind_and_name_of(route)
        # If the game uses encryption, the node has already applied it.
        fields: Fields = {kinds.METADATA: {ROUTE: str(route), SEQ: str(seq), VERBATIM: "true"}}
        body = request.frame[layout.header_struct.size :]
        message = Message(kind, name, body, layout.codec, fields=fields)

        reached = self._hub.deliver(message, sessions)
        if request.disconnect_after:
            _disconnect_sessions(sessions)
        return link.encode_count(reached)

    def _clients_of_kind(self, kind: int) -> dict[int, GateClient]:
        if kind not in (link.CONNECTION, link.USER):
            raise errors.BadBody(f"there are no sessions of kind {kind}")
        return self._gate.clients if kind == link.CONNECTION else self._gate.users

    def _find_client(self, kind: int, target: int) -> GateClient:
        client = self._clients_of_kind(kind).get(target)
        if client is None:
            raise errors.NoReceiver(NO_SUCH_CLIENT)
        return client

    def _target_sessions(self, request: Request) -> Iterator[Session]:
        clients = self._clients_of_kind(request.kind)
        targets = clients if request.route == link.BROADCAST else request.targets
        return (clients[target].session for target in targets if target in clients)


def _speaks_due(session: Session) -> bool:
    return session.peer is not None and isinstance(session.peer.machine, DueProtocol)


def _disconnect_sessions(sessions: Iterable[Session]) -> None:
    for session in sessions:
        session.close(kinds.KICKED, "a node of due has disconnected it")
