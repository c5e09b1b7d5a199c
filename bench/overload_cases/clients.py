"""The clients of the cases: the generator in ``bench/crowd``, and small blocking clients for relay and MQTT."""

from __future__ import annotations

import functools
import hashlib
import itertools
import json
import socket
import struct
import subprocess
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import peers
from deployments import LOCAL

from overload_cases.case import poll
from overload_cases.servers import CLIENT_CORES, TIMEOUT_S, Server
from relay.bench.load import LoadFailed


@functools.cache
def _build_crowd() -> Path:
    source = peers.HERE / "crowd"
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(source.glob("*.go"))))
    program = peers.BUILD / f"crowd-{digest.hexdigest()[:12]}"
    if not program.exists():
        subprocess.run([peers.executable("go"), "build", "-buildvcs=false", "-o", program], cwd=source, check=True)
    return program


class Crowd:
    """Connects ``count`` clients, and waits until they have subscribed.

    ``bench/crowd/main.go`` describes the ``flags`` and the commands.
    """

    def __init__(
        self, servers: Sequence[Server], count: int = 1, scheme: str = "wss", realm: str = "default", **flags: object
    ) -> None:
        self.count = count
        server = servers[0]
        testbed = server.testbed
        first = testbed.user_count
        testbed.user_count += count

        urls = ",".join(node.url(scheme) for node in servers)
        flags = {"proto": server.protocol, "urls": urls, "first": first, "n": count, "ca": testbed.certificate, **flags}
        if server.has_tokens:
            tokens = [server.token(f"u{number}", realm) for number in range(first, first + count)]
            path = testbed.directory / f"tokens-{first}"
            path.write_text("-\n" * first + "\n".join(tokens))  # A token's line number is its user's number.
            flags["tokens"] = path

        argv = [_build_crowd(), *(f"-{name}={value}" for name, value in flags.items())]
        self.process = testbed.spawn(argv, CLIENT_CORES, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        if not self.wait_until_connected(TIMEOUT_S):
            raise LoadFailed(f"the clients did not connect in {TIMEOUT_S} s: {dict(self.stats())}")

    def command(self, *words: object) -> Counter[str]:
        """Send a command, and return the counters."""
        print(*words, file=self.process.stdin, flush=True)
        return Counter(json.loads(self.process.stdout.readline()))

    def stats(self) -> Counter[str]:
        """Return the counters."""
        return self.command("stats")

    def wait_until_connected(self, timeout_s: float) -> bool:
        """Wait until all clients have subscribed, and return False if it times out."""
        return poll(lambda: self.stats()["ready"] == self.count, timeout_s)

    def wait_until_published(self) -> None:
        """Wait until the last ``publish`` or ``burst`` command has ended."""
        if not poll(lambda: not self.stats()["publishing"], TIMEOUT_S):
            raise LoadFailed(f"the clients were still publishing after {TIMEOUT_S} s")


class _BlockingClient:
    def __init__(self, server: Server) -> None:
        self._socket = socket.create_connection((LOCAL, server.ports["tcp"]), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Close with a reset, so that thousands of connections do not use up the ports in TIME_WAIT.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._input = self._socket.makefile("rb")

    def close(self) -> None:
        """Drop the connection."""
        self._input.close()
        self._socket.close()


class JsonClient(_BlockingClient):
    """Speaks relay's protocol as lines of JSON."""

    def __init__(self, server: Server, user: str = "backend") -> None:
        super().__init__(server)
        self._seqs = itertools.count(1)
        login = {"token": server.token(user)} if server.has_tokens else {"user": user}
        self.send({"kind": "hello", "body": login})
        self.receive("welcome")

    def send(self, *frames: dict[str, Any]) -> None:
        """Send frames in one write."""
        self._socket.sendall("".join(json.dumps(frame) + "\n" for frame in frames).encode())

    def receive(self, *kinds: str) -> dict[str, Any]:
        """Return the next final frame of one of the ``kinds``. Raises ``LoadFailed`` on an unexpected error."""
        for line in self._input:
            frame = json.loads(line)
            if frame["kind"] in kinds and "more" not in frame.get("flags", ()):
                return frame
            if frame["kind"] in ("error", "goodbye"):
                raise LoadFailed(f"the server sent {frame}")
            if frame["kind"] == "ping":
                self.send({"kind": "pong"})
        raise LoadFailed("the server closed the connection")

    def request_all(
        self, frames: Iterable[dict[str, Any]], window: int = 250, expected: Sequence[str] = ("reply",)
    ) -> None:
        """Send requests, ``window`` at a time, and wait for responses of the ``expected`` kinds."""
        numbered = ({**frame, "seq": next(self._seqs)} for frame in frames)
        while batch := list(itertools.islice(numbered, window)):
            self.send(*batch)
            for _ in batch:
                self.receive(*expected)


class MqttClient(_BlockingClient):
    """Speaks MQTT 3.1.1, with packets of up to 16 KiB. It does not wait for the CONNACK or a SUBACK by itself."""

    CONNECT = 0x10
    CONNACK = 0x20
    PUBLISH = 0x30
    PUBACK = 0x40
    SUBSCRIBE = 0x82
    SUBACK = 0x90
    _QOS_1 = 0x02
    _CLEAN_SESSION = 0x02
    _VERSION = 4

    def __init__(self, server: Server, client_id: str, clean: bool = True) -> None:
        super().__init__(server)
        self._packet_ids = (struct.pack(">H", number % 0xFFFF + 1) for number in itertools.count())
        flags = self._CLEAN_SESSION if clean else 0
        keep_alive_s = 0
        header = _mqtt_string("MQTT") + struct.pack(">BBH", self._VERSION, flags, keep_alive_s)
        self.send(self.CONNECT, header + _mqtt_string(client_id))

    def send(self, first_byte: int, body: bytes) -> None:
        """Send one packet."""
        high, low = divmod(len(body), 0x80)
        length = [low | 0x80, high] if high else [low]
        self._socket.sendall(bytes([first_byte, *length]) + body)

    def subscribe(self, *topics: str, qos: int = 1) -> None:
        """Subscribe to topics in one packet."""
        filters = b"".join(_mqtt_string(topic) + bytes([qos]) for topic in topics)
        self.send(self.SUBSCRIBE, next(self._packet_ids) + filters)

    def publish_all(self, topics: Iterable[str], size: int = 128, retain: bool = False, window: int = 20) -> None:
        """Publish to each topic with QoS 1, ``window`` at a time, and wait for the acknowledgements."""
        remaining = iter(topics)
        while batch := list(itertools.islice(remaining, window)):
            for topic in batch:
                body = _mqtt_string(topic) + next(self._packet_ids) + b"x" * size
                self.send(self.PUBLISH | self._QOS_1 | retain, body)
            for _ in batch:
                self.receive(self.PUBACK)

    def receive(self, packet_type: int) -> bytes:
        """Return the body of the next packet of a type."""
        while header := self._input.read(2):
            first_byte, length = header
            if length & 0x80:
                length = length & 0x7F | self._input.read(1)[0] << 7
            body = self._input.read(length)
            if first_byte & 0xF0 == packet_type:
                return body
        raise LoadFailed("the server closed the connection")


def _mqtt_string(text: str) -> bytes:
    return struct.pack(">H", len(text)) + text.encode()
