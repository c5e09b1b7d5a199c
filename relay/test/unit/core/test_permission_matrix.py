"""The permission matrix: every request of every protocol, and every admin operation, with and without permission.

The tests are generated from the tables below, and ``CoverageTests`` compares those with the protocol registry, the
router's frame kinds and the catalog of admin operations. Adding one of these fails until it has a row here.
"""

import json
import os
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import PERMISSIONS, ApiKeyAuthenticator
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers._jobs import JobOperations
from relay.admin.handlers._retained import RetainedOperations
from relay.admin.handlers.channels import ChannelOperations
from relay.admin.handlers.messages import MessageOperations
from relay.admin.handlers.procedures import ProcedureOperations
from relay.admin.handlers.queues import QueueOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.schema.base import Request
from relay.admin.schema.catalog import OPERATIONS
from relay.app import Application
from relay.compat.cable.protocol import packets as cable
from relay.compat.fabrica.protocol.packets import Packet
from relay.compat.majula.core_adapter import CoreAdapter
from relay.compat.majula.http.api import MajulaApi
from relay.compat.majula.http.auth import ApiAccess
from relay.compat.majula.http.operations import MajulaOperations
from relay.compat.majula.http.signaling import SignalingApi
from relay.compat.majula.protocol import frames as majula_frames
from relay.compat.teleport.protocol import frames as teleport_frames
from relay.config import ChannelHistory, ChannelRule, Config
from relay.config.auth import EVERYTHING, Anonymous, Auth, Permit, Procedures
from relay.config.due import Due, DueRoute
from relay.config.majula import Majula
from relay.config.mqtt import Mqtt
from relay.config.teleport import Teleport
from relay.config.tunnels import Tunnels
from relay.core.authorization import AccessRequest, access_requests_of
from relay.core.identity import Identity
from relay.core.permissions import ACTIONS, permissions_for
from relay.core.run_policy import ALLOWED_FLAGS
from relay.dialects import registry
from relay.dialects.mqtt import codec as mqtt_codec
from relay.http.site import Site
from relay.nat.ice.strategies import StrategyStats
from relay.nat.procedures import DirectProcedures
from relay.nat.signaling import SignalingService
from relay.nat.tunnels.endpoints import Ingress
from relay.nat.tunnels.procedures import TunnelProcedures
from relay.nat.tunnels.registry import TunnelRegistry
from relay.protocols.listener_context import ListenerContext
from relay.test.support.access.sites import catalog
from relay.test.support.fixtures import majula, mqtt
from relay.test.support.fixtures.authorizer import Authorizer
from relay.test.support.fixtures.listener import CLIENT, MASK, ListenerHarness, binary_stream, json_lines, request_head
from relay.test.support.fixtures.majula_web import LOCAL_ADDRESS
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.models.twins import Twins
from relay.test.support.samples import cable_packets, fabrica_packets
from relay.test.support.samples import teleport_frames as teleport_samples
from relay.wire import kinds
from relay.wire.handshake import Hello, write
from relay.wire.message import Message
from relay.wire.websocket import TEXT, client_frame

CHANNELS = (ChannelRule(pattern="log", history=ChannelHistory()),)
AUTHORIZER = Procedures(authorizer="may", authorized_roles=("user", "anonymous"))

PUBLISH = AccessRequest("publish", "channel", "news")
SUBSCRIBE = AccessRequest("subscribe", "channel", "news")
HISTORY = AccessRequest("subscribe", "channel", "log")
PRESENCE = AccessRequest("presence", "channel", "news")
CALL = AccessRequest("call", "procedure", "sum")
PUSH = AccessRequest("push", "procedure", "sum")
PUSH_USER = AccessRequest("push", "user", "bob")
REGISTER = AccessRequest("register", "procedure", "mine")
WATCH_USER = AccessRequest("presence", "user", "bob")
EXPOSE = AccessRequest("expose", "tunnel", "demo")
BOB = "s-1"
"""The ID of bob's session, which is the first."""


LISTED_ACTIONS = (*ACTIONS, "enqueue")


