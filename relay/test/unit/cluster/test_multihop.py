"""Tests for multi-hop routing over in-memory links that break, stall, fill up or connect late."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay.cluster.routing.codec import frame_of, plain_record, records_of
from relay.cluster.routing.multihop import codec
from relay.cluster.routing.multihop.router import FORGET_POLLS, MultiHopRouter
from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver

STEP_S = 0.01
ROOM = 10_000
Pair = tuple[int, int]


@implementer(INodeTransport, IRaftReceiver)
class Node:
    """What is under and above the routes of one node. It numbers what it sends on each way; ``got``: by sender."""

    def __init__(self, world: World, node: int) -> None:
        self.world = world
        self.node = node
        self.ways: dict[int, list[int]] = {}
        self.lost: list[int] = []
        self.got: defaultdict[int, list[tuple[int, ...]]] = defaultdict(list)
        self.routes = MultiHopRouter(
            node, next(world.numbers), self, world.clock, address=self.address, forwarded_bytes_max=ROOM
        )
        self.routes.start(self)

    def address(self, node: int) -> str:
        """All are dialled but by leaves."""
        return "" if {node, self.node} <= self.world.leaves else f"tcp:n{node}:1"

    def say(self, node: int) -> bool:
        """The next of this way."""
        way = self.ways.get(node)
        if way is None or not self.routes.send(node, 0, frame_of([plain_record(1, f"{way[0]} {way[1]}")])):
            return False
        way[1] += 1
        return True

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Onto the wire."""
        wire = self.world.wires.get((self.node, node))
        if wire is not None:
            wire.append((self.world.clock.seconds() + self.world.delay_s.get((self.node, node), 0.0), frame))
        return wire is not None

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Nothing, or too much."""
        return ROOM if (self.node, node) in self.world.full else 0

    def drop(self, node: int) -> None:
        """As when it is cut."""
        self.world.cut((self.node, node))

    def linked(self, node: int) -> None:
        """Another way."""
        assert node not in self.ways
        self.ways[node] = [next(self.world.numbers), 0]

    def unlinked(self, node: int) -> None:
        """Its end."""
        self.ways.pop(node, None)
        self.lost.append(node)

    def unreachable(self, node: int) -> None:
        """Says nothing here."""

    def received(self, node: int, frame: bytes) -> None:
        """Way and number."""
        self.got[node].append(tuple(map(int, frame[8:].split())))


class World:
    """``wires``: the links that stand, each one way; those in ``held`` deliver nothing for now."""

    def __init__(self, count: int, links: Iterable[Pair] | None = None, leaves: Iterable[int] = ()) -> None:
        self.clock = Clock()
        self.numbers = itertools.count(1)
        self.leaves = set(leaves)
        self.wires: dict[Pair, deque[tuple[float, bytes]]] = {}
        self.delay_s: dict[Pair, float] = {}
        self.held: set[Pair] = set()
        self.full: set[Pair] = set()
        self.nodes = {node: Node(self, node) for node in range(1, count + 1)}
        for pair in itertools.combinations(self.nodes, 2) if links is None else links:
            self.link(*both(*pair))

    def link(self, *pairs: Pair) -> None:
        """They stand."""
        for pair in pairs:
            if pair not in self.wires:
                self.wires[pair] = deque()
                self.nodes[pair[0]].routes.linked(pair[1])

    def cut(self, *pairs: Pair) -> None:
        """They are lost, with what was on them."""
        for pair in pairs:
            if self.wires.pop(pair, None) is not None:
                self.nodes[pair[0]].routes.unlinked(pair[1])

    def run(self, seconds: float, step_s: float = STEP_S) -> None:
        """Time passes."""
        for _ in range(round(seconds / step_s)):
            self.clock.advance(step_s)
            for (source, target), wire in self.wires.items():
                while wire and wire[0][0] <= self.clock.seconds() and (source, target) not in self.held:
                    self.nodes[target].routes.received(source, wire.popleft()[1])

    def hops(self, source: int, target: int) -> tuple[int, ...]:
        """How frames go."""
        return self.nodes[source].routes.route(target).hops

    def reaches(self, source: int, target: int) -> bool:
        """Whether one that is sent now arrives."""
        before = len(self.nodes[target].got[source])
        self.nodes[source].say(target)
        self.run(0.6)
        return len(self.nodes[target].got[source]) > before


def both(first: int, second: int) -> tuple[Pair, Pair]:
    """The two links between two nodes."""
    return (first, second), (second, first)


class Ways(SynchronousTestCase):
    """Which way frames take."""

    def test_nothing_is_forwarded_while_links_are_up(self):
        """While links stand nothing is passed on, and each node knows the round trips."""
        world = World(3)
        self.assertTrue(verifyObject(INodeTransport, world.nodes[1].routes))
        world.delay_s[1, 2] = 0.05
        world.run(15)
        self.assertTrue(world.reaches(1, 2))
        self.assertEqual([(each.routes.forwarded, each.lost) for each in world.nodes.values()], [(0, [])] * 3)
        self.assertApproximates(world.nodes[2].routes.route(1).cost_us, 60_000, 11_000)

    def test_lost_link_is_routed_around(self):
        """The cheaper of two other nodes passes them on, until the link is back."""
        world = World(4)
        world.delay_s |= dict.fromkeys(both(1, 3), 0.1)
        world.run(15)
        world.cut(*both(1, 2))
        world.run(1)
        self.assertEqual(world.hops(1, 2), (), "a link that is lost may be back at once")
        world.run(4)
        self.assertEqual((world.hops(1, 2), world.hops(2, 1)), ((4, 2), (4, 1)))
        self.assertTrue(world.reaches(1, 2) and world.reaches(2, 1))
        world.link(*both(1, 2))
        self.assertTrue(world.reaches(1, 2))
        self.assertEqual(world.hops(1, 2), (2,))

    def test_silent_link_is_routed_around(self):
        """One that stands and carries nothing, one way, is gone round; what it held back is not taken afterwards."""
        world = World(3)
        world.run(3)
        world.held.add((1, 2))
        self.assertFalse(world.reaches(1, 2))
        world.run(10)
        self.assertTrue(world.reaches(1, 2) and world.reaches(2, 1))
        world.held.clear()
        world.run(3)
        self.assertEqual((len(world.nodes[2].got[1]), world.hops(1, 2), world.hops(2, 1)), (1, (2,), (1,)))
        self.assertTrue(world.reaches(1, 2))

    def test_stopped_node_is_not_routed_around(self):
        """Nobody looks for another way to a node that says nothing to anybody: what waits for it is not lost."""
        world = World(3)
        world.run(3)
        world.held |= {*both(1, 3), *both(2, 3)}
        world.nodes[1].say(3)
        world.run(20)
        world.held.clear()
        world.run(3)
        self.assertEqual((world.nodes[1].lost, len(world.nodes[3].got[1])), ([], 1))

    def test_paths_are_limited_to_three_hops(self):
        """In a row of five the fourth is reached and the fifth is not; a link that dies is forgotten by all."""
        world = World(5, itertools.pairwise(range(1, 6)))
        world.run(15)
        self.assertEqual((world.hops(1, 4), world.hops(1, 5)), ((2, 3, 4), ()))
        self.assertTrue(world.reaches(1, 4) and world.reaches(4, 1))
        world.cut(*both(3, 4))
        world.run(1)
        self.assertEqual([world.hops(node, 4) for node in (1, 2, 3)], [()] * 3)
        world.run(FORGET_POLLS + 5, 0.25)
        self.assertEqual(sorted(world.nodes[1].routes.peers), [2, 3])

    def test_never_reached_node_is_reported_lost(self):
        """A node whose link came and to which none ever stood is told as lost in the end, so that it is forgotten."""
        world = World(2, ())
        world.link((2, 1))
        self.assertTrue(world.reaches(2, 1))
        world.cut((2, 1))
        world.run(FORGET_POLLS + 5, 0.25)
        self.assertEqual((world.nodes[1].lost, world.nodes[1].routes.peers), ([2], {}))

    def test_leaves_stay_connected_when_hub_dies(self):
        """Forty nodes with links to two hubs reach each other at once, and again when their hub dies."""
        leaves = range(3, 43)
        world = World(42, [(1, 2), *itertools.product((1, 2), leaves)], leaves)
        world.run(0.3)
        self.assertEqual({len(each.ways) for each in world.nodes.values()}, {41})
        hub = world.hops(3, 42)[0]
        world.cut(*(pair for pair in list(world.wires) if hub in pair))
        world.run(0.1)
        self.assertEqual({world.hops(3, each)[0] for each in leaves[1:]}, {3 - hub})
        self.assertTrue(world.reaches(3, 42))

    def test_path_changes_only_for_much_better_one(self):
        """It is left for one that is much better, not for one that is a little better."""
        world = World(4, itertools.product((1, 2), (3, 4)), (3, 4))
        world.run(3)
        hub = world.hops(3, 4)[0]
        world.delay_s[3, hub] = 0.015
        world.run(15)
        self.assertEqual(world.nodes[3].lost, [])
        world.delay_s[3, hub] = 0.2
        world.run(15)
        self.assertEqual(world.hops(3, 4), (3 - hub, 4))

    def test_full_intermediate_node_ends_path(self):
        """What the node between has no room for ends the way: the sender hears of it, and nothing behind it arrives."""
        world = World(3, [(1, 2), (2, 3)], (1, 3))
        world.run(1)
        world.full.add((2, 3))
        self.assertFalse(world.reaches(1, 3))
        world.full.clear()
        self.assertFalse(world.reaches(1, 3))
        self.assertEqual((world.nodes[1].lost, world.nodes[2].routes.forward_drops), ([3], 1))
        self.assertTrue(world.reaches(1, 3))

    def test_paths_deliver_in_order_under_random_faults(self):
        """Whatever happens: each way arrives in order from its beginning, ways in their order, and in the end all."""
        for seed in range(12):
            dice, world = random.Random(seed), World(4)
            pairs = list(itertools.permutations(world.nodes, 2))
            for _ in range(200):
                pair = dice.choice(pairs)
                faults: list[Callable[[Pair], object]] = [
                    world.cut,
                    world.link,
                    world.link,
                    world.held.add,
                    world.held.discard,
                    world.held.discard,
                    world.full.add,
                    world.full.discard,
                    partial(_delay, world, dice.random() / 4),
                ]
                dice.choice(faults)(pair)
                for source, target in pairs:
                    world.nodes[source].say(target)
                world.run(0.4, 0.1)
            world.held.clear()
            world.full.clear()
            world.link(*pairs)
            world.run(10, 0.1)
            self.assertGreater(sum(each.routes.forwarded for each in world.nodes.values()), 0)
            for source, target in pairs:
                self.assertTrue(world.reaches(source, target), (seed, source, target))
                for before, now in itertools.pairwise([(0, 0), *world.nodes[target].got[source]]):
                    follows = now == (before[0], before[1] + 1) or (now[0] > before[0] and now[1] == 0)
                    self.assertTrue(follows, (seed, source, target, before, now))


def _delay(world: World, seconds: float, pair: Pair) -> None:
    world.delay_s[pair] = seconds


class Bytes(SynchronousTestCase):
    """What comes on a link."""

    def test_skipped_by_older_nodes(self):
        """Each frame of the routes is a batch of one record."""
        for frame in (codec.forwarded_frame(1, 2, 3, (4, 5, 6), b"inner"), codec.control_frame(codec.ECHO, 1.5)):
            self.assertEqual([(op, end) for op, _, _, end in records_of(frame)], [(frame[codec.OP_AT], len(frame))])
        self.assertEqual(len(codec.forwarded_frame(1, 2, 3, (4, 5, 6, 7), b"")), codec.FORWARDED_HEADER_BYTES_MAX)

    def test_invalid_record_ends_link(self):
        """It ends the link, and nothing is passed on for a node that is not on the path."""
        routes = World(3).nodes[1].routes
        whole = codec.forwarded_frame(1, 1, 0, (2, 1, 3), b"")
        paths = ((3, 1), (1, 2), (2, 3), (2, 1, 2), (2, 1, 3, 4, 5), (1,))
        for frame in (
            *(codec.forwarded_frame(1, 1, 0, path, b"x") for path in paths),
            whole[:-1],
            whole[:12],
            *(codec.control_frame(op, "text") for op in (codec.PROBE, codec.ECHO, codec.PATHS)),
            codec.control_frame(codec.PATHS, [[2, 0, 1]] * (codec.PATHS_MAX + 1)),
        ):
            self.assertRaises(RemoteProtocolError, routes.received, 2, frame)
        self.assertEqual(routes.forwarded, 0)
