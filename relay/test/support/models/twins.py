"""Feeds the same frames to two socketless nodes. One handles them singly, and the other in runs (``relay.wire.runs``).

The first node gets one frame per read, so its decoders form no runs either. No time passes between those reads, and
nothing is flushed. ``Twins.agree`` compares the bytes for each client, every attribute of the sessions and their
pending calls, the histories and all counters. No code is patched, so this also works on the compiled build.
"""

from __future__ import annotations

import functools
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.app import Application, Context, Reply
from relay.config import ChannelRule, Config, Handlers, Listener, Mqtt
from relay.config.auth import EVERYTHING, Permit
from relay.config.history import ChannelHistory
from relay.config.store import Store
from relay.core.observers import MessageObserver
from relay.core.realm import Registration
from relay.core.rpc.pending_calls import PendingCall
from relay.core.sessions.session import Session
from relay.dialects.mqtt.codec import Reader
from relay.dialects.wamp import codes as wamp
from relay.dialects.wamp.encoded_message import PUBLICATIONS
from relay.errors import ApplicationError, RelayError
from relay.interfaces import IConnection
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.listener_context import ListenerContext
from relay.protocols.websocket import WebSocketAcceptor, frames_of
from relay.store.age_clock import AgeClock
from relay.store.memory.eviction import EvictingQuota
from relay.store.memory.history import MemoryHistory
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import CLIENT, MASK, request_head
from relay.test.support.fixtures.wamp import ROLES as WAMP_ROLES
from relay.wire import kinds, websocket
from relay.wire.binary import BinaryDecoder, decode_frame, encode_frame
from relay.wire.message import Message, Sender
from relay.wire.runs import Run
from relay.wire.text import LineDecoder, decode_json, encode_json, encode_line

FORMS = ("tcp", "joined", "ws", "browser", "json")
"""The transports of relay's own protocol.

``joined`` is TCP on a reactor that coalesces writes, ``browser`` is JSON over WebSocket, and ``json`` is JSON over TCP.
"""
PROTOCOLS = ("relay", "websocket", "mqtt", "wamp")
ANYTHING = msgspec.structs.replace(EVERYTHING, bind=("**",))
RULES = (
    ChannelRule(pattern="quiet", echo=False),
    ChannelRule(pattern="stamped", timestamp=True),
    ChannelRule(pattern="last", retained=True),
    ChannelRule(pattern="lossy", slow="drop_oldest"),
    ChannelRule(pattern="kept", history=ChannelHistory(kind="memory", messages_max=100)),
    ChannelRule(pattern="safe", history=ChannelHistory(kind="durable")),
)


class Own:
    """One handler of each kind, running in the node."""

    def __init__(self, side: Side) -> None:
        self._side = side

    def echo(self, body: bytes) -> bytes:
        return body

    def large(self, body: bytes) -> bytes:
        return body * 1000

    def slow(self, body: bytes) -> bytes:
        self._side.core.clock.rightNow += 1
        return body

    def upper(self, text: str) -> str:
        return text.upper()

    def tagged(self, body: bytes) -> Reply:
        return Reply(body, metadata={"a": "b"})

    def refuses(self, body: bytes) -> bytes:
        raise ApplicationError("no")

    def who(self, context: Context) -> str:
        return context.user

    async def later(self, body: bytes) -> bytes:
        waiting: Deferred[None] = Deferred()
        self._side.waiting.append(waiting)
        await waiting
        return body

    async def parts(self, body: bytes) -> Any:
        yield body

    def tells(self, body: bytes) -> bytes:
        self._side.core.node.publish("default", Message(kinds.PUBLISH, "room", body))
        return body

    def closes(self, body: bytes) -> bytes:
        for each in list(self._side.core.hub.sessions.values()):
            if each.user == "doomed":
                each.close(kinds.NORMAL)
        return body