def permissions_needed(requests):
    """Return the action and the name of each permission that these requests need."""
    needed = []
    for request in requests:
        name = "bob" if request.kind == "session" else request.name
        if request.action == "push" and request.kind == "queue":
            needed.append(("enqueue", name))
        elif request.action == "push" and request.kind == "procedure":
            needed += [("push", name), ("call", name)]
        else:
            needed.append((request.action, name))
    return needed


def only(*requests):
    """Return the permissions for exactly these requests."""
    needed = permissions_needed(requests)
    return Permit(**{action: tuple(name for each, name in needed if each == action) for action in LISTED_ACTIONS})


def all_but_one(*requests):
    """Yield, for each permission that these requests need, a ``Permit`` that lacks only that name of that action."""
    for action, missing in permissions_needed(requests):
        others = [name for name in getattr(only(*requests), action) if name != missing]
        yield Permit(**dict.fromkeys(LISTED_ACTIONS, ("**",)) | {action: ("other", *others)})


class World:
    """A core in which the user bob receives everything, and clients that connect later have ``permit``.

    Args:
        verdict: If not None, there is an external authorizer that always gives this answer.
    """

    def __init__(self, case, permit, verdict=None):
        auth = Auth(anonymous=Anonymous(permissions=permit), procedures=None if verdict is None else AUTHORIZER)
        core = self.core = QueueCore(config=Config(channels=CHANNELS, auth=auth, majula=Majula(node="relay")))
        core.identify = lambda hello, peer: Identity(
            hello.user, "default", permissions_for(core.permit, hello.user), "test", authrole="trusted"
        )
        self.bob = core.connect("bob", device=registry.SIGNALING)  # Majula's invitations go only to this device
        self.bob.send(kinds.SUBSCRIBE, "**")
        self.bob.send(kinds.CONSUME, "jobs")
        for name in ("sum", "product", "fabrica.1.0", "janus.3.1"):
            self.bob.send(kinds.REGISTER, name)

        self.authorizer = None if verdict is None else Authorizer(core)
        self.case = case
        self.permit = permit
        self.verdict = verdict
        self.doors = []
        self.errors = []
        core.hub.on_refused = lambda session, message, error: self.errors.append(error)
        core.identify = lambda hello, peer: Identity("eve", "default", permissions_for(permit, "eve"), "test")
        self.settle()
        self.bob.receive()

    def connect(self, *protocols, address=CLIENT, **options):
        return self.listen(*protocols, **options).connect(address)

    def listen(self, *protocols, **options):
        door = ListenerHarness(*protocols, **options)
        door.listener_context.gate = self.core.gate
        door.listener_context.wall = self.core.hub.unix_time
        self.doors.append(door)
        return door

    def settle(self):
        for _ in range(3):
            if self.authorizer is not None:
                self.authorizer.answer(self.verdict)
            self.core.turn()
            for door in self.doors:
                door.turn()

    def feed(self, transport, *chunks):
        """Send the chunks one by one, and return what the server sent after the last."""
        for chunk in chunks:
            transport.take()
            transport.feed(chunk)
            self.settle()
        return transport.take()

    def happened(self, request):
        """Return whether the request has had its effect."""
        realm = self.core.hub.realms["default"]
        if request.action == "subscribe":
            return request.name in realm.channels
        if request.action == "register":
            return request.name in realm.procedures
        assert request.action in ("publish", "push", "call", "direct"), request
        return bool(self.bob.receive(kinds.EVENT, kinds.PUSH, kinds.PULL))


class Row(NamedTuple):
    """One request of a protocol.

    Attributes:
        needs: The permissions that the request needs, all of them.
        perform: Makes the request in a ``World``. It returns whether it succeeded, or None to leave that to
            ``World.happened``.
        has_session: False if the external authorizer cannot be asked, so that its presence denies the request.
    """

    needs: tuple[AccessRequest, ...]
    perform: Callable[[World], bool | None]
    has_session: bool = True


# --- relay's own protocol ---------------------------------------------------------------------------------------------


def frame(kind, name="", body=None, **fields):
    numbered = {kinds.FIELD_NUMBERS[key]: value for key, value in fields.items()}
    if body is None:
        return Message(kind, name, seq=1, fields=numbered or None)
    return Message(kind, name, json.dumps(body).encode(), kinds.JSON, 0, 1, numbered or None)


