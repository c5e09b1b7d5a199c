"""relay as a node behind gates of due: each client of a gate is a connection of the core, without a socket.

    trigger, deliver ─▶ ``RemoteClient`` ─▶ a machine of due ─▶ the core
    what the machine writes ─▶ push; a handler's bind ─▶ bind; the core's goodbye ─▶ disconnect, to the gate

Heartbeats are the gate's business. A client that is unknown here begins with its next frame, so either side may start
again while the other goes on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay import errors
from relay.core.hub import Hub
from relay.core.node_api import NodeApi
from relay.dialects.base import DialectProtocol, DialectScheduler
from relay.dialects.due import link
from relay.dialects.due.frames import PREFIX, form_of
from relay.dialects.due.instances import Route, uid_of
from relay.dialects.due.link import Request
from relay.dialects.due.protocol import DueProtocol
from relay.dialects.length_prefixed import hello
from relay.node.compat.due.links import IncomingLink
from relay.node.compat.due.peers import Peers
from relay.protocols.detection import REFUSED
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.wire import kinds
from relay.wire.handshake import Login
from relay.wire.message import Message

TRANSPORT: Final = "due-gate"


class RemoteClients:
    """The clients of all gates. ``entrance``: has their listener, which has no socket."""

    events: tuple[int, ...] = (link.CONNECTED, link.BOUND, link.DISCONNECTED)

    def __init__(self, hub: Hub, access: NodeApi, peers: Peers, entrance: ListenerContext) -> None:
        self._hub = hub
        self._access = access
        self._peers = peers
        self._entrance = entrance
        self._form = form_of(entrance.listener.due)
        self._guests: dict[tuple[str, int], RemoteClient] = {}

    def routes(self) -> list[Route]:
        """Those of the table, and those that have a handler."""
        form = self._form
        numbers = {each.route for each in self._entrance.listener.due.routes}
        handled = (form.route_of(name) for name in self._hub.local if name.startswith(PREFIX))
        numbers.update(each for each in handled if each is not None)
        return [Route(each, authorized=each in form.stateful) for each in sorted(numbers)]

    def peers_changed(self) -> None:
        """A gate is looked for when something is sent to it."""

    def serve(self, source: IncomingLink, request: Request) -> None:
        """As ``Served``."""
        try:
            self._serve(source, request)
        except errors.RelayError as error:
            self._peers.links.warn(error.label, f"route {request.route} fails for {source.id!r}: {error}")
            source.answer(request, link.FAILED)
        else:
            source.answer(request, link.OK)

    def unlinked(self, source: IncomingLink) -> None:
        """Nobody would say when its clients leave."""
        for key in [each for each in self._guests if each[0] == source.id and source.kind == link.GATE]:
            self._guests.pop(key).gone()

    def _serve(self, source: IncomingLink, request: Request) -> None:
        if source.kind != link.GATE or request.route not in (link.TRIGGER, link.DELIVER):
            raise errors.Unsupported("as a node, relay takes the events and frames of gates only")
        key = (source.id, request.target)
        if request.route == link.TRIGGER and request.kind in (link.CONNECTED, link.DISCONNECTED):
            # A gate that has started again counts its cids anew, maybe before its old links are found dead.
            if key in self._guests:
                self._guests.pop(key).gone()
            if request.kind == link.DISCONNECTED:
                return
        if request.route == link.DELIVER and not self._form.is_data(request.frame):
            raise errors.BadBody("the frame does not fit due_cluster.clients")
        guest = self._guests.get(key)
        if guest is None or guest.may_return:
            guest = self._begin(key)
        guest.take(request)

    def _begin(self, key: tuple[str, int]) -> RemoteClient:
        entrance = self._entrance
        if key not in self._guests and len(self._guests) >= entrance.limits.connections_max:
            reason = kinds.LIMIT
        else:
            reason = entrance.gate.admit("", entrance.name)
        if reason:
            raise errors.Unavailable(REFUSED.get(reason, "the node is stopping"))
        guest = self._guests[key] = RemoteClient(entrance, self._access, self._peers, *key)
        guest.begin()
        return guest


class RemoteClient:
    """One client of a gate, and the transport of its connection. ``may_return``: the core has closed that, but the
    client stays at its gate, where other nodes serve it."""

    def __init__(self, entrance: ListenerContext, access: NodeApi, peers: Peers, gate: str, cid: int) -> None:
        self.may_return = False
        self._entrance = entrance
        self._access = access
        self._peers = peers
        self._gate = gate
        self._cid = cid
        self._uid = 0
        """At the gate, once it has all that was sent to it."""
        self._reported = 0
        """As the gate last said; frames that were under way when a handler bound the user still say the old one."""
        self._applied = 0
        arrival = PendingConnection(entrance, None, "")
        arrival.local = False
        machine = _Machine(entrance, self)
        self._stream = DialectStreamProtocol(entrance, _Peer(arrival, self, machine), machine)

    def begin(self) -> None:
        """Its session begins."""
        self._entrance.arrive("")
        self._stream.makeConnection(self)

    def take(self, request: Request) -> None:
        """An event or a frame. Raises ``RelayError``."""
        if request.uid != self._reported:
            self._reported = self._uid = request.uid
        session = getattr(self._stream.connection, "session", None)
        if session is not None and self._applied != self._reported:
            if uid_of(session.user) != self._reported:
                self._access.bind(session, str(self._reported or ""))
            self._applied = self._reported
        if request.frame and self._stream.transport is not None:
            self._stream.dataReceived(request.frame)

    def gone(self) -> None:
        """The connection ends."""
        if self._stream.transport is not None:
            self._stream.connectionLost(Failure(ConnectionDone()))

    def push(self, frame: bytes) -> bool:
        """To the client; False: it is lost."""
        return self._peers.tell(self._gate, Request(link.PUSH, 0, link.CONNECTION, self._cid, 0, frame))

    def speaks_for(self, user: str) -> None:
        """Tell the gate, if it does not know."""
        before, uid = self._uid, uid_of(user)
        if uid != before and (uid or self._applied == self._reported):
            self._uid = uid
            request = Request(link.BIND, target=self._cid, uid=uid) if uid else Request(link.UNBIND, uid=before)
            self._peers.tell(self._gate, request)

    def closed(self, reason: int) -> None:
        """By the core."""
        self.may_return = reason in (kinds.DRAIN, kinds.UNAVAILABLE)
        if not self.may_return:
            request = Request(link.DISCONNECT, 0, link.CONNECTION, self._cid)
            self.may_return = not self._peers.tell(self._gate, request)

    # --- StreamTransport --------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Frames go by ``push``, each alone: for a client on WebSocket the gate makes one message of each."""

    def loseConnection(self) -> None:
        """Soon."""
        self._entrance.clock.callLater(0, self.gone)

    def abortConnection(self) -> None:
        """Now."""
        self.gone()

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """The link has the limit."""

    def unregisterProducer(self) -> None:
        """Likewise."""

    def pauseProducing(self) -> None:
        """The link is that of all clients, and is read on; the core bounds what it holds."""

    def resumeProducing(self) -> None:
        """Likewise."""