class Marker:
    """A plugin that replaces the bodies of the messages with one name, so that a skipped hook shows in the output."""

    def __init__(self, name: str) -> None:
        self.name = f"marker-{name}"
        self.message_names = [name]

    def before_message(self, session: Session, message: Message) -> Message:
        return msgspec.structs.replace(message, body=b"7")


class Tracer(MessageObserver):
    """Records the steps of every message."""

    def __init__(self, steps: list[object]) -> None:
        self._steps = steps

    def accepted(self, session: Session, message: Message) -> None:
        self._steps.append(("accepted", session.id, message.kind, message.seq, message.body))

    def delivered(self, message: Message, receivers: object, reached: int) -> None:
        self._steps.append(("delivered", message.body, reached))

    def sent(self, session: Session, message: Message) -> None:
        self._steps.append(("sent", session.id, message.kind, message.seq))


class Joining(WireTransport):
    """A transport that claims to coalesce writes, like the streams of relay's reactor."""

    joins_writes = True


@implementer(IConnection)
class WatchedConnection:
    """Stands between a protocol and its connection, and records the runs that pass."""

    def __init__(self, connection: Any, side: Side) -> None:
        vars(self).update(_connection=connection, _side=side)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._connection, name, value)

    def run_length(self, run: Run) -> int:
        # A corrupted length can turn one read into several frames.
        return self._connection.run_length(run) if self._side.forms_runs else 1

    def receive_run(self, run: Run) -> None:
        self._side.runs.append((run.kind, run.count))
        self._connection.receive_run(run)

    def failed(self, error: RelayError) -> None:
        self._connection.failed(error)

    def lost(self, text: str, clean: bool) -> None:
        self._connection.lost(text, clean)


class Side:
    """One of the two nodes. In a cluster, it is node 1.

    Attributes:
        runs: The kind and length of each run that the core has been given.
        waiting: Fire these to let the calls of ``own.later`` finish.
        observed: Anything that a test appends to this must be equal on both sides.
    """

    def __init__(self, config: Config, forms_runs: bool, nodes: int) -> None:
        core = self.core = Core(config, ANYTHING, prefix="s1")
        self.forms_runs = forms_runs
        self.cluster = MessageCluster(nodes, config, made=[core]) if nodes > 1 else None

        def now_ms() -> int:
            return int(core.hub.unix_time() * 1000)

        core.memory = MemoryHistory(Store(), EvictingQuota(1 << 28, 0), now_ms, bytes, AgeClock(now_ms, now_ms))
        listener = config.listeners[0]
        listener_context = ListenerContext(
            listener, core.gate, core.flusher, core.hub.wheel, core.clock, config.limits, config.timing, config.slow
        )
        listener_context.websockets = WebSocketAcceptor(listener_context)
        self.factory = ProtocolDetectorFactory(listener_context)
        self.application = Application(core.node, Handlers(running_max=20), core.clock, core.hub.metrics)
        self.application.add(Own(self))
        core.hub.add_local_providers(self.application.providers())
        self.transports: list[WireTransport] = []
        self.waiting: list[Deferred[None]] = []
        self.runs: list[tuple[int, int]] = []
        self.observed: list[object] = []
        self.publication_numbers = itertools.count(1)

    def connect(self, form: str, greeting: bytes) -> None:
        """Open another connection, and send its first message."""
        protocol = self.factory.buildProtocol(CLIENT)
        transport = (Joining if form.startswith("joined") else WireTransport)(CLIENT)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        self.transports.append(transport)
        if form == "browser":
            transport.feed(request_head(subprotocol=kinds.SUBPROTOCOL_JSON))
        elif form == "wamp":
            transport.feed(request_head("/ws", "wamp.2.json"))
        elif not form.endswith(("json", "mqtt")):
            transport.feed(request_head() if form == "ws" else kinds.PREFACE)
        transport.take()
        transport.feed(greeting)
        transport.protocol.connection = WatchedConnection(transport.protocol.connection, self)

    def settle(self) -> None:
        """Finish the reactor iteration, and carry the frames between the nodes."""
        if self.cluster is None:
            self.core.clock.advance(0)
        else:
            self.cluster.settle()

    def trace(self) -> None:
        """Start to follow every message."""
        self.core.hub.observers.add(Tracer(self.observed))

    def store(self) -> None:
        """Complete the writes to the durable histories."""
        for core in [self.core] if self.cluster is None else self.cluster.cores.values():
            core.store()

    def take_state(self) -> dict[str, Any]:
        """Return the node's state, with what has been observed and stored since the last call."""
        core = self.core
        remembered: list[HistoryResult] = []
        core.memory.read(HistoryQuery("default", "kept", limit=70, backwards=True), remembered.append)
        state = {
            "metrics": _attributes(core.hub.metrics),
            "sessions": {name: _attributes(session) for name, session in core.hub.sessions.items()},
            "waiting_bytes": core.histories.waiting_bytes,
            "stored": [(append.channel, append.frame, append.at_ms) for append in core.durable.appended],
            "remembered": remembered,
            "reading": [transport.producerState for transport in self.transports],
            "ends": [transport.ended for transport in self.transports],
            "observed": self.observed.copy(),
            "forwarded": None if self.cluster is None else self.cluster.transports[1].ops,
        }
        core.durable.appended.clear()
        self.observed.clear()
        return state