FRAMES = {
    "publish": (frame(kinds.PUBLISH, "news"), PUBLISH),
    "will": (frame(kinds.WILL, "news"), PUBLISH),
    "subscribe": (frame(kinds.SUBSCRIBE, "news"), SUBSCRIBE),
    "subscribe_pattern": (frame(kinds.SUBSCRIBE, "news.*"), SUBSCRIBE._replace(name="news.*")),
    "subscribe_with_presence": (frame(kinds.SUBSCRIBE, "news", {"presence": True}), SUBSCRIBE, PRESENCE),
    "subscribe_shared": (frame(kinds.SUBSCRIBE, "$group.g.news"), SUBSCRIBE),
    "subscribe_user": (frame(kinds.SUBSCRIBE, "$user.bob"), WATCH_USER),
    "history": (frame(kinds.HISTORY, "log"), HISTORY),
    "last_values": (frame(kinds.LAST_VALUES, "news"), SUBSCRIBE),
    "presence": (frame(kinds.PRESENCE, "news"), PRESENCE),
    "presence_of_user": (frame(kinds.PRESENCE, "other", user="bob"), WATCH_USER),
    "register": (frame(kinds.REGISTER, "mine"), REGISTER),
    "call": (frame(kinds.PULL, "sum"), CALL),
    "call_two_names": (frame(kinds.PULL, "product", procedure="sum"), CALL, CALL._replace(name="product")),
    "call_user": (frame(kinds.PULL, "other", user="bob"), AccessRequest("call", "user", "bob")),
    "call_session": (frame(kinds.PULL, "other", session=BOB), AccessRequest("call", "session", BOB)),
    "push": (frame(kinds.PUSH, "sum"), PUSH),
    "push_two_names": (frame(kinds.PUSH, "product", procedure="sum"), PUSH, PUSH._replace(name="product")),
    "push_user": (frame(kinds.PUSH, "other", user="bob"), PUSH_USER),
    "push_inbox": (frame(kinds.PUSH, "other", user="bob", level=1), PUSH_USER),
    "push_session": (frame(kinds.PUSH, "other", session=BOB, user="other"), AccessRequest("push", "session", BOB)),
    "push_queue": (frame(kinds.PUSH, "other", queue="jobs", user="other"), AccessRequest("push", "queue", "jobs")),
    "broadcast": (frame(kinds.PUSH, "news", all=True), AccessRequest("broadcast", "message", "news")),
    "consume": (frame(kinds.CONSUME, "jobs"), AccessRequest("consume", "queue", "jobs")),
    "manage": (frame(kinds.QUEUE_KIND, "jobs", {"op": "pause"}), AccessRequest("manage", "queue", "jobs")),
    "bind": (frame(kinds.BIND, "", {"user": "ann"}), AccessRequest("bind", "user", "ann")),
}
"""Frames, each followed by the permissions that it needs."""
NEEDS_NO_PERMISSION = {
    kinds.REPLY,
    kinds.ERROR,
    kinds.CANCEL,
    kinds.UNSUBSCRIBE,
    kinds.UNREGISTER,
    kinds.UNCONSUME,
    kinds.CREDIT,
    kinds.ACK,
    kinds.NACK,
    kinds.RENEW,
    kinds.REFRESH,
}
"""The frame kinds that only use or give up something that the session already has."""


def native(encode, message):
    def perform(world):
        transport = world.connect("relay")
        hello = encode(write(kinds.HELLO, Hello()))
        replied = world.feed(transport, hello, encode(message).removeprefix(kinds.PREFACE))
        received = world.bob.receive(kinds.EVENT, kinds.PUSH, kinds.PULL)
        return bool(received) or (bool(replied) and not world.errors)

    return perform


