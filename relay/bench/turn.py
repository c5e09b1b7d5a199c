"""``relay bench turn``: measures TURN relay throughput and memory per allocation, compared with coturn.

::

    100 clients ── ChannelData ──▶ server, on one core ──▶ one echoing peer ──▶ server ──▶ the clients

The clients, the server and the peer all make one system call per datagram. The load generator is written in Python and
can be the bottleneck. The throughput target is therefore measured in packets per second of the server's CPU time, not
per second of elapsed time.
"""

from __future__ import annotations

import hashlib
import json
import os
import resource
import selectors
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from relay.bench.measurement import Measurement
from relay.bench.server import Server, cpu_s, divide_cores, pin_to_cores, resident_bytes, temp_directory
from relay.errors import Unavailable
from relay.nat.ice import stun
from relay.nat.ice.stun import HostPort, StunMessage
from relay.nat.ice.turn.accounts import credentials
from relay.nat.ice.turn.allocation import CHANNEL
from relay.util.ports import free_port

HOST: Final = "127.0.0.1"
SECRET: Final = "bench-secret"
PACKETS_PER_S_MIN: Final = 100_000
ALLOCATION_BYTES_MAX: Final = 4096
CLIENTS: Final = 100
ALLOCATIONS: Final = 2000
IN_FLIGHT: Final = 4
"""The number of packets that each client sends in a burst, as it would for a video frame.

The benchmark also sends single packets, as audio does. The server cannot process those in batches.
"""
PAYLOAD_BYTES: Final = 160
NUMBER: Final = 0x4000
TRIES: Final = 30
QUIET_S: Final = 0.3


class TurnClient:
    """A blocking TURN client with one channel.

    Keep its socket open until the benchmark ends. Otherwise a new client could get the same port while the old
    allocation still exists, and the server would reject it with error 437.
    """

    def __init__(self, server: HostPort, username: str, password: str) -> None:
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.connect(server)
        self.socket.settimeout(1.0)
        self._user = username, password
        self._credentials: dict[int, Any] = {}
        self._key = b""

    def join(self, peer: HostPort) -> None:
        """Create an allocation and bind the channel to ``peer``. Raises ``Unavailable``."""
        allocate_attributes = {stun.REQUESTED_TRANSPORT: 17}
        challenge = self._request(stun.ALLOCATE, allocate_attributes).attributes
        realm, nonce = challenge[stun.REALM], challenge[stun.NONCE]
        self._credentials = {stun.USERNAME: self._user[0], stun.REALM: realm, stun.NONCE: nonce}
        self._key = hashlib.md5(f"{self._user[0]}:{realm}:{self._user[1]}".encode()).digest()
        channel = {stun.CHANNEL_NUMBER: NUMBER, stun.XOR_PEER_ADDRESS: [peer]}
        for method, attributes in ((stun.ALLOCATE, allocate_attributes), (stun.CHANNEL_BIND, channel)):
            answer = self._request(method, attributes)
            if answer.kind != stun.SUCCESS:
                raise Unavailable(f"the TURN server returned error {answer.attributes.get(stun.ERROR_CODE)}")

    def _request(self, method: int, attributes: dict[int, Any]) -> StunMessage:
        request = StunMessage(method, stun.REQUEST, os.urandom(stun.TRANSACTION_BYTES), attributes | self._credentials)
        for _ in range(TRIES):
            try:
                self.socket.send(stun.encode(request, self._key))
                while (answer := stun.decode(self.socket.recv(2048))).transaction != request.transaction:
                    pass
            except TimeoutError:
                continue
            except ConnectionRefusedError:  # we detect start-up over TCP, which may be ready before UDP
                time.sleep(1.0)
                continue
            return answer
        raise Unavailable("the TURN server did not respond")


