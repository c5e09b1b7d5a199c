"""The table of parsers that ``fuzz`` runs, with their seeds.

The first byte of an input selects a variant, such as the transport, or whether the client has logged in. The rest is a
sequence of units joined by ``SEPARATOR``, which arrive one after another. Client protocols run behind a real listener
and core, so the code that acts on a decoded message, and encodes it for other protocols, is fuzzed too.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any, Final

import attrs
from h2.config import H2Configuration
from h2.connection import H2Connection
from twisted.internet.task import Clock

from relay.cluster.links import frames as link_frames
from relay.cluster.links.link import Deframer
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import MSG_APP, Entry
from relay.cluster.raft.types import Message as RaftMessage
from relay.compat.due.protocol import link as due_link
from relay.compat.fabrica.protocol.keys import encrypt
from relay.compat.fabrica.protocol.packets import Packet, to_protobuf
from relay.compat.majula.protocol import frames as majula
from relay.compat.teleport.protocol import frames as teleport
from relay.config import ChannelHistory, ChannelRule, Config, Timing
from relay.core.wamp.meta_api import add_procedures
from relay.dialects.registry import SPECS_BY_NAME
from relay.errors import RemoteProtocolError
from relay.http.message import HttpPeer
from relay.http.site import Route, Site
from relay.http2.connection import Http2Connection
from relay.http2.h2_tuning import Http2Options
from relay.http2.methods import BidiStreamingMethod
from relay.internode import codec as routing
from relay.nat.ice import binding, stun
from relay.protocols import proxy_protocol
from relay.protocols.listener_context import ListenerContext
from relay.test.campaigns import garbage_inputs, mqtt_garbage, wamp_garbage
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures import majula as majula_fixtures
from relay.test.support.fixtures import majula_signaling
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.http import mirror
from relay.test.support.fixtures.links import handshake_side, hello_factory
from relay.test.support.fixtures.listener import MASK, ListenerHarness, request_head, websocket_frames
from relay.test.support.samples import (
    cable_packets,
    centrifuge_commands,
    centrifuge_protobuf,
    due_frames,
    fabrica_packets,
    majula_frames,
    teleport_frames,
)
from relay.test.support.samples.grpc_headers import HEAD as GRPC_HEADERS
from relay.test.support.samples.routing_readers import READERS
from relay.test.support.samples.stun_messages import REQUEST as STUN_REQUEST
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.grpc_lengths import add_length_prefix as grpc_message
from relay.wire.handshake import write
from relay.wire.message import Message
from relay.wire.text import encode_json
from relay.wire.websocket import BINARY, CLOSE, PING, TEXT, client_frame

SEPARATOR: Final = b"\xfe|\xfe"
Parse = Callable[[bytes], object]


@attrs.frozen
class Target:
    """A parser to fuzz.

    Attributes:
        start: Builds the parser, and returns a function that runs an input and raises only on a bug.
        dialects: The entries of the protocol registry that the target covers.
    """

    seeds: Sequence[bytes]
    start: Callable[[], Parse]
    dialects: frozenset[str] = frozenset()


def units_of(data):
    return data[1:].split(SEPARATOR)


def seed(variant, *units):
    return bytes((variant,)) + SEPARATOR.join(units)


def sized(unit):
    return len(unit).to_bytes(4) + unit


# Client protocols


@attrs.frozen
class Client:
    """One way to speak a registered protocol.

    Attributes:
        login: The units that log in.
        units: Valid units to send afterwards.
        frame: Adds the framing to a unit, so that a mutation does not usually just break the length field.
        websocket: Whether to connect over WebSocket instead of TCP.
        preface: What precedes the first frame of a stream.
    """

    dialect: str
    login: Sequence[bytes]
    units: Sequence[bytes]
    frame: Callable[[bytes], bytes] = bytes
    websocket: bool = False
    preface: bytes = b""

    def connect(self, door):
        transport = door.connect()
        row = SPECS_BY_NAME[self.dialect]
        if self.websocket:
            transport.feed(request_head(row.path or "/ws", row.subprotocols[0] if row.subprotocols else ""))
            assert transport.take().startswith(b"HTTP/1.1 101 "), self.dialect
        else:
            transport.feed(self.preface)
        return transport

    def send(self, transport, units, framed=True):
        for unit in units:
            data = self.frame(unit) if framed else unit
            if self.websocket:
                data = client_frame(TEXT if SPECS_BY_NAME[self.dialect].text else BINARY, data, MASK)
            transport.feed(data)


class RecordedRandomness(ListenerContext):
    """Uses the random bytes with which the Janus handshake in the seeds was recorded."""

    __slots__ = ()

    def random_bytes(self, size):
        return b"\x02" * size


def new_door(core, protocol, **options):
    door = ListenerHarness(protocol, "websocket", **options)
    door.listener_context.gate = core.gate
    door.listener_context.wall = core.hub.unix_time
    return door


def new_node(protocol):
    """Return a core and a listener for ``protocol``."""
    if protocol == "majula":
        node = majula_fixtures.Relay()
        return node.core, node.door
    history_rule = ChannelRule(pattern="kept.**", history=ChannelHistory())
    core = Core(Config(timing=Timing(resume_window_s=1), channels=(history_rule,)))
    add_procedures(core.hub, core.router)
    if protocol != "janus":
        return core, new_door(core, protocol)
    # The recorded handshake is valid only at its own time.
    core.wall_offset_s = fabrica_packets.NOW - core.hub.unix_time()
    door = new_door(core, protocol, janus=fabrica_packets.KEYS)
    door.listener_context.__class__ = RecordedRandomness
    return core, door


def subscribe_bystanders(core):
    """Subscribe a client of several protocols to the seeds' channel. Return their listeners and transports."""
    results = []
    for client, subscription in BYSTANDERS:
        door = new_door(core, SPECS_BY_NAME[client.dialect].protocol)
        transport = client.connect(door)
        client.send(transport, [*client.login, subscription])
        results.append((door, transport))
    return results


