"""Measures the CPU time that in-memory history adds to a publication. The core runs in-process, without sockets.

::

    decoded frame ─▶ Connection.receive ─▶ router ─▶ channel ─▶ memory store ─▶ encoded for each subscriber

The benchmark alternates between three cases, running a few thousand publications in each. In ``none``, the node keeps
no history at all. In ``plain``, the channel has no history, but other channels do. In ``kept``, the channel's history
is filled to the default limits.

Background load affects consecutive measurements about equally. The differences between the cases are therefore computed
within each round, and the median differences are reported.
"""

from __future__ import annotations

import gc
import os
import random
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

import attrs
from twisted.internet.task import Clock

from relay.bench.measurement import Measurement
from relay.config import ChannelRule, Config, Slow
from relay.config.auth import EVERYTHING
from relay.config.history import ChannelHistory
from relay.core.hub import Hub
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.router import Router
from relay.core.sessions.admission import ConnectionAdmission
from relay.core.sessions.base_peer import BasePeer
from relay.core.sessions.manager import SessionManager
from relay.core.sessions.send_buffer import Flusher, SendBuffer
from relay.core.stores import Stores, local_histories
from relay.hooks import Hooks
from relay.interfaces import IPeer
from relay.store.memory.store import MemoryStore
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.contracts import BINARY_STREAM
from relay.wire.handshake import Hello, SubscribeOptions, write
from relay.wire.message import Message
from relay.wire.runs import alone

COST_US_MAX: Final = 1.5
PLAIN_RATIO_MAX: Final = 1.05
"""The allowed slowdown of a channel without history when other channels on the node have history.

There should be no slowdown, so this allows only for measurement error.
"""
BATCH_SIZE: Final = 2000
PAYLOAD: Final = 200


class Sink(BasePeer):
    """A peer that counts and discards all frames."""

    def __init__(self, flusher: Flusher) -> None:
        outbox = SendBuffer(flusher, len, Slow(), lambda: None)
        super().__init__("memory", "relay.binary", BINARY_STREAM, encode_stream, outbox)
        self.listener = "bench"
        self.local = True
        self.frames = 0

    def takes_runs(self) -> bool:
        """Return False, so that each frame is counted."""
        return False

    def send(self, frame: bytes, key: str | None = None, flags: int = 0) -> None:
        """Count the frame and discard it."""
        self.frames += 1

    def watch(self, overflowed: Callable[[], None], skip_frame: Callable[[int], bytes]) -> None:
        """Do nothing; this peer never overflows."""

    def pause(self, why: str) -> None:
        """Ignore the request to pause reading."""

    def resume(self, why: str) -> None:
        """Ignore the request to resume reading."""

    def close(self, reason: int, text: str = "") -> None:
        """Ignore the request to close."""


class Node:
    """An in-process node core. If ``with_history`` is true, channels whose names start with ``kept.`` have history."""

    def __init__(self, with_history: bool) -> None:
        rules = (ChannelRule(pattern="kept.**", history=ChannelHistory()),) if with_history else ()
        config = Config(channels=rules)
        clock = Clock()
        flusher = Flusher(lambda function: clock.callLater(0, function))
        store = MemoryStore(config.store, lambda: int(time.time() * 1000), os.urandom)
        stores = Stores(histories=local_histories(lambda: store.history, lambda: store.history))
        self.hub = Hub(config, clock, flusher, Hooks(clock), time.time, stores=stores)
        self.hub.resolve_collaborators()
        self.router = Router(self.hub, random.random)
        self.sessions = SessionManager(self.hub, self.router, "bench", "b", os.urandom)
        self.gate = ConnectionAdmission(self.hub, self.router, self.sessions, self._identify)
        self.receive = self.guest("publisher").receive

    def guest(self, user: str) -> Any:
        """Open a non-resumable session and return its connection."""
        connection = self.gate.connected(Sink(self.hub.flusher))
        connection.receive_run(alone(write(kinds.HELLO, Hello(user=user))))
        return connection

    def join(self, name: str, members: int) -> None:
        """Subscribe ``members`` new sessions to the channel ``name``."""
        for number in range(members):
            self.guest(f"member{number}").receive(write(kinds.SUBSCRIBE, SubscribeOptions(), 1, name))

    @staticmethod
    def _identify(hello: Hello, peer: IPeer) -> Identity:
        return Identity(hello.user, "default", permissions_for(EVERYTHING, hello.user), "bench")


@attrs.frozen
class Cost:
    """The median CPU time per publication, in microseconds, for each of the three cases.

    ``more_us`` is the cost of history: the difference between a channel with history and a channel without it.
    """

    members: int
    answered: bool
    none_us: float
    plain_us: float
    kept_us: float
    more_us: float
    plain_ratio: float


def cost(members: int, answered: bool, rounds: int) -> Cost:
    """Measure the three cases with ``members`` subscribers, and with acknowledgements if ``answered`` is true."""
    without_history, with_history = Node(with_history=False), Node(with_history=True)
    variants = (
        (without_history.receive, "plain.c"),
        (with_history.receive, "plain.c"),
        (with_history.receive, "kept.c"),
    )
    for node, name in ((without_history, "plain.c"), (with_history, "plain.c"), (with_history, "kept.c")):
        node.join(name, members)

    body = os.urandom(PAYLOAD)
    samples: list[list[float]] = []
    gc.collect()
    gc.disable()
    try:
        for _ in range(rounds + 1):
            samples.append([_time_batch(receive, name, body, answered) for receive, name in variants])
            gc.collect(0)
    finally:
        gc.enable()

    samples.pop(0)  # the first round only fills the history and the caches
    none, plain, stored = (statistics.median(times) for times in zip(*samples, strict=True))
    more = statistics.median(times[2] - times[1] for times in samples)
    return Cost(
        members, answered, none, plain, stored, more, statistics.median(times[1] / times[0] for times in samples)
    )


def _time_batch(receive: Callable[[Message], None], name: str, body: bytes, answered: bool) -> float:
    # Give each message its own name and body objects, as a decoder would.
    raw = name.encode()
    messages = [
        Message(kinds.PUBLISH, raw.decode(), bytes(bytearray(body)), kinds.RAW, 0, number + 1 if answered else 0)
        for number in range(BATCH_SIZE)
    ]
    pop = messages.pop
    started_at = time.process_time()
    for _ in range(BATCH_SIZE):
        receive(pop())  # drop our reference, as a transport does
    return (time.process_time() - started_at) / BATCH_SIZE * 1e6


def measure(seconds: float) -> list[Measurement]:
    """Run all cases in about ``seconds``."""
    measurements = []
    rounds = max(5, int(seconds / 4 / 0.08))
    for members, answered in ((0, False), (1, False), (1, True), (100, False)):
        result = cost(members, answered, rounds)
        case = f"{members} subscriber{'' if members == 1 else 's'}, {'acked' if answered else 'unacked'}"
        measurements.append(
            Measurement(f"history in memory, {case}", result.more_us, "µs more", COST_US_MAX, attrs.asdict(result))
        )
        name = f"plain channel, {case}, vs. node without history"
        measurements.append(Measurement(name, result.plain_ratio, "x", PLAIN_RATIO_MAX))
    return measurements
