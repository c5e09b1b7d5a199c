"""Benchmarks publishing over HTTP (singly and in batches) and gRPC, compared with relay's own protocol.

Connections are persistent, bodies are 1 KiB, and there are no subscribers. The protocols run in interleaved rounds, so
that background load affects them equally. Each result is the median of the node's CPU time per publication.
"""

from __future__ import annotations

import os
import socket
import statistics
import time
from collections.abc import Callable
from typing import Final

import msgspec

from relay.bench.measurement import Measurement
from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, pin_to_cores
from relay.config.grpc import INSTALLED as GRPC_INSTALLED
from relay.dialects.relay_v1 import BinaryStream
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write
from relay.wire.message import Message

BODY: Final = b'{"text":"%b"}' % (b"x" * 1013)
CONNECTIONS: Final = 4
BATCH: Final = 100
ROUNDS: Final = 5
READ_BYTES: Final = 65_536
HTTP_US_MAX: Final = 60.0
BATCH_RATIO_MAX: Final = 3.0

Publisher = Callable[[], int]
"""A function that publishes some messages, waits for the responses, and returns the number published."""


def measure(reactor: str, seconds: float) -> list[Measurement]:
    """Start a node and measure each protocol for ``seconds``."""
    os.environ["RELAY_API__THIS_MACHINE"] = "publish"
    usable = set(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else set()
    try:
        with benchmark_node(reactor, transport="grpc" if GRPC_INSTALLED else "tcp") as server:
            pin_to_cores(divide_cores()[1])
            publishers = {
                "http": _http_publisher(server, b"publish/bench.http", BODY, 1),
                "batch": _http_publisher(server, b"batch", _batch(), BATCH),
                **({"grpc": _grpc_publisher(server)} if GRPC_INSTALLED else {}),
                "relay": _relay_publisher(server, 1),
                "relay, batch": _relay_publisher(server, BATCH),
            }
            cost_us = _cost_us(server, publishers, seconds / ROUNDS)
    finally:
        pin_to_cores(usable)
        del os.environ["RELAY_API__THIS_MACHINE"]

    batch = cost_us["batch"] / cost_us["relay, batch"]
    return [
        Measurement("publish over HTTP, one message per request", cost_us["http"], "µs", most=HTTP_US_MAX),
        *(Measurement("publish over gRPC, one per call", cost_us[name], "µs") for name in ("grpc",) if name in cost_us),
        Measurement("publish over relay's protocol, one at a time", cost_us["relay"], "µs"),
        Measurement(f"publish over HTTP, {BATCH} per batch", cost_us["batch"], "µs"),
        Measurement(f"publish over relay's protocol, {BATCH} at a time", cost_us["relay, batch"], "µs"),
        Measurement("cost of HTTP batches relative to relay's protocol", batch, "times", most=BATCH_RATIO_MAX),
    ]


def _cost_us(server: Server, publishers: dict[str, Publisher], round_s: float) -> dict[str, float]:
    samples: dict[str, list[float]] = {name: [] for name in publishers}
    for publisher in publishers.values():
        publisher()

    for _ in range(ROUNDS):
        for name, publisher in publishers.items():
            count = 0
            before, end = cpu_s(server.pid), time.monotonic() + round_s
            while time.monotonic() < end:
                count += publisher()
            samples[name].append((cpu_s(server.pid) - before) / count * 1e6)
    return {name: statistics.median(costs) for name, costs in samples.items()}


def _connect(url: str) -> socket.socket:
    host, _, port = url.partition("://")[2].partition("/")[0].rpartition(":")
    return socket.create_connection((host, int(port)))


def _batch() -> bytes:
    steps = [{"publish": {"channel": "bench.http", "body": msgspec.Raw(BODY)}}] * BATCH
    return msgspec.json.encode({"steps": steps})


def _http_publisher(server: Server, path: bytes, body: bytes, count: int) -> Publisher:
    links = [_connect(server.addresses["ws"]) for _ in range(CONNECTIONS)]
    lines = b"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    request = b"POST /api/v1/%b HTTP/1.1\r\n" % path + lines + body

    def publish() -> int:
        for link in links:
            link.sendall(request)
        for link in links:
            response = b""
            # Every response is a single line of JSON.
            while not response.endswith(b"}\n"):
                response += link.recv(READ_BYTES)
            if response.count(b"reached") != count:
                raise RelayError(response.decode("utf-8", "replace")[:200])
        return CONNECTIONS * count

    return publish


def _grpc_publisher(server: Server) -> Publisher:
    from relay.bench.api_grpc import Link

    links = [Link(_connect(server.addresses["grpc"]), BODY) for _ in range(CONNECTIONS)]

    def publish() -> int:
        for link in links:
            link.send_request()
        for link in links:
            link.wait()
        return CONNECTIONS

    return publish


def _relay_publisher(server: Server, count: int) -> Publisher:
    links = [(_connect(server.addresses["tcp"]), BinaryStream()) for _ in range(CONNECTIONS)]
    for link, dialect in links:
        link.sendall(kinds.PREFACE + encode_stream(write(kinds.HELLO, Hello())))
        _wait_for_messages(link, dialect, kinds.WELCOME, 1)
    frames = [Message(kinds.PUBLISH, "bench.relay", BODY, kinds.JSON, 0, seq) for seq in range(1, count + 1)]
    request = b"".join(map(encode_stream, frames))

    def publish() -> int:
        for link, _ in links:
            link.sendall(request)
        for link, dialect in links:
            _wait_for_messages(link, dialect, kinds.REPLY, count)
        return CONNECTIONS * count

    return publish


def _wait_for_messages(link: socket.socket, dialect: BinaryStream, kind: int, count: int) -> None:
    """Read until ``count`` messages of ``kind`` have arrived."""
    while count:
        data = link.recv(READ_BYTES)
        if not data:
            raise RelayError("the node closed the connection")
        for message in dialect.receive(data):
            if message.kind == kinds.ERROR:
                raise RelayError(message.body.decode())
            count -= message.kind == kind