class _Machine(DueProtocol):
    """Without heartbeats; tells ``guest`` whose the session is."""

    def __init__(self, entrance: ListenerContext, guest: RemoteClient) -> None:
        self.guest = guest
        super().__init__(entrance)

    @property
    def identity(self) -> Any:
        return self._identity

    @identity.setter
    def identity(self, identity: Any) -> None:
        self._identity = identity
        if identity is not None:
            self.guest.speaks_for(identity.user)

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self.turns = turns
        return (hello(Login(client=self.name, silence_s=0)),)


class _Line(StreamOutput):
    __slots__ = ()

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        assert isinstance(self.machine, _Machine)
        if not self.machine.guest.push(head + body):
            self.overflow()


class _Peer(Peer):
    __slots__ = ("_guest",)

    def __init__(self, arrival: PendingConnection, guest: RemoteClient, machine: _Machine) -> None:
        super().__init__(arrival, guest, TRANSPORT, machine)
        self._guest = guest

    def line(self, machine: DialectProtocol, whole: bool) -> StreamOutput:
        return _Line(machine, self.outbox)

    def freshen(self) -> None:
        """Nothing waits here."""

    def last_frame(self, reason: int, text: str) -> bytes:
        if self._io is not None:
            self._guest.closed(reason)
        return b""