@functools.cache
def _attribute_names(kind: type) -> list[str]:
    """Return the names of a class's slots, or of the attributes that replace them in a compiled class."""
    return [
        name
        for base in kind.__mro__
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType | GetSetDescriptorType) and not name.startswith("__")
    ]


def _attributes(thing: object) -> dict[str, Any]:
    return {name: _comparable(getattr(thing, name, "unset")) for name in _attribute_names(type(thing))}


def _comparable(value: object) -> Any:
    if value is None or isinstance(value, (int, str, list, deque, float, bytes, Message, Sender)):
        return value
    if isinstance(value, dict):
        return {key: _comparable(item) for key, item in value.items() if isinstance(key, int | str)}
    if isinstance(value, PendingCall):
        return _attributes(value)
    if isinstance(value, Registration):
        return value.session.id, value.procedure.name, value.pending, value.procedure.cursor
    if isinstance(value, Session):
        return value.id
    return type(value).__name__


class Client:
    """A client of both nodes. ``got`` has what it has received, and ``received`` counts the session frames."""

    def __init__(self, twins: Twins, form: str) -> None:
        self.twins = twins
        self.form = form
        self.number = len(twins.clients)
        self.got: list[Any] = []
        self.received = 0
        self.welcome: dict[str, Any] = {}
        self._decoder = LineDecoder(1 << 24) if form == "json" else BinaryDecoder(1 << 24)
        twins.clients.append(self)

    def connect(self, greeting: bytes) -> None:
        """Connect to both nodes, and send the first message."""
        self.twins.both(lambda side: side.connect(self.form, greeting))

    @property
    def is_closed(self) -> bool:
        """Whether the connection has been closed by either end."""
        transport = self.twins.together.transports[self.number]
        return bool(transport.ended or transport.gone)

    def framed(self, frame: bytes) -> bytes:
        """Wrap an encoded message for this client's transport."""
        if self.form in ("ws", "browser"):
            return websocket.client_frame(websocket.BINARY if self.form == "ws" else websocket.TEXT, frame, MASK)
        return frame + b"\n" if self.form == "json" else len(frame).to_bytes(4) + frame

    def encoded(self, message: Message) -> bytes:
        """Encode a message for ``framed``."""
        if self.form == "json":
            return encode_line(message).removesuffix(b"\n")
        return encode_json(message) if self.form == "browser" else encode_frame(message)

    def written(self, message: Message) -> bytes:
        """Encode a message as this client would send it."""
        return self.framed(self.encoded(message))

    def write(self, *frames: bytes, step: int = 0) -> list[int]:
        """Send the frames to both nodes, compare those, and return the lengths of the runs that have formed.

        Args:
            step: The size of the reads of the node that forms runs. By default, it gets all frames in one read.
        """
        twins = self.twins
        run_count = len(twins.together.runs)
        for side in twins.each_side():
            transport = side.transports[self.number]
            if side.forms_runs:
                transport.feed(b"".join(frames), step)
            else:
                for frame in frames:
                    transport.feed(frame)
        twins.agree()
        return [length for _, length in twins.together.runs[run_count:]]

    def send(self, *messages: Message) -> list[int]:
        """Like ``write``, for messages."""
        return self.write(*map(self.written, messages))

    def pause(self, is_paused: bool = True) -> None:
        """Stop reading, so that the nodes must hold this client's frames, or read on."""
        for side in self.twins.each_side():
            outbox = side.transports[self.number].producer
            if outbox is not None:
                outbox.pauseProducing() if is_paused else outbox.resumeProducing()
        self.twins.agree()

    def lose(self) -> None:
        """Drop the connection without a goodbye."""
        self.twins.both(lambda side: side.transports[self.number].lose())

    def take(self) -> list[Any]:
        """Return and clear what has been received."""
        got, self.got = self.got, []
        return got

    def hear(self, data: bytes) -> None:
        """Decode data that both nodes have sent."""
        if self.form == "ws":
            found = [decode_frame(payload) for opcode, payload in frames_of(data) if opcode == websocket.BINARY]
        elif self.form == "browser":
            found = [decode_json(payload) for opcode, payload in frames_of(data) if opcode == websocket.TEXT]
        else:
            found = self._decoder.receive(data)
        for message in found:
            if message.kind == kinds.WELCOME:
                self.welcome = self.welcome | {k: v for k, v in msgspec.json.decode(message.body).items() if v}
            self.received += (message.kind >= kinds.SESSION_KIND_MIN) + message.get(kinds.SKIPPED, 0)
        self.got += found