def tunnel(**wanted):
    """Open a tunnel, with a stand-in for its public socket."""

    def perform(world):
        core = world.core
        hub = world.core.hub
        tunnels = TunnelRegistry(
            Tunnels(domain="example.org"),
            core.node,
            hub.wheel,
            lambda call: None,
            lambda *arguments: Ingress(),
            os.urandom,
            bool,
        )

        async def open_tunnel(session, number, request):
            return tunnels.open_authorized(session, number, request)

        application = Application(core.node, hub.config.handlers, core.clock, hub.metrics)
        application.add(TunnelProcedures(tunnels, open_tunnel, remote=None), own=True)
        hub.add_local_providers(application.providers())
        hub.system_procedure_guards["$tunnel"] = lambda session, name: None
        world.case.addCleanup(application.stop)

        eve = core.connect("eve")
        for name, body in (("$tunnel.carrier", b""), ("$tunnel.open", {"number": 1, "wanted": wanted})):
            eve.send(kinds.PULL, name, body)
            world.settle()
        return bool(tunnels.endpoints)

    return perform


def native_rows():
    tunnels = {
        "tunnel": Row((EXPOSE,), tunnel(kind="http", name="demo")),
        "tunnel_host": Row(
            (EXPOSE, EXPOSE._replace(name="shop")), tunnel(kind="http", name="demo", host="shop.example.org")
        ),
    }
    return tunnels | {
        f"{name}_{encode.__name__}": Row(tuple(needs), native(encode, message))
        for name, (message, *needs) in FRAMES.items()
        for encode in (binary_stream, json_lines)
    }


# --- other protocols --------------------------------------------------------------------------------------------------


def stream(protocol, *chunks, hang_up=False, **options):
    def perform(world):
        transport = world.connect(protocol, **options)
        world.feed(transport, *chunks)
        if hang_up:
            transport.lose()
            world.settle()

    return perform


def websocket(protocol, path, subprotocol, *messages, expect=None, hang_up=False):
    """Send JSON messages. ``expect`` is part of the answer to the last one if it succeeds."""

    def perform(world):
        transport = world.connect(protocol, "websocket", "http")
        frames = [client_frame(TEXT, json.dumps(message).encode(), MASK) for message in messages]
        answer = world.feed(transport, request_head(path, subprotocol), *frames)
        if hang_up:
            transport.lose()
            world.settle()
        return None if expect is None else expect in answer

    return perform


def wamp(*messages, **options):
    hello = [1, "default", {"roles": {"publisher": {}, "subscriber": {}, "caller": {}, "callee": {}}}]
    return websocket("wamp", "/ws", "wamp.2.json", hello, *messages, **options)


def centrifuge(command, **options):
    connect = {"id": 1, "connect": {}}
    return websocket("centrifuge", "/connection/websocket", "", connect, {"id": 2, **command}, **options)


def due(kind, name):
    options = Due(routes=(DueRoute(route=1, name=name, kind=kind),))
    return stream("due", bytes.fromhex("00000005 00 0001 0001"), due=options)


def teleport(route, type_=teleport_frames.CALL, **meta):
    return stream("teleport", teleport_samples.call(route, b"1", type_, **meta))


def cable_message(scope, name):
    body = bytes((0, 1, scope)) + cable.encode_text(name) + b"hi"
    return stream("cable", cable_packets.connect("eve"), cable.encode_packet(cable.MESSAGE, body))


def janus(world):
    world.core.wall_offset_s = fabrica_packets.NOW - world.core.hub.unix_time()
    call = fabrica_packets.secret(Packet(3, 1, 0, 1, b"hi"))
    transport = world.connect("janus", janus=fabrica_packets.KEYS)
    world.case.patch(ListenerContext, "random_bytes", lambda _, size: b"\x02" * size)
    world.feed(transport, fabrica_packets.HANDSHAKE, call)


def majula_link(type_, data, **more):
    def perform(world):
        core = world.core
        door = world.listen("majula")
        options = Majula(node="relay", token=majula.TOKEN, permissions=world.permit)
        CoreAdapter(options, core.hub, door.listener_context, lambda name: None, maybeDeferred)
        majula.ScriptedPeer(SimpleNamespace(core=core, door=door, options=options), "n1").send(type_, data, **more)
        world.settle()

    return perform


