"""Feeds the same bytes to two socketless nodes, one with the C fast path and one in pure Python.

``Twins.agree`` compares their clients' output, every attribute of their sessions and pending calls, and all counters.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
from twisted.internet.defer import Deferred

from relay.app import Application, Context, Reply
from relay.config import ChannelRule, Config, Handlers, Listener
from relay.config.auth import EVERYTHING
from relay.config.history import ChannelHistory
from relay.config.store import Store
from relay.core import hub
from relay.core.realm import Registration
from relay.core.rpc.pending_calls import PendingCall
from relay.core.sessions import session
from relay.core.sessions.rate_limit import ConnectionRateLimiter
from relay.errors import ApplicationError
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.listener_context import ListenerContext
from relay.protocols.websocket import WebSocketAcceptor, frames_of
from relay.store.age_clock import AgeClock
from relay.store.memory.eviction import EvictingQuota
from relay.store.memory.history import MemoryHistory
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import CLIENT, MASK, request_head
from relay.wire import binary, kinds, websocket
from relay.wire.binary import BinaryDecoder, decode_frame, encode_frame
from relay.wire.message import Message, Sender
from relay.wire.text import LineDecoder, decode_json, encode_json, encode_line

FORMS = ("tcp", "joined", "ws", "browser", "json")
"""The client transports.

``joined`` is TCP on a reactor that coalesces writes, ``browser`` is JSON over WebSocket, and ``json`` is JSON over TCP.
"""
ANYTHING = msgspec.structs.replace(EVERYTHING, bind=("**",))
RULES = (
    ChannelRule(pattern="quiet", echo=False),
    ChannelRule(pattern="stamped", timestamp=True),
    ChannelRule(pattern="last", retained=True),
    ChannelRule(pattern="lossy", slow="drop_oldest"),
    ChannelRule(pattern="kept", history=ChannelHistory(kind="memory", messages_max=100)),
    ChannelRule(pattern="safe", history=ChannelHistory(kind="durable")),
)
COMPILED = (
    (hub, "spread"),
    (session, "release"),
    (binary, "compiled_take"),
    (binary, "compiled_frame"),
    (websocket, "compiled_mask"),
    (websocket, "compiled_messages"),
)
_COMPARED = frozenset(
    (list, deque, session.EmptyResumeBuffer, int, bool, float, str, bytes, Message, Sender, type(None))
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


class Joining(WireTransport):
    """A transport that claims to coalesce writes, like the streams of relay's reactor."""

    joins_writes = True


class Side:
    """One of the two nodes. ``routed`` counts session frames on the Python path; ``waiting`` has pending handlers."""

    def __init__(self, config: Config, compiled: bool) -> None:
        core = self.core = Core(config, ANYTHING)
        self._compiled = compiled

        def now_ms() -> int:
            return int(core.hub.unix_time() * 1000)

        self.memory = MemoryHistory(Store(), EvictingQuota(1 << 28, 0), now_ms, bytes, AgeClock(now_ms, now_ms))
        vars(core)["memory"] = self.memory
        if not compiled:
            core.gate.fast_path = None
        listener = Listener(address="tcp:0", protocols=("relay", "websocket", "mqtt"), name="test")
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
        self.routed = 0
        route = core.router.route

        def counted(who: session.Session, message: Message, approved: bool = False) -> None:
            self.routed += not approved
            route(who, message, approved)

        vars(core.router)["route"] = counted

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Disable the compiled code during the ``with`` block, if this is the pure Python side."""
        gone = [] if self._compiled else [(module, name, getattr(module, name)) for module, name in COMPILED]
        for module, name, _ in gone:
            setattr(module, name, None)
        try:
            yield
        finally:
            for module, name, function in gone:
                setattr(module, name, function)

    def connect(self, form: str) -> None:
        """Open another connection, ready for a hello."""
        protocol = self.factory.buildProtocol(CLIENT)
        assert protocol is not None
        transport = (Joining if form.startswith("joined") else WireTransport)(CLIENT)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        self.transports.append(transport)
        if form == "browser":
            transport.feed(request_head(subprotocol=kinds.SUBPROTOCOL_JSON))
        elif not form.endswith(("json", "mqtt")):
            transport.feed(request_head() if form == "ws" else kinds.PREFACE)
        transport.take()

    def state(self) -> dict[str, Any]:
        """Return the state that the fast path can change, and the related state that it must not."""
        core = self.core
        return {
            "metrics": _slots(core.hub.metrics),
            "sessions": {name: _slots(each) for name, each in core.hub.sessions.items()},
            "heard": [each.heard for each in core.gate.connections],
            "tokens": [_tokens(each._rate_limiter) for each in core.gate.connections],
            "wheel": {
                slot: sorted(
                    (each.caller.id, each.seq) for each in bucket if isinstance(each, PendingCall) and each.caller
                )
                for slot, bucket in core.hub.wheel._buckets.items()
            },
            "storing": (
                core.histories.waiting_bytes,
                [each.in_flight for each in core.router.sequencer.backlogs.values()],
            ),
            "stored": [(each.channel, each.frame, each.at_ms, each.offset) for each in core.durable.appended[-100:]],
            "remembered": self._remembered(),
            "reading": [each.producerState for each in self.transports],
            "ends": [each.ended for each in self.transports],
        }

    def _remembered(self) -> object:
        results: list[HistoryResult] = []
        self.memory.read(HistoryQuery("default", "kept", limit=70, backwards=True), results.append)
        return results, self.memory._quota.bytes


def _tokens(limiter: ConnectionRateLimiter | None) -> list[float]:
    buckets = () if limiter is None else (limiter._frames, limiter._bytes)
    return [round(each._tokens, 3) for each in buckets if each is not None]


@functools.cache
def slots_of(kind: type) -> list[str]:
    """Return the names of a class's slots, including inherited ones."""
    return [name for each in kind.__mro__ for name in vars(each).get("__slots__", ()) if name != "__weakref__"]