class Device(Client):
    """An MQTT client of both nodes. ``options`` are those of its CONNECT packet."""

    def __init__(self, twins: Twins, level: int = mqtt.V3, form: str = "joined mqtt", **options: Any) -> None:
        super().__init__(twins, form)
        self.level = level
        self.connect(mqtt.connect(f"device{self.number}", level, **options))
        self.take()

    def subscribe(self, topic: str, options: int = 0) -> None:
        """Subscribe, and discard the answer."""
        self.write(mqtt.subscribe(1, topic, options=options, level=self.level))
        self.take()

    def hear(self, data: bytes) -> None:
        reader = Reader(data)
        while reader.at < reader.end:
            first = reader.read_integer(1)
            self.got.append(mqtt.decode_server_packet(first, Reader(reader.read_bytes(reader.length())), self.level))


class WampClient(Client):
    """A WAMP client of both nodes. Unlike the others, it cannot be sent every body."""

    def __init__(self, twins: Twins, user: str) -> None:
        super().__init__(twins, "wamp")
        self.connect(self._frame(wamp.HELLO, "default", {"roles": WAMP_ROLES, "authid": user}))
        self.take()

    def say(self, *message: object) -> None:
        """Send one message."""
        self.write(self._frame(*message))

    def _frame(self, *message: object) -> bytes:
        return websocket.client_frame(websocket.TEXT, msgspec.json.encode(message), MASK)

    def hear(self, data: bytes) -> None:
        self.got += [payload for opcode, payload in frames_of(data) if opcode == websocket.TEXT]