def dialect_target(*clients):
    """Build a target whose variants are each client before and after its login, with and without framing."""
    variants = list(product(clients, (True, False), (True, False)))
    seeds = []
    for number, (client, logged_in, framed) in enumerate(variants):
        units = client.units if logged_in else client.login
        units = units if framed else [client.frame(unit) for unit in units[:3]]
        seeds += [seed(number, unit) for unit in units] + [seed(number, *units)]

    def start():
        core, door = new_node(SPECS_BY_NAME[clients[0].dialect].protocol)
        bystanders = subscribe_bystanders(core)

        def parse(data):
            client, logged_in, framed = variants[data[0] % len(variants) if data else 0]
            transport = client.connect(door)
            client.send(transport, client.login if logged_in else ())
            client.send(transport, units_of(data), framed)
            for each_door, connection in [(door, transport), *bystanders]:
                core.clock.advance(0)
                each_door.turn()
                connection.clear()
            transport.lose()
            door.transports.clear()

        return parse

    return Target(seeds, start, frozenset(client.dialect for client in clients))


def on_both_transports(*args, **options):
    return Client(*args, **options), Client(*args, **options, websocket=True)


def relay_clients(dialect, encode, frame, preface=b""):
    login = [encode(write(kinds.HELLO, {"user": "fuzz", "features": ["resume"], "heartbeat_ms": 60_000}))]
    bodies = ((b"\x81\xa1a\x92\x01\xc4\x01b", kinds.MSGPACK), (b'{"args":[1],"kwargs":{"a":2}}', kinds.WAMP))
    publications = [Message(kinds.PUBLISH, "g.room", body, codec) for body, codec in bodies]
    units = [encode(message) for message in (*garbage_inputs.SEEDS, *publications)]
    return Client(dialect, login, units, frame, preface=preface), Client(dialect, login, units, websocket=True)


def wamp_clients(name, number):
    serializer = wamp_garbage.FORMS[number]
    login = [serializer.write(wamp_garbage.HELLO)]
    units = [serializer.write(seed) for seed in wamp_garbage.SEEDS]
    batch = (lambda unit: unit + b"\x1e") if serializer.text else sized
    return (
        Client(f"wamp.{name}", login, units, websocket=True),
        Client(f"wamp.{name}.batched", login, units, batch, websocket=True),
        Client(f"wamp.raw.{name}", login, units, wamp_garbage.frame, preface=bytes((0x7F, 0xF0 | number, 0, 0))),
    )


def mqtt_clients(level):
    """A unit is a packet without its length."""
    login, *units = (
        packet[:1] + packet[2:] for packet in (mqtt_garbage.login(level, "fuzz"), *mqtt_garbage.seeds(level))
    )
    return on_both_transports("mqtt", [login], units, mqtt_packet)


def mqtt_packet(unit):
    return mqtt_garbage.codec.packet(unit[0], unit[1:]) if unit else b""


def centrifuge_client(dialect, encode):
    commands = [*centrifuge_commands.SEEDS, {"id": 11, "publish": {"channel": "g:room", "data": [1]}}]
    login = {"id": 1, "connect": {"name": "fuzz", "subs": {"kept:b": {"recover": True}}}}
    return Client(dialect, [encode(login)], [encode(command) for command in commands], websocket=True)


