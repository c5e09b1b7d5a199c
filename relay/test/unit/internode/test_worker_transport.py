"""Tests that the transport between cluster nodes' workers gives the same guarantees as a link."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict, deque
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.internode.codec import WORKER_TABLE, join_records, plain_record
from relay.internode.worker_transport import (
    SILENT_S,
    PrimaryWorkerTransport,
    ReceiverCallbacks,
    SecondaryWorkerTransport,
    forwarded_frame,
)
from relay.wire.internode import node_of, process_of, worker_of

Pair = tuple[int, int]
WORKERS = {1: 3, 2: 2, 3: 1}
"""The number of workers of each node."""


class Links:
    """One process's links, either to its node's other workers (``inner``) or to other nodes."""

    def __init__(self, network: Network, own: int, inner: bool) -> None:
        self.network = network
        self.own = own
        self.inner = inner

    def to(self, number: int) -> Pair:
        return self.own, process_of(node_of(self.own), number - 1) if self.inner else number

    def send(self, number: int, lane: int, frame: bytes) -> bool:
        wire = self.network.wires.get(self.to(number))
        if wire is None or self.to(number) in self.network.full:
            return False
        wire.append(frame)
        return True

    def waiting_bytes(self, number: int, lane: int) -> int:
        return sum(map(len, self.network.wires.get(self.to(number), ())))


class Process:
    """Sends numbered frames, and records the (path id, sequence number) pairs received from each sender."""

    def __init__(self, network: Network, own: int) -> None:
        self.paths: dict[int, list[int]] = {}
        self.inbox: defaultdict[int, list[tuple[int, ...]]] = defaultdict(list)
        self.network = network
        inner: Any = Links(network, own, True)
        outer: Any = Links(network, own, False)
        self.transport: Any = SecondaryWorkerTransport(node_of(own), inner)
        if not worker_of(own):
            self.transport = PrimaryWorkerTransport(own, outer, network.clock, 0)
            if WORKERS[own] > 1:
                self.transport.join(inner)
        self.transport.start(ReceiverCallbacks(self.linked, self.unlinked, self.received))

    def linked(self, process: int) -> None:
        assert process not in self.paths
        self.paths[process] = [next(self.network.numbers), 0]

    def unlinked(self, process: int) -> None:
        del self.paths[process]

    def received(self, process: int, frame: bytes) -> None:
        self.inbox[process].append(tuple(map(int, frame[8:].split())))

    def send_next(self, process: int) -> None:
        path = self.paths.get(process)
        if path is not None and self.transport.send(
            process, 0, join_records([plain_record(1, f"{path[0]} {path[1]}")])
        ):
            path[1] += 1


class Network:
    """Processes joined by one-way ``wires``. Those in ``held`` are stalled, and those in ``full`` reject frames."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.numbers = itertools.count(1)
        self.wires: dict[Pair, deque[bytes]] = {}
        self.held: set[Pair] = set()
        self.full: set[Pair] = set()
        numbers = [process_of(node, worker) for node, count in WORKERS.items() for worker in range(count)]
        self.processes = {process: Process(self, process) for process in numbers}
        self.pairs = list(itertools.permutations(numbers, 2))
        self.links = [(a, b) for a, b in self.pairs if node_of(a) == node_of(b) or not (worker_of(a) or worker_of(b))]
        for pair in self.links:
            self.link(pair)
        self.run(1)

    def side(self, own: int, other: int) -> tuple[Any, int]:
        """Return the receiver at ``own`` for its link with ``other``, and the number by which it knows ``other``."""
        transport = self.processes[own].transport
        return (transport.workers, worker_of(other) + 1) if node_of(own) == node_of(other) else (transport.nodes, other)

    def link(self, pair: Pair) -> None:
        if pair not in self.wires:
            self.wires[pair] = deque()
            side, number = self.side(*pair)
            side.linked(number)

    def cut(self, pair: Pair) -> None:
        if self.wires.pop(pair, None) is not None:
            side, number = self.side(*pair)
            side.unlinked(number)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            for (source, target), wire in self.wires.items():
                while wire and (source, target) not in self.held:
                    side, number = self.side(target, source)
                    side.received(number, wire.popleft())

    def reached(self) -> list[Pair]:
        """Return the pairs between which a frame that is sent now arrives."""
        before = {(a, b): len(self.processes[b].inbox[a]) for a, b in self.pairs}
        for source, target in self.pairs:
            self.processes[source].send_next(target)
        self.run(0.2)
        return [(a, b) for a, b in self.pairs if len(self.processes[b].inbox[a]) > before[a, b]]


class ProcessTests(SynchronousTestCase):
    def test_paths_deliver_in_order_under_random_faults(self):
        """Each path delivers a prefix of its frames in order, and never after a newer path."""
        for seed in range(20):
            rng = random.Random(seed)
            network = Network()
            self.assertEqual(network.reached(), network.pairs)

            faults = [network.cut, *[network.link] * 3, network.held.add, network.full.add]
            faults += [network.held.discard, network.full.discard] * 3
            for _ in range(150):
                rng.choice(faults)(rng.choice(network.links))
                for source, target in network.pairs:
                    network.processes[source].send_next(target)
                network.run(0.05)

            network.held.clear()
            network.full.clear()
            for pair in network.links:
                network.link(pair)
            network.run(3)

            self.assertEqual(network.reached(), network.pairs, seed)
            for source, target in network.pairs:
                for before, now in itertools.pairwise([(0, 0), *network.processes[target].inbox[source]]):
                    follows = now == (before[0], before[1] + 1) or (now[0] > before[0] and now[1] == 0)
                    self.assertTrue(follows, (seed, source, target, before, now))

    def test_worker_sees_buffered_bytes_along_path(self):
        source, target = process_of(1, 2), process_of(2, 1)
        for held in ((1, 2), (2, target)):
            network = Network()
            network.held.add(held)
            for _ in range(100):
                network.processes[source].send_next(target)
            network.run(0.3)
            self.assertGreater(network.processes[source].transport.waiting_bytes(target, 0), 3000)

            network.held.clear()
            network.run(0.3)
            self.assertLess(network.processes[source].transport.waiting_bytes(target, 0), 200)

    def test_unlisted_workers_are_dropped(self):
        network = Network()
        network.held.add((1, 2))
        network.run(SILENT_S + 2)
        self.assertEqual(
            [process for process in network.processes[process_of(2, 1)].paths if node_of(process) == 1], [1]
        )

    def test_invalid_frame_ends_link(self):
        nodes = Network().processes[1].transport.nodes
        for frame in (
            forwarded_frame(3, 1, 0, b"x"),
            forwarded_frame(2, 1, 0, b""),
            join_records([plain_record(WORKER_TABLE, "text")]),
        ):
            self.assertRaises(RemoteProtocolError, nodes.received, 2, frame)