class Guest:
    """A client of another node in both clusters. ``got`` has the messages that it has received."""

    def __init__(self, twins: Twins, node: int, user: str) -> None:
        self.twins = twins
        self.got: list[Message] = []
        self.connections = [side.cluster.connect(node, user) for side in twins.sides]
        twins.guests.append(self)

    def send(self, *messages: Message) -> None:
        """Send the messages in both clusters, and compare those."""
        for _, client in zip(self.twins.each_side(), self.connections, strict=True):
            for message in messages:
                client.connection.receive(decode_frame(encode_frame(message)))  # The core may change its copy.
        self.twins.agree()

    def take(self) -> list[Message]:
        """Return and clear the received messages."""
        got, self.got = self.got, []
        return got


class Twins:
    """The two nodes, ``singly`` and ``together``. With several ``nodes``, each of them has a cluster of its own."""

    def __init__(self, config: Config | None = None, nodes: int = 1, mqtt_options: Mqtt | None = None) -> None:
        config = config or Config()
        listener = Listener(address="tcp:0", protocols=PROTOCOLS, name="test", mqtt=mqtt_options or Mqtt())
        self.config = msgspec.structs.replace(config, channels=(*RULES, *config.channels), listeners=(listener,))
        self.singly = Side(self.config, forms_runs=False, nodes=nodes)
        self.together = Side(self.config, forms_runs=True, nodes=nodes)
        self.sides = [self.singly, self.together]
        self.clients: list[Client] = []
        self.guests: list[Guest] = []

    def each_side(self) -> Iterator[Side]:
        """Yield each node, after switching to its own source of WAMP's publication IDs, which the process shares."""
        for side in self.sides:
            PUBLICATIONS._count = side.publication_numbers
            yield side

    def both(self, change: Callable[[Side], object]) -> None:
        """Apply ``change`` to each node, and compare them."""
        for side in self.each_side():
            change(side)
        self.agree()

    def permit(self, permit: Permit) -> None:
        """Set the permissions of the clients that connect from now on."""
        for side in self.sides:
            side.core.permit = permit

    def client(self, form: str = "tcp", user: str = "", resume: bool = True, was: Client | None = None) -> Client:
        """Connect a client and complete the handshake, resuming the session of ``was`` if given."""
        client = Client(self, form)
        hello: dict[str, Any] = {"user": user, "features": ["resume"] if resume else []}
        if was is not None and "secret" in was.welcome:
            hello["resume"] = {name: was.welcome[name] for name in ("session", "secret")} | {"received": was.received}
        client.connect(client.written(Message(kinds.HELLO, "", msgspec.json.encode(hello), kinds.JSON)))
        if was is not None and client.welcome.get("resumed"):
            client.welcome = was.welcome | client.welcome
            client.received += was.received
        return client

    def agree(self) -> None:
        """End the reactor iteration and compare the nodes. Raise ``AssertionError`` at the first difference."""
        for side in self.each_side():
            side.settle()
        for client in self.clients:
            singly, together = (side.transports[client.number].take() for side in self.sides)
            _assert_same(singly, together, f"the bytes for client {client.number} ({client.form})")
            if together:
                client.hear(together)
        for guest in self.guests:
            singly, together = (client.receive() for client in guest.connections)
            _assert_same(singly, together, "the messages for a client of another node")
            guest.got += together
        _assert_same(self.singly.take_state(), self.together.take_state(), "state")


def _assert_same(singly: Any, together: Any, where: str) -> None:
    if singly == together:
        return
    if isinstance(singly, dict) and isinstance(together, dict) and singly.keys() == together.keys():
        for key in singly:
            _assert_same(singly[key], together[key], f"{where}.{key}")
    if isinstance(singly, Sequence) and isinstance(together, Sequence):
        pairs = enumerate(zip(singly, together, strict=False))
        first = next((index for index, (one, other) in pairs if one != other), min(len(singly), len(together)))
        start = max(0, first - 40) if isinstance(singly, bytes) else first
        singly, together = (
            items[start:] if isinstance(items, bytes) else list(items)[start:] for items in (singly, together)
        )
        where += f", from position {start}"
    raise AssertionError(f"{where}:\n  singly:   {singly!r:.600}\n  together: {together!r:.600}")
