"""Tests that the transport between cluster nodes' workers gives the same guarantees as a link."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict, deque
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.routing.codec import WORKER_TABLE, frame_of, plain_record
from relay.cluster.routing.worker_transport import (
    SILENT_S,
    PrimaryWorkerTransport,
    ReceiverCallbacks,
    SecondaryWorkerTransport,
    forwarded_frame,
)
from relay.errors import RemoteProtocolError
from relay.wire.internode import node_of, process_of, worker_of

Pair = tuple[int, int]
WORKERS = {1: 3, 2: 2, 3: 1}
"""By node."""


class Links:
    """Of one process, to other nodes or to the node's other workers. Any: of the production code."""

    def __init__(self, world: World, own: int, inner: bool) -> None:
        self.world = world
        self.own = own
        self.inner = inner

    def to(self, number: int) -> Pair:
        return self.own, process_of(node_of(self.own), number - 1) if self.inner else number

    def send(self, number: int, lane: int, frame: bytes) -> bool:
        wire = self.world.wires.get(self.to(number))
        if wire is None or self.to(number) in self.world.full:
            return False
        wire.append(frame)
        return True

    def waiting_bytes(self, number: int, lane: int) -> int:
        return sum(map(len, self.world.wires.get(self.to(number), ())))


class Process:
    """It numbers what it sends on each way; ``got``: by sender."""

    def __init__(self, world: World, own: int) -> None:
        self.ways: dict[int, list[int]] = {}
        self.got: defaultdict[int, list[tuple[int, ...]]] = defaultdict(list)
        self.world = world
        inner: Any = Links(world, own, True)
        outer: Any = Links(world, own, False)
        self.under: Any = SecondaryWorkerTransport(node_of(own), inner)
        if not worker_of(own):
            self.under = PrimaryWorkerTransport(own, outer, world.clock, 0)
            if WORKERS[own] > 1:
                self.under.join(inner)
        self.under.start(ReceiverCallbacks(self.linked, self.unlinked, self.received))

    def linked(self, process: int) -> None:
        assert process not in self.ways
        self.ways[process] = [next(self.world.numbers), 0]

    def unlinked(self, process: int) -> None:
        del self.ways[process]

    def received(self, process: int, frame: bytes) -> None:
        self.got[process].append(tuple(map(int, frame[8:].split())))

    def say(self, process: int) -> None:
        way = self.ways.get(process)
        if way is not None and self.under.send(process, 0, frame_of([plain_record(1, f"{way[0]} {way[1]}")])):
            way[1] += 1


class World:
    """``wires``: the links that stand, each one way; those in ``held`` deliver nothing, ``full`` ones take nothing."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.numbers = itertools.count(1)
        self.wires: dict[Pair, deque[bytes]] = {}
        self.held: set[Pair] = set()
        self.full: set[Pair] = set()
        numbers = [process_of(node, worker) for node, count in WORKERS.items() for worker in range(count)]
        self.all = {each: Process(self, each) for each in numbers}
        self.pairs = list(itertools.permutations(numbers, 2))
        self.links = [(a, b) for a, b in self.pairs if node_of(a) == node_of(b) or not (worker_of(a) or worker_of(b))]
        for pair in self.links:
            self.link(pair)
        self.run(1)

    def side(self, own: int, other: int) -> tuple[Any, int]:
        """Who hears at ``own`` of the link with ``other``, and under which number."""
        under = self.all[own].under
        return (under.workers, worker_of(other) + 1) if node_of(own) == node_of(other) else (under.nodes, other)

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
        """Between whom a frame that is sent now arrives."""
        before = {(a, b): len(self.all[b].got[a]) for a, b in self.pairs}
        for source, target in self.pairs:
            self.all[source].say(target)
        self.run(0.2)
        return [(a, b) for a, b in self.pairs if len(self.all[b].got[a]) > before[a, b]]


class ProcessTests(SynchronousTestCase):
    """Nodes with three, two and one process."""

    def test_paths_deliver_in_order_under_random_faults(self):
        """Whatever happens: each way arrives in order from its beginning, ways in their order, and in the end all."""
        for seed in range(20):
            dice, world = random.Random(seed), World()
            self.assertEqual(world.reached(), world.pairs)
            faults = [world.cut, *[world.link] * 3, world.held.add, world.full.add]
            faults += [world.held.discard, world.full.discard] * 3
            for _ in range(150):
                dice.choice(faults)(dice.choice(world.links))
                for source, target in world.pairs:
                    world.all[source].say(target)
                world.run(0.05)
            world.held.clear()
            world.full.clear()
            for pair in world.links:
                world.link(pair)
            world.run(3)
            self.assertEqual(world.reached(), world.pairs, seed)
            for source, target in world.pairs:
                for before, now in itertools.pairwise([(0, 0), *world.all[target].got[source]]):
                    follows = now == (before[0], before[1] + 1) or (now[0] > before[0] and now[1] == 0)
                    self.assertTrue(follows, (seed, source, target, before, now))

    def test_worker_sees_buffered_bytes_along_path(self):
        """A worker learns how much waits on the way, between the nodes and behind them."""
        source, target = process_of(1, 2), process_of(2, 1)
        for held in ((1, 2), (2, target)):
            world = World()
            world.held.add(held)
            for _ in range(100):
                world.all[source].say(target)
            world.run(0.3)
            self.assertGreater(world.all[source].under.waiting_bytes(target, 0), 3000)
            world.held.clear()
            world.run(0.3)
            self.assertLess(world.all[source].under.waiting_bytes(target, 0), 200)

    def test_unlisted_workers_are_dropped(self):
        """Workers that their node names no more are gone."""
        world = World()
        world.held.add((1, 2))
        world.run(SILENT_S + 2)
        self.assertEqual([each for each in world.all[process_of(2, 1)].ways if node_of(each) == 1], [1])

    def test_invalid_frame_ends_link(self):
        """It ends the link."""
        nodes = World().all[1].under.nodes
        for frame in (
            forwarded_frame(3, 1, 0, b"x"),
            forwarded_frame(2, 1, 0, b""),
            frame_of([plain_record(WORKER_TABLE, "text")]),
        ):
            self.assertRaises(RemoteProtocolError, nodes.received, 2, frame)
