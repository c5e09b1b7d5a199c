"""Measures the state and traffic amplification that spoofed datagrams cause on the UDP-based transports.

    python -m relay.test.campaigns.spoofed [udp udp-secure kcp kcp-null …] [--datagrams 1000000] [--json]

Each datagram has a different source address that cannot receive the reply. The mix includes noise and clients' opening
packets: intact, with another client's cookie, encrypted with the wrong key, or corrupted. For each transport, the
report gives the final number of sessions, the amplification factor overall and for the worst address, and memory
growth.

Unencrypted KCP cannot validate addresses, so a valid first segment creates a session, up to ``unproven_max``. No other
transport may create one.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, Protocol

from relay.test.campaigns import quic_spoofed
from relay.test.support.fixtures import quic
from relay.test.support.fixtures.kcp import KEY, KcpHarness
from relay.test.support.fixtures.udp import UdpHarness
from relay.wire import udp_packets as packets
from relay.wire.kcp import segment
from relay.wire.kcp.ciphers import KEYLESS, cipher_of, key_of
from relay.wire.secure import ClientHandshake

BATCH: Final = 64
AMPLIFICATION_MAX: Final = 3
GROWTH_BYTES_MAX: Final = 16_000_000
"""The process may grow by this much, whatever the number of datagrams."""

Place = tuple[str, int]


class Target(Protocol):
    """A simulated port under test. ``allowed`` is the number of sessions that may exist at the end."""

    allowed: int

    def datagrams(self, rng: random.Random) -> Iterator[bytes]:
        """Yield spoofed datagrams endlessly."""

    def give(self, batch: list[tuple[bytes, Place]]) -> dict[Place, int]:
        """Deliver a batch, advance the clock by a millisecond, and return the bytes sent to each address."""

    def sessions(self) -> int:
        """Return the current number of sessions."""


class KcpTarget:
    """A KCP port with the given cipher."""

    def __init__(self, cipher: str) -> None:
        self.cipher = cipher
        self.world = KcpHarness(cipher=cipher, idle_timeout_s=10_000)
        self.allowed = 0 if cipher not in KEYLESS else self.world.settings.unproven_max

    def datagrams(self, rng: random.Random) -> Iterator[bytes]:
        """Yield noise, and first segments that are unencrypted, encrypted with the wrong key, or corrupted."""
        ours, others = (cipher_of(self.cipher, key_of(KEY)[::step]) for step in (1, -1))
        while True:
            conv = rng.getrandbits(32)
            first = segment.HEADER.pack(conv, segment.PUSH, 0, 32, rng.getrandbits(32), 0, 0, 4) + rng.randbytes(4)
            nonce = rng.randbytes(ours.nonce_bytes)
            yield rng.randbytes(rng.randrange(1, 200))
            yield first
            yield others.seal(first, nonce)
            damaged = bytearray(ours.seal(first, nonce))
            damaged[rng.randrange(ours.nonce_bytes, len(damaged))] ^= 1 << rng.randrange(8)
            yield bytes(damaged)

    def give(self, batch: list[tuple[bytes, Place]]) -> dict[Place, int]:
        self.world.port.receive(batch)
        self.world.clock.advance(0.001)
        sent = self.world.socket.sent
        self.world.socket.sent = {}
        return {place: sum(map(len, datagrams)) for place, datagrams in sent.items()}

    def sessions(self) -> int:
        return len(self.world.port.sessions)


class UdpTarget:
    """A port for relay's UDP transport, with or without the secure channel."""

    allowed = 0

    def __init__(self, secure: bool) -> None:
        self.secure = secure
        self.post = UdpHarness(secure=secure)

    def datagrams(self, rng: random.Random) -> Iterator[bytes]:
        """Yield noise, hellos with a missing, forged or another address's cookie, and packets without a connection."""
        secure = ClientHandshake(rng.randbytes(32), lambda _: True).hello if self.secure else b""
        while True:
            nonce = rng.randbytes(packets.NONCE_BYTES)
            cookie = self.post.port._acceptor._cookies.make(b"elsewhere", nonce, self.post.clock.seconds())
            yield rng.randbytes(rng.randrange(1, 300))
            yield packets.encode_hello(packets.Hello(nonce, secure=secure), packets.HELLO_BYTES_MIN)
            yield packets.encode_hello(packets.Hello(nonce, rng.randbytes(packets.COOKIE_BYTES), secure))
            yield packets.encode_hello(packets.Hello(nonce, cookie, secure), packets.HELLO_BYTES_MIN)
            yield bytes((packets.PACKET,)) + rng.randbytes(rng.randrange(100))
            yield bytes((packets.FINISH,)) + rng.randbytes(rng.randrange(100))

    def give(self, batch: list[tuple[bytes, Place]]) -> dict[Place, int]:
        self.post.port.receive(batch)
        self.post.clock.advance(0.001)
        sent: dict[Place, int] = {}
        for datagram, place in self.post.wire.sent:
            sent[place] = sent.get(place, 0) + len(datagram)
        self.post.wire.sent = []
        return sent

    def sessions(self) -> int:
        return len(self.post.port.connections) + len(self.post.port._acceptor)