def majula_http(world, protocol):
    """Connect to Majula's HTTP routes from this machine."""
    core = world.core
    hub = world.core.hub
    dispatcher = AdminDispatcher(world.core.clock)
    MessageOperations(dispatcher, hub, core.router, RouterRequester(hub))
    signaling = SignalingService(hub, core.node, hub.config.direct, lambda: ((), False), lambda: "call")
    core.add_collaborators(signaling=signaling)
    application = Application(core.node, hub.config.handlers, core.clock, hub.metrics)
    application.add(DirectProcedures(signaling, StrategyStats()), own=True)
    hub.add_local_providers(application.providers())
    world.case.addCleanup(application.stop)
    access = ApiAccess(ApiKeyAuthenticator(hub.config.api, hub.wheel), lambda: hub.config)
    operations = MajulaOperations(hub, core.router, dispatcher, world.case.fail, world.case.fail)
    routes = MajulaApi(operations, access).routes(4096) + SignalingApi(dispatcher, access, hub.unix_time).routes()
    return world.connect(protocol, "http", address=LOCAL_ADDRESS, site=Site(routes))


def majula_socket(protocol, path, *messages):
    def perform(world):
        frames = [client_frame(TEXT, json.dumps(message).encode(), MASK) for message in messages]
        world.feed(majula_http(world, protocol), request_head(path, "", {"Host": "localhost"}), *frames)

    return perform


def majula_client(method, **more):
    return majula_socket("majula", "/majula/ws/eve", {"method": method, **more})


def majula_get(target):
    def perform(world):
        world.feed(majula_http(world, "majula"), f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())

    return perform


MQTT_CALL = mqtt.publish("sum", level=mqtt.V5, properties={mqtt_codec.RESPONSE_TOPIC: "answers"})
PROTOCOLS = {
    "relay": native_rows(),
    "wamp": {
        "publish": Row((PUBLISH,), wamp([16, 1, {}, "news"])),
        "subscribe": Row((SUBSCRIBE,), wamp([32, 1, {}, "news"])),
        "call": Row((CALL,), wamp([48, 1, {}, "sum"])),
        "register": Row((REGISTER,), wamp([64, 1, {}, "mine"])),
        "testament": Row((PUBLISH,), wamp([48, 1, {}, "wamp.session.add_testament", ["news", [], {}]], hang_up=True)),
    },
    "mqtt": {
        "publish": Row((PUBLISH,), stream("mqtt", mqtt.connect(), mqtt.publish("news"))),
        "subscribe": Row((SUBSCRIBE,), stream("mqtt", mqtt.connect(), mqtt.subscribe(1, "news"))),
        "call": Row((CALL,), stream("mqtt", mqtt.connect(level=mqtt.V5), MQTT_CALL, mqtt=Mqtt(procedures=("sum",)))),
        "will": Row((PUBLISH,), stream("mqtt", mqtt.connect(will=("news", b"gone", 0, False)), hang_up=True)),
    },
    "centrifuge": {
        "publish": Row((PUBLISH,), centrifuge({"publish": {"channel": "news", "data": {}}})),
        "subscribe": Row((SUBSCRIBE,), centrifuge({"subscribe": {"channel": "news"}})),
        "history": Row((HISTORY,), centrifuge({"history": {"channel": "log"}}, expect=b'"history"')),
        "presence": Row((PRESENCE,), centrifuge({"presence": {"channel": "news"}}, expect=b'"presence"')),
        "call": Row((CALL,), centrifuge({"rpc": {"method": "sum", "data": {}}})),
    },
    "due": {
        "call": Row((CALL,), due("call", "sum")),
        "push": Row((PUSH,), due("push", "sum")),
        "publish": Row((PUBLISH,), due("publish", "news")),
    },
    "teleport": {
        "call": Row((CALL,), teleport("/sum")),
        "push": Row((PUSH,), teleport("/sum", teleport_frames.PUSH)),
        "push_user": Row((PUSH_USER,), teleport("/other", teleport_frames.PUSH, user="bob")),
        "publish": Row((PUBLISH,), teleport("/relay/publish", teleport_frames.PUSH, channel="news")),
        "subscribe": Row((SUBSCRIBE,), teleport("/relay/subscribe", channel="news")),
        "register": Row((REGISTER,), stream("teleport", b"", teleport=Teleport(provides=("mine",)))),
    },
    "cable": {
        "push_user": Row((PUSH_USER,), cable_message(1, "bob")),
        "publish": Row((PUBLISH,), cable_message(2, "news")),
        "call": Row(
            (CALL,), stream("cable", cable_packets.connect("eve"), cable.encode_packet(cable.REQUEST, b"\0\0\x03sum\0"))
        ),
    },
    "fabrica": {
        "call": Row((CALL._replace(name="fabrica.1.0"),), stream("fabrica", fabrica_packets.example(1, 0, b"")))
    },
    "janus": {"call": Row((CALL._replace(name="janus.3.1"),), janus)},
    "majula": {
        "link_publish": Row((PUBLISH,), majula_link(majula_frames.PUBLISH, "news|1")),
        "link_subscribe": Row((SUBSCRIBE,), majula_link(majula_frames.TOPIC_INIT, "news")),
        "link_call": Row((CALL,), majula_link(majula_frames.REQUEST, {"Fun": "sum"}, entity="init", invoke_id=1)),
        "publish": Row((PUBLISH,), majula_client("PUBLISH", topic="news")),
        "subscribe": Row((SUBSCRIBE,), majula_client("SUBSCRIBE", topic="news")),
        "register": Row((REGISTER._replace(name="eve.mine"),), majula_client("REGISTER_RPC", fun="mine")),
        "http_publish": Row((PUBLISH,), majula_get("/majula/pub/eve?topic=news&msg=1"), has_session=False),
    },
    "majula-signaling": {
        "connect": Row(
            (AccessRequest("direct", "user", "bob"),),
            majula_socket(
                "majula-signaling",
                "/ws",
                {"type": "register", "data": {"node_id": "eve", "name": "Eve"}},
                {"type": "request_kcp_connection", "data": {"to_node_id": "bob", "invoke_id": "1"}},
            ),
        ),
    },
}
"""The requests of each protocol in the registry."""
CARRIERS = {*registry.TRANSPORTS, registry.ADMIN, registry.GRPC, registry.PROXY}
"""These have no requests of their own. They carry the protocols above or admin operations, or bypass the core."""