def teleport_client(*frames):
    """A frame's length includes the length field."""
    units = [frame[4:] for frame in frames]
    return Client("teleport", units[:1], units, lambda unit: (len(unit) + 4).to_bytes(4) + unit)


def janus_clients():
    """A unit of the second client is encrypted, so that mutations reach the packet decoder."""
    packets = [to_protobuf(Packet(mod, 2, 42, 1, data)) for mod, data in ((1, b"\x08\x01"), (3, bytes(11_000)))]

    def encrypted(unit):
        return sized(unit if unit == login[0] else encrypt(fabrica_packets.SHARED, bytes(12), unit))

    login = [fabrica_packets.HANDSHAKE[4:]]
    plain = on_both_transports("janus", login, [fabrica_packets.HEARTBEAT[4:]], sized)
    return *plain, Client("janus", login, packets, encrypted)


def majula_client():
    def unit(frame):
        return majula.write(frame, 4096)[majula.HEAD_BYTES :]

    def fragment(unit):
        # A registration is accepted only once, so each connection needs a new one.
        if unit == login:
            unit = majula.write(register(next(nonces)), 4096)[majula.HEAD_BYTES :]
        return bytes((majula.LAST,)) + len(unit).to_bytes(3) + unit

    nonces = iter(range(1, 2**62))
    register = partial(majula.build_registration, "n1", majula_fixtures.TOKEN, 10**9)
    login = unit(register(0))
    data = json.dumps({"Fun": "whoami", "Params": {"a": 1}, "Result": 1, "topics": ["g.room"], "seq": 1})
    frames = [majula.Frame(majula.HEARTBEAT, majula_frames.HEARTBEAT, source="n1")]
    frames += [
        majula.Frame(type_, data, entity="init", source="n1", to="relay", route="relay", ttl=9, version_seq=type_)
        for type_ in range(1, 23)
    ]
    return Client("majula", [login], [unit(frame) for frame in frames], fragment)


class SignalingServer(majula_signaling.SignalingCase):
    """Majula's signaling server, whose WebSockets are opened by an HTTP route."""

    def mktemp(self):
        """Return the path of the revocation list, which stays empty."""
        return os.path.join(os.devnull, "none")

    def parse(self, data):
        socket = self.socket("/ws")
        for unit in units_of(data):
            socket.send(unit)
        socket.transport.lose()


def start_signaling():
    server = SignalingServer()
    server.use()
    server.node("b")
    return server.parse


def signaling_seeds():
    register = {"type": "register", "from": "a", "data": {"node_id": "a", "name": "A"}}
    frames = ({"type": "heartbeat"}, majula_signaling.request("b"), majula_signaling.response("b"))
    return [seed(0, json.dumps(register).encode(), json.dumps(frame).encode()) for frame in frames]


WAMP: Final = {name: wamp_clients(name, number) for number, name in enumerate(("json", "msgpack", "cbor"), 1)}
CENTRIFUGE_JSON: Final = centrifuge_client("centrifuge.json", centrifuge_commands.lines)
BYSTANDERS: Final = (
    (WAMP["json"][0], b'[32,1,{},"g.room"]'),
    (WAMP["cbor"][0], wamp_garbage.FORMS[3].write([32, 1, {}, "g.room"])),
    (WAMP["msgpack"][0], wamp_garbage.FORMS[2].write([32, 1, {}, "g.room"])),
    (CENTRIFUGE_JSON, b'{"id":2,"subscribe":{"channel":"g:room"}}'),
    (Client("mqtt", [mqtt_garbage.login(5, "bystander")], ()), b"\x82\x09\0\1\0\0\3g/#\0"),
)
CABLE_PACKETS: Final = (
    cable_packets.PING,
    cable_packets.HELLO,
    cable_packets.TO_USER,
    cable_packets.TO_CHANNEL,
    cable_packets.LARGE,
    cable_packets.REQUEST,
    cable_packets.OK,
    cable_packets.PING_UDP,
    cable_packets.NORMAL,
)
DUE_FRAMES: Final = [
    frame[4:] for frame in (due_frames.HELLO, due_frames.EMPTY, due_frames.SHORT, due_frames.HEARTBEAT)
]
FABRICA_PACKS: Final = [fabrica_packets.example(mod, 0, b"Hi! 100")[4:] for mod in (1, 2)]
TELEPORT_PACKED: Final = teleport.write(
    teleport.V6, teleport.Frame(teleport.CALL, b"2", "/a", 106, b"[]", filters=b"mg")
)


# Transports