def _slots(thing: object) -> dict[str, Any]:
    kind: type = type(thing)
    values = ((name, getattr(thing, name, "unset")) for name in slots_of(kind))
    return {name: value if type(value) in _COMPARED else _shown(value) for name, value in values}


def _shown(value: object) -> Any:
    if type(value) in _COMPARED:
        return value
    if isinstance(value, PendingCall):
        return _slots(value)
    if isinstance(value, Registration):
        return value.session.id, value.procedure.name, value.pending, value.procedure.cursor
    if isinstance(value, session.Session):
        return value.id
    if isinstance(value, dict):
        return {key: _shown(each) for key, each in value.items() if isinstance(key, int | str)}
    return type(value).__name__


class Client:
    """A client of both nodes. ``got`` has the received messages, and ``received`` counts the session frames."""

    def __init__(self, twins: Twins, form: str, number: int) -> None:
        self.twins = twins
        self.form = form
        self.masks = form in ("ws", "browser")
        self.number = number
        self.got: list[Message] = []
        self.received = 0
        self.welcome: dict[str, Any] = {}
        self._decoder = LineDecoder(1 << 24) if form == "json" else BinaryDecoder(1 << 24)

    def framed(self, frame: bytes) -> bytes:
        """Wrap an encoded message for this client's transport."""
        if self.masks:
            return websocket.client_frame(websocket.BINARY if self.form == "ws" else websocket.TEXT, frame, MASK)
        return len(frame).to_bytes(4) + frame

    def encoded(self, message: Message) -> bytes:
        """Encode a message for ``framed``."""
        return encode_json(message) if self.form == "browser" else encode_frame(message)

    def written(self, *messages: Message) -> bytes:
        """Encode messages as this client would send them."""
        if self.form == "json":
            return b"".join(map(encode_line, messages))
        return b"".join(self.framed(self.encoded(each)) for each in messages)

    def feed(self, data: bytes, step: int = 0) -> None:
        """Send bytes to both nodes."""
        self.twins.both(lambda side: side.transports[self.number].feed(data, step))

    def send(self, *messages: Message) -> int:
        """Send messages in one read, and return how many took the Python path on the compiled node."""
        before = self.twins.sides[0].routed
        self.feed(self.written(*messages))
        self.twins.agree()
        return self.twins.sides[0].routed - before

    def take(self) -> list[Message]:
        """Return and clear the received messages."""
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


class Twins:
    """Two nodes, ``sides``: one with compiled code and one without. With ``alone``, there is only the first."""

    def __init__(self, config: Config | None = None, alone: bool = False) -> None:
        self.config = msgspec.structs.replace(config or Config(), channels=RULES)
        self.sides = [Side(self.config, compiled) for compiled in ((True,) if alone else (True, False))]
        self.clients: list[Client] = []

    def both(self, change: Callable[[Side], object]) -> None:
        """Apply ``change`` to each node."""
        for side in self.sides:
            with side.running():
                change(side)

    def client(self, form: str = "tcp", user: str = "", resume: bool = True, was: Client | None = None) -> Client:
        """Connect a client and complete the handshake, resuming the session of ``was`` if given."""
        self.both(lambda side: side.connect(form))
        client = Client(self, form, len(self.clients))
        self.clients.append(client)
        hello: dict[str, Any] = {"user": user, "features": ["resume"] if resume else []}
        if was is not None and "secret" in was.welcome:
            hello["resume"] = {name: was.welcome[name] for name in ("session", "secret")} | {"received": was.received}
        client.send(Message(kinds.HELLO, "", msgspec.json.encode(hello), kinds.JSON))
        if was is not None and client.welcome.get("resumed"):
            client.welcome = was.welcome | client.welcome
            client.received += was.received
        return client

    def agree(self) -> None:
        """End the reactor iteration and compare the nodes. Raise ``AssertionError`` at the first difference."""
        self.both(lambda side: side.core.clock.advance(0))
        for client in self.clients:
            written = [side.transports[client.number].take() for side in self.sides]
            _same(written[0], written[-1], f"the bytes for client {client.number}")
            if written[0]:
                client.hear(written[0])
        if len(self.sides) > 1:
            _same(self.sides[0].state(), self.sides[1].state(), "state")


def _same(ours: Any, theirs: Any, where: str) -> None:
    if ours == theirs:
        return
    if isinstance(ours, dict) and isinstance(theirs, dict) and ours.keys() == theirs.keys():
        for key in ours:
            _same(ours[key], theirs[key], f"{where}.{key}")
    raise AssertionError(f"{where}: {ours!r:.2000} in the lane, {theirs!r:.2000} without")