@contextmanager
def _server(name: str, reactor: str) -> Iterator[tuple[Server, HostPort]]:
    port = free_port()
    with temp_directory() as directory:
        if name == "relay":
            turn = {"addresses": [HOST], "allow": [HOST], "secret": SECRET, "bytes_per_s_per_user_max": 0}
            listeners = [
                {"address": address, "transport": "stun"}
                for address in (f"udp:{HOST}:{port}", f"tcp:{port}:interface={HOST}")
            ]
            config = {
                "data": str(directory / "data"),
                "reactor": reactor,
                "listeners": listeners,
                "direct": {"turn": turn},
            }
            (directory / "relay.json").write_text(json.dumps(config))
            twistd = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
            argv = [twistd, "--nodaemon", "--pidfile=", "relay", "--config=relay.json"]
        else:
            argv = [
                "turnserver",
                "-n",
                "--no-cli",
                "--no-tls",
                "--no-dtls",
                f"--listening-ip={HOST}",
                f"--relay-ip={HOST}",
                f"--listening-port={port}",
                "--allow-loopback-peers",
                "--use-auth-secret",
                "--realm=relay",
                f"--static-auth-secret={SECRET}",
                "--relay-threads=0",
                "--log-file=stdout",
                f"--pidfile={directory}/pid",
                f"--db={directory}/db",
            ]
        with Server(argv, {"tcp": f"tcp://{HOST}:{port}"}, directory) as server:
            yield server, (HOST, port)


def _echo(clients: list[TurnClient], peer: socket.socket, payload: int, seconds: float, burst: int) -> int:
    """Keep ``burst`` datagrams per client in flight, and return how many the server relayed."""
    datagram, relayed = CHANNEL.pack(NUMBER, payload) + bytes(payload), 0
    with selectors.DefaultSelector() as selector:
        for endpoint in (peer, *(client.socket for client in clients)):
            endpoint.setblocking(False)
            selector.register(endpoint, selectors.EVENT_READ, endpoint)
        for client in clients * burst:
            client.socket.send(datagram)

        end = time.monotonic() + seconds
        while (ready := selector.select(QUIET_S)) or time.monotonic() < end:
            running = time.monotonic() < end  # after the deadline, drain without resending
            for key, _ in ready:
                sock = key.data
                try:
                    for _ in range(burst * (len(clients) if sock is peer else 1)):
                        received = sock.recvfrom(2048)
                        if running:
                            sock.sendto(*received)
                        relayed += 1
                except BlockingIOError:
                    pass
    return relayed


def _measure(name: str, reactor: str, seconds: float, payload: int, allocations: int) -> Iterator[Measurement]:
    """Measure the server ``name``. Only relay's own results have pass/fail thresholds; coturn's are for comparison."""
    minimum, limit = (PACKETS_PER_S_MIN / 1000, ALLOCATION_BYTES_MAX) if name == "relay" else (None, None)
    with ExitStack() as stack:
        server, address = stack.enter_context(_server(name, reactor))
        peer = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_194_304)
        peer.bind((HOST, 0))
        clients: list[TurnClient] = []

        def add(count: int) -> None:
            for _ in range(count):
                client = TurnClient(
                    address, *credentials(SECRET.encode(), "default", f"u{len(clients)}", time.time() + 600)
                )
                stack.callback(client.socket.close)
                clients.append(client)
                client.join(peer.getsockname())

        add(CLIENTS)
        before = resident_bytes(server.pid)
        add(allocations)
        yield Measurement(
            f"{name}: memory per allocation", (resident_bytes(server.pid) - before) / allocations, "bytes", limit
        )

        for burst, label in ((1, "one at a time"), (IN_FLIGHT, f"{IN_FLIGHT} in flight")):
            used = cpu_s(server.pid)
            relayed = _echo(clients[:CLIENTS], peer, payload, seconds, burst) / 1000
            per_core = relayed / max(0.01, cpu_s(server.pid) - used)
            yield Measurement(f"{name}, {label}: relayed", relayed / seconds, "k packets/s")
            yield Measurement(f"{name}, {label}: relayed per CPU second", per_core, "k packets/s", least=minimum)


def measure(reactor: str, seconds: float, payload: int | None, allocations: int | None) -> list[Measurement]:
    """Measure relay, and coturn if it is installed."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    pin_to_cores(divide_cores()[1])
    names = ["relay", "coturn"] if shutil.which("turnserver") else ["relay"]
    sizes = payload or PAYLOAD_BYTES, allocations or ALLOCATIONS
    return [measurement for name in names for measurement in _measure(name, reactor, seconds, *sizes)]