def generate(case, cases):
    """Add a test to ``case`` for each entry of ``cases``. It calls ``case.check`` with the entry's arguments."""
    for name, args in cases.items():
        setattr(case, "test_" + re.sub(r"\W", "_", name), lambda self, args=args: self.check(*args))


class ProtocolTests(SynchronousTestCase):
    """A request succeeds with exactly the permissions that it needs, unless the external authorizer refuses it."""

    def succeeds(self, row, permit, verdict=None):
        world = World(self, permit, verdict)
        result = row.perform(world)
        return world.happened(row.needs[0]) if result is None else result

    def check(self, row):
        self.assertTrue(self.succeeds(row, only(*row.needs)), "denied although it has the permissions")
        for permit in all_but_one(*row.needs):
            self.assertFalse(self.succeeds(row, permit), f"allowed with only {permit}")
        self.assertEqual(self.succeeds(row, only(*row.needs), True), row.has_session, "the authorizer approved")
        self.assertFalse(self.succeeds(row, only(*row.needs), False), "allowed although the authorizer refused")
        self.assertFalse(self.succeeds(row, Permit(), True), "the authorizer's approval replaced the permissions")


generate(
    ProtocolTests, {f"{protocol}_{name}": (row,) for protocol, rows in PROTOCOLS.items() for name, row in rows.items()}
)


class FrameTargetTests(SynchronousTestCase):
    """The external authorizer is asked about the same targets that the frame's handler needs permission for."""

    def check(self, message, *needs):
        session = World(self, Permit()).bob.connection.session
        # For the authorizer, a channel's subscribers may also see its presence.
        expected = needs[:1] if message.kind == kinds.SUBSCRIBE else needs
        self.assertEqual(access_requests_of(session, message), expected)


generate(FrameTargetTests, FRAMES)


