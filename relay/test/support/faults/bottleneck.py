"""A simulated link with a limited rate and a queue, for testing congestion control. Times are in milliseconds."""

import heapq
import itertools
import random

import attrs

from relay.wire.kcp._paced_stream import PacedStream

MTU = 1200
BACKLOG_BYTES = 4_000_000


@attrs.define
class Link:
    """One direction of a path. ``queue_ms`` is the longest wait at the bottleneck, and jitter reorders datagrams."""

    bytes_per_ms: float
    delay_ms: int
    queue_ms: int = 100
    loss: float = 0.0
    jitter_ms: int = 0
    chance: random.Random = attrs.Factory(lambda: random.Random(1))
    sent_bytes: int = 0
    busy_until: float = 0.0
    _arrivals: list = attrs.Factory(list)
    _order: itertools.count = attrs.Factory(itertools.count)

    def send(self, payloads, receiver, now):
        for payload in payloads:
            self.sent_bytes += len(payload)
            if self.chance.random() < self.loss or self.busy_until - now > self.queue_ms:
                continue
            self.busy_until = max(self.busy_until, now) + len(payload) / self.bytes_per_ms
            arrives_at = self.busy_until + self.delay_ms + self.chance.uniform(0, self.jitter_ms)
            heapq.heappush(self._arrivals, (arrives_at, next(self._order), receiver, payload))

    def take_arrivals(self, now):
        """Yield the receiver and the payload of each datagram that has arrived."""
        while self._arrivals and self._arrivals[0][0] <= now:
            yield heapq.heappop(self._arrivals)[2:]


class Flow:
    """A stream whose source always has data."""

    def __init__(self):
        self.source = PacedStream(MTU)
        self.sink = PacedStream(MTU)
        self.received_bytes = 0


class Bottleneck:
    """Runs ``flows`` over one ``Link`` in each direction. The ends run once in ``step_ms``."""

    def __init__(self, step_ms=4, **conditions):
        self.step_ms = step_ms
        self.forward = Link(**conditions)
        self.backward = Link(**conditions, chance=random.Random(2))
        self.flows = [Flow()]
        self.now = 0

    def run(self, duration_ms):
        """Advance the time, and return each flow's goodput as a fraction of the link's rate."""
        for flow in self.flows:
            flow.received_bytes = 0
        for _ in range(duration_ms // self.step_ms):
            self._step()
        return [flow.received_bytes / duration_ms / self.forward.bytes_per_ms for flow in self.flows]

    def _step(self):
        self.now += self.step_ms
        for flow, payload in self.forward.take_arrivals(self.now):
            flow.received_bytes += sum(map(len, flow.sink.receive(payload, self.now)))
        for flow, payload in self.backward.take_arrivals(self.now):
            flow.source.receive(payload, self.now)

        for flow in self.flows:
            flow.source.sender.write(bytes(BACKLOG_BYTES - flow.source.sender.queued_bytes))
            self.forward.send(flow.source.flush(self.now), flow, self.now)
            self.backward.send(flow.sink.flush(self.now), flow, self.now)