class QuicTarget:
    """A QUIC port. Unfinished handshakes are not counted here, but by ``relay.test.campaigns.quic_spoofed``."""

    allowed = 0

    def __init__(self) -> None:
        self.world = quic.QuicHarness(retry="load")

    def datagrams(self, rng: random.Random) -> Iterator[bytes]:
        """Yield noise, intact and corrupted Initial packets, and unknown QUIC versions."""
        return quic_spoofed.datagrams(rng, quic_spoofed.initials(self.world))

    def give(self, batch: list[tuple[bytes, Place]]) -> dict[Place, int]:
        self.world.port.receive(batch)
        self.world.clock.advance(0.001)
        sent: dict[Place, int] = {}
        for datagram, place in self.world.wire.take():
            sent[place] = sent.get(place, 0) + len(datagram)
        return sent

    def sessions(self) -> int:
        return len(self.world.gate.connections)


TARGETS: Final[dict[str, Callable[[], Target]]] = {
    "udp": lambda: UdpTarget(False),
    "udp-secure": lambda: UdpTarget(True),
    "kcp": lambda: KcpTarget("aes-256-gcm"),
    "kcp-aes": lambda: KcpTarget("aes"),
    "kcp-null": lambda: KcpTarget("null"),
    "quic": QuicTarget,
}
"""The targets by name. Add every new datagram transport here."""


def resident() -> int:
    """Return this process's resident memory in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def campaign(name: str, count: int, seed: int = 1) -> dict[str, Any]:
    """Deliver ``count`` spoofed datagrams to one target, and return the results."""
    target = TARGETS[name]()
    source = target.datagrams(random.Random(seed))
    came = went = before = 0
    most = 0.0
    for start in range(0, count, BATCH):
        batch = [
            (next(source), (f"198.{18 + (index >> 16) % 2}.{index >> 8 & 255}.{index & 255}", 1 + index % 65_000))
            for index in range(start, min(start + BATCH, count))
        ]
        sent = target.give(batch)
        came += sum(len(datagram) for datagram, _ in batch)
        went += sum(sent.values())
        sizes = {place: len(datagram) for datagram, place in batch}
        # Replies to addresses of earlier batches count only towards the total.
        most = max([most, *(size / sizes[place] for place, size in sent.items() if sizes.get(place))])
        before = before or resident()
    grown = resident() - before
    sessions = target.sessions()
    return {
        "transport": name,
        "datagrams": count,
        "sessions": sessions,
        "bytes out for a byte in": round(went / came, 4),
        "most of one address": round(most, 3),
        "growth in MB": round(grown / 1e6, 1),
        "ok": sessions <= target.allowed
        and most <= AMPLIFICATION_MAX
        and went <= AMPLIFICATION_MAX * came
        and (grown <= GROWTH_BYTES_MAX or target.allowed > 0),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("transports", nargs="*", metavar="transport", help=f"of {', '.join(TARGETS)}; all if none")
    parser.add_argument("--datagrams", type=int, default=1_000_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    for name in options.transports:
        if name not in TARGETS:
            parser.error(f"{name} is none of {', '.join(TARGETS)}")
    good = True
    for name in options.transports or TARGETS:
        figures = campaign(name, options.datagrams)
        good = good and figures["ok"]
        if options.json:
            print(json.dumps(figures), flush=True)
        else:
            print("  ".join(f"{what} {value}" for what, value in figures.items()), flush=True)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