def feed_and_close(transport, clock, data):
    for unit in units_of(data):
        transport.feed(unit)
        clock.advance(0)
    transport.lose()


def start_listener(opening=b""):
    """Start a listener for HTTP and WebSocket. Each connection begins with ``opening``."""
    door = ListenerHarness("relay", "websocket", "http", site=Site([Route("", "/echo", mirror)]))

    def parse(data):
        transport = door.connect()
        transport.feed(opening)
        feed_and_close(transport, door.clock, data)
        door.transports.clear()

    return parse


HTTP_SEEDS: Final = (
    seed(0, b"GET /echo?a=%20b HTTP/1.1\r\nHost: x:80\r\nOrigin: http://x\r\nX-Forwarded-For: ::1\r\n\r\n" * 2),
    seed(0, b"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n", b"hello"),
    seed(0, b"PUT /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2;a\r\nh", b"i\r\n0\r\nA: b\r\n\r\n"),
    seed(0, b"OPTIONS http://[::1]:80/echo HTTP/1.0\r\nConnection: keep-alive\r\nOrigin: null\r\n\r\n"),
    seed(0, request_head()),
    seed(0, request_head(headers={"Origin": "https://a.example", "Sec-WebSocket-Extensions": "permessage-deflate"})),
)
WEBSOCKET_SEEDS: Final = (
    seed(0, websocket_frames(*garbage_inputs.SEEDS[:3])),
    seed(0, client_frame(PING, b"hi", MASK), client_frame(CLOSE, b"\x03\xe8bye", MASK)),
    seed(0, client_frame(TEXT, "é".encode() * 100, bytes(4))),
    seed(0, b"\x02\x82\0\0\0\0ab", client_frame(PING, b"", MASK), b"\x80\xff" + (2).to_bytes(8) + b"\0\0\0\0cd"),
)


def start_http2():
    clock = Clock()
    wheel = TimerWheel(clock)
    wheel.start()

    def parse(data):
        transport = WireTransport()
        transport.protocol = Http2Connection(
            lambda call: BidiStreamingMethod(lambda request, message: message, call, 100_000),
            HttpPeer(host="192.0.2.7"),
            Http2Options(),
            wheel,
            lambda: None,
        )
        transport.protocol.makeConnection(transport)
        feed_and_close(transport, clock, data)

    return parse


def http2_seeds():
    client = H2Connection(H2Configuration(client_side=True))
    client.initiate_connection()
    units = [client.data_to_send()]
    for stream in (1, 3):
        client.send_headers(stream, [(":path", "/echo"), *GRPC_HEADERS, ("grpc-timeout", "5S")])
        client.send_data(stream, grpc_message(b"hello"), end_stream=stream == 1, pad_length=stream)
        units.append(client.data_to_send())
    client.ping(bytes(8))
    client.prioritize(3, weight=3)
    client.increment_flow_control_window(100, 3)
    client.update_settings({1: 0, 4: 3})
    client.reset_stream(3)
    client.close_connection()
    units.append(client.data_to_send())
    return [seed(0, *units[:count]) for count in range(1, len(units) + 1)]


# Decoders that are plain functions


def function_target(*variants: tuple[Callable[[bytes], Any], Sequence[bytes]]):
    """Build a target from decoders, each with its seeds, that may raise only ``RemoteProtocolError``."""

    def parse(data):
        decode, _ = variants[data[0] % len(variants) if data else 0]
        with suppress(RemoteProtocolError):
            decode(data[1:])

    return Target([seed(number, frame) for number, (_, some) in enumerate(variants) for frame in some], lambda: parse)


def stun_seeds():
    attributes = {stun.XOR_PEER_ADDRESS: [("192.0.2.1", 1), ("2001:db8::1", 2)]}
    messages = [stun.StunMessage(method, stun.REQUEST, bytes(12), attributes) for method in (1, stun.CREATE_PERMISSION)]
    return [STUN_REQUEST, *(stun.encode(message, key, False) for message in messages for key in (b"", b"key"))]


def stun_attributes(data):
    """Decode ``data`` as the attributes of a request whose header is valid."""
    data += bytes(-len(data) % 4)
    binding.answer_binding_request(stun.HEADER.pack(1, len(data), stun.COOKIE, bytes(12)) + data, ("192.0.2.1", 1))


def read_records(frame):
    for _, _, at, end in routing.iter_records(frame):
        for read in READERS:
            with suppress(RemoteProtocolError):
                read(frame, at, end)