class RunTests(SynchronousTestCase):
    """A run is delivered or denied as a whole, whatever an earlier client was allowed."""

    def check(self, message, needs):
        twins = Twins()
        bob = twins.client("tcp", "bob")
        bob.send(frame(kinds.SUBSCRIBE, "news"), frame(kinds.REGISTER, "sum"))
        lacking = [(permit, False) for permit in all_but_one(*needs)]
        for permit, allowed in ((EVERYTHING, True), *lacking, (only(*needs), True)):
            twins.permit(permit)
            client = twins.client("tcp", "eve")
            bob.take()
            client.take()
            run_lengths = client.send(message, msgspec.structs.replace(message, seq=2))
            denials = [message for message in client.take() if message.get(kinds.ERROR_CODE) == errors.Denied.code]
            self.assertEqual((len(bob.take()), len(denials)), (2, 0) if allowed else (0, 2))
            if allowed:
                self.assertEqual(run_lengths, [2])


RUNS = {
    "publish": (frame(kinds.PUBLISH, "news"), (PUBLISH,)),
    "call": (frame(kinds.PULL, "sum"), (CALL,)),
    "push_user": (frame(kinds.PUSH, "note", user="bob"), (PUSH_USER,)),
    "push_to_a_procedure_of_a_user": (frame(kinds.PUSH, "sum", user="bob"), (PUSH_USER, PUSH)),
}
generate(RunTests, RUNS)


# --- admin operations -------------------------------------------------------------------------------------------------

INCLUDED_IN = {
    "publish": {"publish", "operate", "admin"},
    "read": {"read", "operate", "admin"},
    "operate": {"operate", "admin"},
    "admin": {"admin"},
}

MANAGE = AccessRequest("manage", "queue", "jobs")
NAMED = {
    "publish": ({"channel": "news"}, PUBLISH),
    "push": ({"name": "sum"}, PUSH),
    "enqueue": ({"queue": "jobs"}, AccessRequest("push", "queue", "jobs")),
    "call": ({"name": "sum"}, CALL),
    "broadcast": ({"channels": ["news"]}, PUBLISH),
    "batch": ({"steps": [{"publish": {"channel": "news"}}]}, PUBLISH),
    "channel.show": ({"channel": "news"}, SUBSCRIBE),
    "channel.presence": ({"channel": "news"}, PRESENCE),
    "channel.history": ({"channel": "log"}, HISTORY),
    "channel.purge": ({"channel": "log"}, AccessRequest("manage", "channel", "log")),
    "channel.subscribe": ({"channel": "news", "user": "bob"}, SUBSCRIBE),
    "channel.unsubscribe": ({"channel": "news", "user": "bob"}, SUBSCRIBE),
    "channel.remove": ({"channel": "news", "user": "bob"}, SUBSCRIBE),
    "procedure.show": ({"procedure": "sum"}, CALL),
    **{f"queue.{command}": ({"queue": "jobs"}, MANAGE) for command in ("peek", "requeue", "purge", "pause", "resume")},
    "queue.forget": ({"queue": "jobs"}, MANAGE),
    "queue.remove": ({"queue": "jobs", "offsets": [1]}, MANAGE),
    **{f"queue.{command}": ({"queue": "jobs"}, MANAGE) for command in ("jobs", "workers")},
    **{f"queue.{command}": ({"queue": "jobs", "offset": 1}, MANAGE) for command in ("job", "cancel", "run")},
    "queue.withdraw": ({"queue": "jobs", "offset": 1, "cancel_key": "secret"}, MANAGE),
    **dict.fromkeys(("job.status", "job.cancel"), ({"handle": f"relay_{'A' * 43}:1:jobs"}, MANAGE)),
    "retained.delete": ({"channel": "news"}, AccessRequest("manage", "channel", "news")),
}
"""The operations that name a target, each with a request and the permission that an API key needs for it."""
FILTERS_ITS_OUTPUT = {"trace"}
"""These accept any name, and leave out what the key may not see."""
NEEDS_A_WHOLE_NODE = {"channel.follow"}
"""``test_channel_follow`` checks the names of these."""
NEEDS_ALL_REALMS = {"queue.turn"}
"""``test_ready_realms`` checks the names of these."""


