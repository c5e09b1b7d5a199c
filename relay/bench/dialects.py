"""Benchmarks three third-party client protocols (dialects) against relay's own protocol.

The dialects are Teleport, Cable and the protocol of the ``due`` game server framework.

The load is the same for every protocol. The connections take turns. Each one sends pre-encoded frames and expects the
same response bytes every time. The dialect and relay's protocol run on the same node, in interleaved rounds.
Each result is the median of the rounds.
"""

from __future__ import annotations

import contextlib
import os
import socket
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Final

import attrs

from relay.bench.measurement import Measurement
from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, pin_to_cores
from relay.compat.cable.protocol import packets
from relay.compat.due.protocol.frames import FrameLayout
from relay.compat.teleport.protocol import frames
from relay.config.due import Due
from relay.errors import ConfigError
from relay.util.ports import free_port
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write
from relay.wire.message import Message

CONNECTIONS: Final = 100
WINDOWS: Final = (1, 16)
"""The numbers of frames to keep in flight per connection.

With 1 frame, most of the time is spent in the kernel. With 16, most of it is spent in the protocol code.
"""
ROUND_SHARE: Final = 0.1
"""The fraction of ``--seconds`` spent on each measurement in a round."""
WAIT_S: Final = 60.0
READ_BYTES: Final = 65_536
ECHO: Final = "bench.echo"
OPTIONS: Final[dict[str, dict[str, object]]] = {
    "relay": {},
    "due": {"due": {"routes": [{"route": 1, "name": ECHO}]}},
    "teleport": {},
    "cable": {},
}


@attrs.frozen
class DialectScript:
    """The bytes that a client sends in one protocol.

    Attributes:
        frame: Builds a request from (seq, body, user). The node must answer with a frame that ends with the same
            body. That frame is either the response or a message delivered to the user.
        handshake: Builds the handshake for a user. The node responds to it.
    """

    protocol: str
    frame: Callable[[int, bytes, str], bytes]
    handshake: Callable[[str], bytes] = lambda user: b""


def _hello(user: str) -> bytes:
    return kinds.PREFACE + encode_stream(write(kinds.HELLO, Hello(user=user)))


def _connect(user: str) -> bytes:
    texts = b"".join(map(packets.encode_text, (user, "bench", "")))
    return packets.encode_packet(packets.CONNECT, b"\1" + texts + packets.NO_PROPERTIES)


CALL: Final = DialectScript(
    "relay", lambda seq, body, _: encode_stream(Message(kinds.PULL, ECHO, body, seq=seq)), _hello
)
PUSH: Final = DialectScript(
    "relay", lambda _, body, user: encode_stream(Message(kinds.PUSH, "m", body, fields={kinds.USER: user})), _hello
)
DUE: Final = DialectScript("due", lambda seq, body, _: FrameLayout(Due()).encode_header(1, seq, len(body)) + body)
TELEPORT: Final = DialectScript(
    "teleport",
    lambda seq, body, _: frames.write(frames.V6, frames.Frame(frames.CALL, b"%d" % seq, "/bench/echo", ord("s"), body)),
)
CABLE: Final = DialectScript(
    "cable",
    lambda _, body, user: packets.encode_packet(
        packets.MESSAGE, b"\0" + packets.encode_properties({packets.USER: user}) + body
    ),
    _connect,
)
COMPARED: Final = (
    ("due request", DUE, CALL, 128, 0.85),
    ("Teleport call", TELEPORT, CALL, 581, 0.85),
    ("Cable message", CABLE, PUSH, 128, 0.8),
)
"""The comparisons to run.

Each row holds a name, the dialect's ``DialectScript``, the equivalent script for relay's protocol, and the body size.
The last value is the target for the dialect's speed, as a fraction of the speed of relay's protocol.
"""


def measure(reactor: str, seconds: float, rounds: int, connections: int = CONNECTIONS) -> list[Measurement]:
    """Start a node and run every comparison."""
    usable = set(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else set()
    measurements = []
    with serving(reactor) as server:
        pin_to_cores(divide_cores()[1])
        try:
            for window in WINDOWS:
                for name, dialect, native, size, minimum in COMPARED:
                    sides = ((server, dialect), (server, native))
                    costs = [
                        [cost_us(*side, size, window, connections, seconds * ROUND_SHARE) for side in sides]
                        for _ in range(rounds)
                    ]
                    measurements += _measurements(f"{name}, {size} B, {window} in flight", costs, minimum)
        finally:
            pin_to_cores(usable)
    return measurements


@contextlib.contextmanager
def serving(reactor: str) -> Iterator[Server]:
    """Run a node with one listener per protocol. Its ``addresses`` are keyed by protocol name."""
    ports = {name: free_port() for name in OPTIONS}
    listeners = [
        {"address": f"tcp:{port}:interface=127.0.0.1", "protocols": [name], **OPTIONS[name]}
        for name, port in ports.items()
    ]
    urls = {name: f"tcp://127.0.0.1:{port}" for name, port in ports.items()}
    with benchmark_node(reactor, more={"listeners": listeners}, addresses=urls) as server:
        yield server


def cost_us(server: Server, script: DialectScript, size: int, window: int, connections: int, seconds: float) -> float:
    """Return the node's CPU time per frame, including the response, in microseconds."""
    body, tag = b"x" * (size - 1) + b"!", os.urandom(3).hex()
    users = [f"{tag}{number:03}" for number in range(connections)]
    sent = [b"".join([script.frame(seq + 1, body, user) for seq in range(window)]) for user in reversed(users)]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(_connected(server, script, user)) for user in users]
        expected: list[bytes] = []
        started_at, before_s, count = 0.0, 0.0, 0
        while not count or time.monotonic() - started_at < seconds or cpu_s(server.pid) == before_s:
            for client, data in zip(clients, sent, strict=True):
                client.sendall(data)
            if not expected:
                expected = [_bodies(client, body, window) for client in clients]
                started_at, before_s = time.monotonic(), cpu_s(server.pid)
                continue
            for client, data in zip(clients, expected, strict=True):
                _expect(client, data)
            count += window * connections
        return (cpu_s(server.pid) - before_s) / count * 1e6


def _measurements(name: str, rounds: list[list[float]], minimum: float) -> list[Measurement]:
    dialect, own = map(statistics.median, zip(*rounds, strict=True))
    to_own = statistics.median(own_cost / dialect_cost for dialect_cost, own_cost in rounds)
    return [
        Measurement(name, dialect, "µs", beside={"rounds": rounds}),
        Measurement(f"  speed relative to relay's protocol ({own:.3g} µs)", to_own, "times", least=minimum),
    ]


@contextlib.contextmanager
def _connected(server: Server, script: DialectScript, user: str) -> Iterator[socket.socket]:
    port = int(server.addresses[script.protocol].rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port), WAIT_S) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        handshake = script.handshake(user)
        if handshake:
            client.sendall(handshake)
            _read(client, READ_BYTES)
        yield client


def _bodies(client: socket.socket, body: bytes, count: int) -> bytes:
    data = b""
    while data.count(body) < count:
        data += _read(client, READ_BYTES)
    return data


def _expect(client: socket.socket, expected: bytes) -> None:
    data = _read(client, len(expected))
    while len(data) < len(expected):
        data += _read(client, len(expected) - len(data))
    if data != expected:
        raise ConfigError(f"the node's response differs from its first one: {data[:100]!r}")


def _read(client: socket.socket, bytes_max: int) -> bytes:
    data = client.recv(bytes_max)
    if not data:
        raise ConfigError("the node closed a benchmark connection")
    return data
