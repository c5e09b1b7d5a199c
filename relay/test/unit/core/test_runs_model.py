"""Tests that frames give the same results singly and in runs, whatever is configured and whoever receives them.

``Twins`` compares its two nodes after every step. Nothing is normalized: even the acknowledgements of received frames
must be at the same place in each stream.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.config.auth import Permit
from relay.config.user_budget import UserBudget
from relay.dialects.mqtt import codec
from relay.dialects.wamp import codes as wamp
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.twins import replies_to, request_with
from relay.test.support.models.twins import ANYTHING, Client, Device, Guest, Marker, Side, Twins, WampClient
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message

EXAMPLES = 350
LONG_RUN = 8
RUN_FORMS = ("tcp", "ws", "browser")
MQTT_LEVELS = {"mqtt 3": mqtt.V3, "mqtt 5": mqtt.V5}
USERS = ("ann", "bob", "eve")
CHANNELS = ("room", "room", "room", "safe", "safe", "kept", "quiet", "last", "lossy", "stamped", "$own")
NARROW = Permit(publish=("quiet",), subscribe=("**",), push=("ann",), call=("own.echo",))

SETTINGS: dict[str, tuple[str, dict[str, Any]]] = {
    "frame rate": ("limits", {"frames_per_s_max": 20, "rate_burst_s": 1, "rate_delay_s_max": 2}),
    "byte rate": ("limits", {"bytes_per_s_max": 2000, "rate_burst_s": 1, "rate_delay_s_max": 2}),
    "generous rate": ("limits", {"frames_per_s_max": 10_000, "bytes_per_s_max": 1 << 30}),
    "realm rate": ("limits", {"realm_deliveries_per_s_max": 10, "rate_burst_s": 1}),
    "few calls": ("limits", {"pending_pulls_max": 5}),
    "small calls": ("limits", {"pending_bytes_max": 500}),
    "small frames": ("limits", {"frame_bytes_max": 1024}),
    "small metadata": ("limits", {"metadata_bytes_max": 5}),
    "few held frames": ("limits", {"held_frames_max": 4}),
    "small resume buffer": ("timing", {"resume_bytes_max": 2000, "resume_ack_bytes": 500}),
    "small outbox": ("slow", {"queue_bytes_max": 300}),
    "few writes": ("history", {"under_way_max": 5}),
    "small writes": ("history", {"waiting_bytes_max": 700}),
    "budget": ("user_budget", {"calls_max": 5, "bytes_per_hour_max": 3000}),
}
"""For each feature, a section of the configuration and its settings."""

BODIES = (
    (b'{"a":[1,2]}', kinds.JSON),
    (b'"%b"' % (b"x" * 300), kinds.JSON),
    ("grüße".encode(), kinds.TEXT),
    (b"\xff\0", kinds.RAW),
    (b"", kinds.RAW),
)
JSON_ENDINGS = (
    b'1,"user":"eve"}',
    b'1,"seq":9}',
    b'1,"body":2}',
    b'1,"metadata":{"a":"b"}}',
    b"1}}",
    b" 1}",
    b"1 }",
    b"1} ",
    b"}",
    b"[1,]}",
    b"NaN}",
    b'"\\ud83d"}',
    b'"\xff"}',
    b"11",
)
"""What may follow ``"body":``. Some of these are no JSON, and some try to bring in further keys."""


class Member(NamedTuple):
    form: str
    user: str = "ann"
    subscription: tuple[str, dict[str, Any]] = ("**", {})
    registration: dict[str, Any] | None = None
    is_resumable: bool = True
    permit: Permit = ANYTHING


class Burst(NamedTuple):
    """Frames with the same header. ``changes`` maps positions to a method of ``Oddities`` and its argument."""

    count: int = 2 * LONG_RUN
    has_seq: bool = False
    body: tuple[bytes, int] = BODIES[0]
    changes: dict[int, tuple[str, Any]] = {}
    read_bytes: int = 0


class Oddities:
    """The ways to encode one frame of a burst so that it differs from the others."""

    @staticmethod
    def other(client: Client, message: Message, changes: dict[str, Any]) -> bytes:
        return client.written(replace(message, **changes))

    @staticmethod
    def truncated(client: Client, message: Message, size: int) -> bytes:
        return client.framed(client.encoded(message)[:size])

    @staticmethod
    def corrupted(client: Client, message: Message, position: int) -> bytes:
        frame = bytearray(client.encoded(message))
        frame[position % len(frame)] ^= 1
        return client.framed(bytes(frame))

    @staticmethod
    def ending(client: Client, message: Message, ending: bytes) -> bytes:
        head, key, _ = client.encoded(message).partition(b'"body":')
        return client.framed(head + key + ending)


class World:
    """Twins with some clients. Each public method is a step, and its first argument picks the client."""

    def __init__(self, features: set[str], members: list[Member], nodes: int = 1) -> None:
        config = Config()
        for feature in sorted(features & SETTINGS.keys()):
            section, settings = SETTINGS[feature]
            config = replace(config, **{section: replace(getattr(config, section) or UserBudget(), **settings)})
        self.twins = Twins(config, nodes)
        self.members = members
        self.seq = 100
        self.clients = [self._join(member) for member in members]
        self.guest = Guest(self.twins, 2, "eve") if nodes > 1 else None
        if self.guest is not None:
            self.guest.send(request_with(kinds.SUBSCRIBE, "**"), request_with(kinds.REGISTER, "far"))
        if "tracing" in features:
            self.twins.both(Side.trace)
        if "hooks" in features:
            for name in ("room", "m", "add"):
                self.twins.both(lambda side, name=name: side.core.hooks.add(Marker(name)))
        # A history takes runs only once its store is open.
        self.twins.both(lambda side: side.core.node.publish("default", Message(kinds.PUBLISH, "safe")))
        self.twins.both(Side.store)
        self.longest_runs: Counter[tuple[str, int]] = Counter()

    def _join(self, member: Member, was: Client | None = None) -> Client:
        self.twins.permit(member.permit)
        pattern, options = member.subscription
        if member.form in MQTT_LEVELS:
            level = MQTT_LEVELS[member.form]
            window = {codec.RECEIVE_MAX: 3} if options else codec.NONE
            device = Device(self.twins, level, user=member.user, clean=not member.is_resumable, properties=window)
            device.subscribe({"**": "#", "$group.g.room": "$share/g/room"}.get(pattern, pattern), 1)
            return device

        if member.form == "wamp":
            session = WampClient(self.twins, member.user)
            session.say(wamp.SUBSCRIBE, 1, {}, "safe" if pattern == "safe" else "room")
            session.say(wamp.REGISTER, 2, {}, "add")
            return session

        client = self.twins.client(member.form, member.user, member.is_resumable, was)
        client.send(request_with(kinds.SUBSCRIBE, pattern, **options))
        if member.registration is not None:
            client.send(request_with(kinds.REGISTER, "add", **member.registration))
        return client

    def _client(self, number: int) -> Client:
        """Return a client, after reconnecting it if necessary."""
        number %= len(self.clients)
        client = self.clients[number]
        if client.is_closed:
            client.lose()
            client = self.clients[number] = self._join(self.members[number], client)
        return client

    def _write(self, client: Client, kind: int, frames: list[bytes], read_bytes: int) -> None:
        lengths = client.write(*frames, step=read_bytes)
        key = self.members[self.clients.index(client)].form, kind
        self.longest_runs[key] = max([self.longest_runs[key], *lengths])

    def _send(self, client: Client, messages: list[Message], burst: Burst) -> None:
        frames = [client.written(message) for message in messages]
        for position, (oddity, argument) in burst.changes.items():
            if position < len(frames):
                frames[position] = getattr(Oddities, oddity)(client, messages[position], argument)
        if messages:
            self._write(client, messages[0].kind, frames, burst.read_bytes)

    def _send_packets(self, device: Device, topic: str, burst: Burst) -> None:
        payload, _ = burst.body
        qos = int(burst.has_seq)
        packets = [mqtt.publish(topic, payload, qos, 1 + index, level=device.level) for index in range(burst.count)]
        for position, (oddity, argument) in burst.changes.items():
            if position < len(packets) and oddity == "corrupted":
                packet = bytearray(packets[position])
                packet[argument % len(packet)] ^= 1
                packets[position] = bytes(packet)
            elif position < len(packets) and oddity == "truncated":
                packets[position] = packets[position][:argument]
            elif position < len(packets):
                other = argument.get("body", b"{}") if oddity == "other" else argument
                packets[position] = mqtt.publish(topic, other, qos, 1, level=device.level)
        self._write(device, kinds.PUBLISH, packets, burst.read_bytes)

    def request(self, number: int, header: Message, burst: Burst) -> None:
        client = self._client(number)
        if isinstance(client, Device):
            self._send_packets(client, header.name if header.kind == kinds.PUBLISH else "room", burst)
            return
        if isinstance(client, WampClient):
            for _ in range(3):
                self.seq += 1
                client.say(wamp.CALL, self.seq, {}, "add")
            return
        body, body_codec = burst.body
        messages = []
        for index in range(burst.count):
            self.seq += 1
            seq = self.seq if burst.has_seq or header.kind == kinds.PULL else 0
            # Different bodies show any change of order.
            numbered = body.replace(b"1", b"%d" % index)
            messages.append(replace(header, body=numbered, codec=body_codec, seq=seq))
        self._send(client, messages, burst)

    def answer(self, burst: Burst) -> None:
        """Have every client answer its calls, or acknowledge its MQTT packets."""
        for client in self.clients:
            if isinstance(client, Device):
                packet_ids = [packet.id for packet in client.take() if getattr(packet, "qos", 0)]
                client.write(*(mqtt.ack(mqtt.PUBACK, packet_id) for packet_id in packet_ids))
            elif not isinstance(client, WampClient):
                self._send(client, replies_to(client), burst)
        if self.guest is not None:
            self.guest.send(*replies_to(self.guest))

    def call_from_afar(self, count: int) -> None:
        if self.guest is not None:
            self.seq += count
            self.guest.send(*(Message(kinds.PULL, "add", seq=self.seq - index) for index in range(count)))

    def acknowledge(self, number: int, missing: int) -> None:
        client = self._client(number)
        if not isinstance(client, Device | WampClient):
            client.send(Message(kinds.PONG, fields={kinds.RECEIVED: max(0, client.received - missing)}))

    def pause(self, number: int, is_paused: bool) -> None:
        self._client(number).pause(is_paused)

    def detach(self, number: int) -> None:
        self._client(number).lose()

    def store(self, fails: bool) -> None:
        for side in self.twins.sides:
            side.core.durable.failing = errors.Unavailable() if fails else None
        self.twins.both(Side.store)

    def wait(self) -> None:
        self.twins.both(lambda side: side.core.pass_time(0.2))

    def finish(self) -> None:
        """Bring out whatever the nodes still hold for their clients."""
        self.store(fails=False)
        for number in range(len(self.clients)):
            self.pause(number, is_paused=False)


def mostly(usual: Any, *others: Any) -> st.SearchStrategy[Any]:
    return st.sampled_from([usual] * 2 * len(others) + list(others))


def fields_of(*parts: dict[int, Any]) -> dict[int, Any] | None:
    return {number: value for part in parts for number, value in part.items()} or None


METADATA = mostly({}, *({kinds.METADATA: {key: "value"}} for key in ("a", "a", "relay.a", "wamp.disclose")))
SPECIAL_FIELDS = mostly({}, {kinds.CONFLATION_KEY: "k"}, {kinds.TTL_MS: 100}, {kinds.USER: "bob"}, {kinds.ALL: True})
FLAGS = mostly(0, kinds.NO_ECHO, kinds.NO_ECHO, kinds.NO_COUNT, kinds.UNRELIABLE, kinds.LATEST, kinds.RETAINED)
TARGETS = st.sampled_from([*({kinds.USER: user} for user in (*USERS, "nobody")), {kinds.SESSION: "s1-2"}, {}])
DEADLINES = mostly({}, {kinds.DEADLINE_MS: 100}, {kinds.DEADLINE_MS: 0})


def headers(kind: int, names: tuple[str, ...], flags: Any, *fields: Any) -> st.SearchStrategy[Message]:
    all_fields = st.builds(fields_of, METADATA, SPECIAL_FIELDS, *fields)
    return st.builds(
        lambda name, flags, fields: Message(kind, name, flags=flags, fields=fields),
        st.sampled_from(names),
        flags,
        all_fields,
    )


PLAIN_HEADERS = (
    Message(kinds.PULL, "add"),
    Message(kinds.PUBLISH, "room"),
    Message(kinds.PUBLISH, "safe"),
    Message(kinds.PUSH, "m", fields={kinds.USER: "eve"}),
)
HEADERS = st.one_of(
    headers(kinds.PUBLISH, CHANNELS, FLAGS),
    st.sampled_from(PLAIN_HEADERS),
    st.sampled_from(PLAIN_HEADERS),
    headers(kinds.PUSH, ("m", "m", "add"), FLAGS, TARGETS),
    headers(kinds.PULL, ("add", "add", "add", "far", "own.echo"), st.just(0), DEADLINES),
)
OTHER_HEADERS = (
    {"seq": 0},
    {"seq": 1},
    {"seq": 101},
    {"seq": 2**32 - 1},
    {"name": "quiet"},
    {"kind": kinds.PING},
    {"flags": kinds.NO_ECHO},
    {"fields": {kinds.METADATA: {"a": "other"}}},
    {"codec": kinds.TEXT},
    {"body": b"\xff"},
    {"body": b"1" * 1100},
)
ODDITIES = st.one_of(
    st.tuples(st.just("other"), st.sampled_from(OTHER_HEADERS)),
    st.tuples(st.just("ending"), st.sampled_from(JSON_ENDINGS)),
    st.tuples(st.sampled_from(("truncated", "corrupted")), st.integers(0, 60)),
)
BURSTS = st.builds(
    Burst,
    count=st.sampled_from((2, 3, 12, 12, 20, 70)),
    has_seq=st.booleans(),
    body=mostly(*BODIES),
    changes=st.just({}) | st.dictionaries(st.integers(0, 5), ODDITIES, max_size=2),
    read_bytes=mostly(0, 97, 700),
)
SUBSCRIPTIONS = st.sampled_from(
    (
        *(("**", {}), ("room", {}), ("safe", {}), ("other", {}), ("other", {})) * 2,
        ("room", {"presence": True}),
        ("room", {"max_rate": 5}),
        ("room", {"latest": True}),
        ("**", {"skip_own": True}),
        ("room", {"tags": {"a": "b"}}),
        ("$group.g.room", {}),
    )
)
MEMBERS = st.builds(
    Member,
    form=st.sampled_from((*RUN_FORMS, *RUN_FORMS, "joined", "json", "wamp", *MQTT_LEVELS)),
    user=st.sampled_from(USERS),
    subscription=SUBSCRIPTIONS,
    registration=st.sampled_from(({}, {"concurrency": 3}, {"policy": "round_robin"}, {"policy": "round_robin"})),
    is_resumable=st.booleans(),
    permit=st.sampled_from((*[ANYTHING] * 5, NARROW)),
)
FEATURES = st.sets(st.sampled_from((*SETTINGS, "tracing", "hooks")), max_size=3)
CLIENTS = st.integers(0, 3)
STEP_ARGUMENTS = {
    "request": (CLIENTS, HEADERS, BURSTS),
    "answer": (BURSTS,),
    "call_from_afar": (st.integers(1, 3),),
    "acknowledge": (CLIENTS, st.integers(0, 3)),
    "pause": (CLIENTS, mostly(True, False)),
    "detach": (CLIENTS,),
    "store": (mostly(False, True),),
    "wait": (),
}
STEPS = st.sampled_from([*["request"] * 12, *["answer"] * 4, "store", "store", "pause", *STEP_ARGUMENTS]).flatmap(
    {name: st.tuples(st.just(name), *arguments) for name, arguments in STEP_ARGUMENTS.items()}.get
)


class RunsModelTests(SynchronousTestCase):
    def test_frames_give_the_same_results_singly_and_together(self):
        long_runs = []

        @runs(EXAMPLES)
        @given(
            FEATURES,
            st.lists(MEMBERS, min_size=2, max_size=4),
            st.integers(1, 2),
            st.lists(STEPS, min_size=8, max_size=20),
        )
        def check(features, members, nodes, steps):
            world = World(features, members, nodes)
            try:
                for name, *arguments in steps:
                    getattr(world, name)(*arguments)
                world.finish()
            finally:
                bugs = self.flushLoggedErrors()
            self.assertEqual([bug.getTraceback() for bug in bugs], [])
            long_runs.extend(length for length in world.longest_runs.values() if length >= LONG_RUN)

        check()
        self.assertGreater(len(long_runs), EXAMPLES // 10)  # It is usually about half.

    def test_long_runs_form_in_each_encoding(self):
        push = Message(kinds.PUSH, "m", fields={kinds.USER: "bob"})
        for form in RUN_FORMS:
            for has_seq in (False, True):
                world = World(set(), [Member(form, subscription=("other", {})), Member(form, "bob", registration={})])
                for header in (Message(kinds.PUBLISH, "room"), push, Message(kinds.PULL, "add")):
                    world.request(0, header, Burst(has_seq=has_seq))
                world.answer(Burst())
                self.assertEqual(list(world.longest_runs.values()), [2 * LONG_RUN] * 4, form)

    def test_long_runs_form_in_mqtt(self):
        for form in MQTT_LEVELS:
            for has_seq in (False, True):
                world = World(set(), [Member(form, subscription=("other", {})), Member("ws")])
                world.request(0, Message(kinds.PUBLISH, "room"), Burst(has_seq=has_seq))
                self.assertGreaterEqual(world.longest_runs[form, kinds.PUBLISH], LONG_RUN, form)