class RoleTests(SynchronousTestCase):
    """An operation's handler is reached only with a role that includes the operation's."""

    def check(self, name, least):
        operation = OPERATIONS[name]
        dispatcher = AdminDispatcher(Clock())
        ran = set()
        register = dispatcher.register_stream if operation.is_streaming else dispatcher.register
        register(operation, lambda request, caller: succeed(ran.add(caller.name)))
        for role, permissions in PERMISSIONS.items():
            caller = Caller(name=role, permissions=permissions)
            run = dispatcher.start_stream if operation.is_streaming else dispatcher.execute
            result = maybeDeferred(run, operation, Request(), caller)
            self.successResultOf(result.addErrback(lambda failure: failure.trap(errors.Denied)))
        self.assertEqual(ran, INCLUDED_IN[least])


generate(RoleTests, {name: (name, operation.role) for name, operation in catalog.OPERATIONS.items()})


class ApiKeyNameTests(SynchronousTestCase):
    """An API key that is restricted to some names cannot act on others."""

    def succeeds(self, name, fields, permit):
        world = World(self, Permit())
        operation = OPERATIONS[name]
        core = world.core
        hub = world.core.hub
        dispatcher = AdminDispatcher(core.clock)
        requester = RouterRequester(hub)
        MessageOperations(dispatcher, hub, core.router, requester)
        ChannelOperations(dispatcher, hub, core.router, core.sessions.memberships, requester)
        QueueOperations(dispatcher, hub, core.queues, requester)
        JobOperations(dispatcher, core.queues, requester)
        RetainedOperations(dispatcher, hub, core.router, requester)
        ProcedureOperations(dispatcher, hub)

        caller = Caller(name="key", realm="default", name_permissions=permissions_for(permit, ""))
        results = []
        request = msgspec.convert(fields, operation.request)
        Deferred.fromCoroutine(dispatcher.execute(operation, request, caller)).addBoth(results.append)
        for call in world.bob.receive(kinds.PULL):
            world.bob.send(kinds.REPLY, seq=call.seq)
        core.turn()
        core.pass_time(0.3)

        (result,) = results
        if name == "queue.job":  # The queue is empty.
            return result.trap(errors.Denied, errors.NotFound) is errors.NotFound
        if isinstance(result, Failure):
            result.trap(errors.Denied)
            return False
        if name == "procedure.show":
            return bool(result.providers)  # it answers as if the procedure did not exist
        return b"denied" not in msgspec.json.encode(result)  # batches report errors in their reply

    def check(self, name, fields, needs):
        self.assertTrue(self.succeeds(name, fields, only(needs)))
        for permit in all_but_one(needs):
            self.assertFalse(self.succeeds(name, fields, permit), f"allowed with only {permit}")


generate(ApiKeyNameTests, {name: (name, *row) for name, row in NAMED.items()})


class CoverageTests(SynchronousTestCase):
    """The tables are complete."""

    def test_every_protocol(self):
        self.assertEqual(set(PROTOCOLS) | CARRIERS, set(registry.protocols()))

    def test_every_frame_kind(self):
        covered = {message.kind for message, *_ in FRAMES.values()}
        routed = {*World(self, Permit()).core.router.handlers, *ALLOWED_FLAGS, kinds.ERROR}
        self.assertEqual(covered | NEEDS_NO_PERMISSION, routed)

    def test_every_action(self):
        covered = {request.action for rows in PROTOCOLS.values() for row in rows.values() for request in row.needs}
        self.assertEqual(covered, set(ACTIONS))

    def test_every_frame_kind_that_forms_runs(self):
        """A reply needs no permission."""
        self.assertEqual({message.kind for message, _ in RUNS.values()}, set(ALLOWED_FLAGS) - {kinds.REPLY})

    def test_every_operation_that_names_a_target(self):
        fields = {"channel", "channels", "queue", "procedure"}
        named = {name for name, operation in OPERATIONS.items() if fields & set(operation.request.__struct_fields__)}
        self.assertEqual(named - set(NAMED), FILTERS_ITS_OUTPUT | NEEDS_A_WHOLE_NODE | NEEDS_ALL_REALMS)