def link_target():
    raft = encode_message(RaftMessage(MSG_APP, 1, 2, 3, 3, 4, (Entry(0, 3, 5, b"entry"),)))
    hello = handshake_side(b"secret", hello_factory(1), dialled=2).begin()
    records = [routing.message_record(b"r", seed, b"", 1) for seed in garbage_inputs.SEEDS[:9]]
    f = link_frames
    return function_target(
        (lambda data: handshake_side(b"secret", hello_factory(2)).receive(data), [hello]),
        (lambda data: Deframer(100_000).add(data), [sized(hello), len(hello).to_bytes(4, "little") + hello]),
        (lambda data: list(f.decode_raft(data)), [f.encode_raft([f.raft_part(1, raft)] * 2)]),
        (f.decode_heartbeats, [f.encode_heartbeats([f.Heartbeat(1, 2, 3, b"c", False)])]),
        (f.decode_heartbeat_responses, [f.encode_heartbeat_responses([f.HeartbeatResponse(1, 2, b"c")])]),
        (f.decode_propose, [f.encode_propose(f.Propose(1, 2, 3, [b"data"]))]),
        (f.decode_propose_response, [f.encode_propose_response(f.ProposeResponse(1, 2, 3, 4, 5, 6))]),
        (f.decode_chunk, [f.encode_chunk(f.SnapshotChunk(1, 2, 3, 4, True, raft, b"data"))]),
        (f.decode_chunk_response, [f.encode_chunk_response(f.SnapshotChunkResponse(1, 2, 3, 4, True))]),
        (read_records, [routing.join_records([record]) for record in records]),
    )


def read_due_link(data):
    for frame in due_link.LinkFrameDecoder(100_000).receive(data):
        due_link.read(frame)


DUE_REQUESTS: Final = [
    due_link.write(due_link.Request(route, 1, 1, 2, 3, due_frames.HELLO, (4, 5), "text")) for route in due_link.LAYOUTS
]
PROXY_HEADERS: Final = (
    b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
    b"PROXY TCP6 ::1 ::2 1 2\r\n",
    b"PROXY UNKNOWN\r\n",
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes(12),
    b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x24" + bytes(36),
)

TARGETS: Final[dict[str, Target]] = {
    "relay.binary": dialect_target(*relay_clients("relay.binary", encode_frame, sized, kinds.PREFACE)),
    "relay.json": dialect_target(*relay_clients("relay.json", encode_json, lambda unit: unit + b"\n")),
    "wamp.json": dialect_target(*WAMP["json"], Client("wamp.raw", [b"\x7f\xf9\0\0"], [b"\0\0\0\1x"])),
    "wamp.msgpack": dialect_target(*WAMP["msgpack"]),
    "wamp.cbor": dialect_target(*WAMP["cbor"]),
    "mqtt": dialect_target(*(client for level in mqtt_garbage.LEVELS for client in mqtt_clients(level))),
    "centrifuge": dialect_target(
        CENTRIFUGE_JSON,
        centrifuge_client("centrifuge.protobuf", centrifuge_protobuf.encoded),
        Client("centrifuge.uni_websocket", [b'{"name":"fuzz","subs":{"kept:a":{}}}'], [b"{}"], websocket=True),
    ),
    "due": dialect_target(*on_both_transports("due", DUE_FRAMES[:1], DUE_FRAMES, sized)),
    "teleport": dialect_target(
        teleport_client(
            teleport_frames.ADD,
            teleport_frames.STATUS,
            teleport_frames.HEARTBEAT,
            TELEPORT_PACKED,
            teleport_frames.BAD,
            teleport_frames.AUTH,
        ),
        teleport_client(teleport_frames.PULL_3, teleport_frames.PUSH_3, teleport_frames.NOT_FOUND_3),
    ),
    "cable": dialect_target(*on_both_transports("cable", [cable_packets.CONNECT], CABLE_PACKETS)),
    "fabrica": dialect_target(*on_both_transports("fabrica", FABRICA_PACKS[:1], FABRICA_PACKS, sized)),
    "janus": dialect_target(*janus_clients()),
    "majula": dialect_target(majula_client()),
    "majula-signaling": Target(signaling_seeds(), start_signaling, frozenset({"majula-signaling"})),
    "http1": Target(HTTP_SEEDS, start_listener),
    "http2": Target(http2_seeds(), start_http2),
    "websocket": Target(WEBSOCKET_SEEDS, partial(start_listener, request_head())),
    "stun": function_target(
        (stun.decode, stun_seeds()),
        (stun_attributes, [seed[stun.HEADER.size :] for seed in stun_seeds()]),
    ),
    "cluster-link": link_target(),
    "due-link": function_target((read_due_link, DUE_REQUESTS)),
    "proxy-protocol": function_target((proxy_protocol.parse, PROXY_HEADERS)),
}
