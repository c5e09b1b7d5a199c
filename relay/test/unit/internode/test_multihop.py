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

from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.internode.codec import iter_records, join_records, plain_record
from relay.internode.multihop import codec
from relay.internode.multihop.router import FORGET_POLLS, MultiHopRouter

STEP_S = 0.01
FORWARDED_BYTES_MAX = 10_000
Pair = tuple[int, int]


@implementer(INodeTransport, IRaftReceiver)
class Node:
    """The transport below and the receiver above one node's router.

    ``paths`` holds the id and next sequence number of the path to each node. ``inbox`` holds the (path id, sequence
    number) pairs received from each node.
    """

    def __init__(self, network: Network, node: int) -> None:
        self.network = network
        self.node = node
        self.paths: dict[int, list[int]] = {}
        self.lost: list[int] = []
        self.inbox: defaultdict[int, list[tuple[int, ...]]] = defaultdict(list)
        self.routes = MultiHopRouter(
            node,
            next(network.numbers),
            self,
            network.clock,
            address=self.address,
            forwarded_bytes_max=FORWARDED_BYTES_MAX,
        )
        self.routes.start(self)

    def address(self, node: int) -> str:
        """Return the node's address. Leaves have no address for each other."""
        return "" if {node, self.node} <= self.network.leaves else f"tcp:n{node}:1"

    def send_next(self, node: int) -> bool:
        """Send the next numbered frame to ``node``, and return whether it was accepted."""
        path = self.paths.get(node)
        if path is None or not self.routes.send(node, 0, join_records([plain_record(1, f"{path[0]} {path[1]}")])):
            return False
        path[1] += 1
        return True

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        wire = self.network.wires.get((self.node, node))
        if wire is not None:
            wire.append((self.network.clock.seconds() + self.network.delay_s.get((self.node, node), 0.0), frame))
        return wire is not None

    def waiting_bytes(self, node: int, lane: int) -> int:
        return FORWARDED_BYTES_MAX if (self.node, node) in self.network.full else 0

    def drop(self, node: int) -> None:
        self.network.cut((self.node, node))

    def linked(self, node: int) -> None:
        assert node not in self.paths
        self.paths[node] = [next(self.network.numbers), 0]

    def unlinked(self, node: int) -> None:
        self.paths.pop(node, None)
        self.lost.append(node)

    def unreachable(self, node: int) -> None:
        """Ignore the notification."""

    def received(self, node: int, frame: bytes) -> None:
        self.inbox[node].append(tuple(map(int, frame[8:].split())))


class Network:
    """Nodes joined by one-way ``wires``. Those in ``held`` are stalled, and those in ``full`` are congested."""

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
        for pair in pairs:
            if pair not in self.wires:
                self.wires[pair] = deque()
                self.nodes[pair[0]].routes.linked(pair[1])

    def cut(self, *pairs: Pair) -> None:
        """Break links, and lose the frames in flight."""
        for pair in pairs:
            if self.wires.pop(pair, None) is not None:
                self.nodes[pair[0]].routes.unlinked(pair[1])

    def run(self, seconds: float, step_s: float = STEP_S) -> None:
        for _ in range(round(seconds / step_s)):
            self.clock.advance(step_s)
            for (source, target), wire in self.wires.items():
                while wire and wire[0][0] <= self.clock.seconds() and (source, target) not in self.held:
                    self.nodes[target].routes.received(source, wire.popleft()[1])

    def hops(self, source: int, target: int) -> tuple[int, ...]:
        return self.nodes[source].routes.route(target).hops

    def reaches(self, source: int, target: int) -> bool:
        """Return whether a frame that is sent now arrives."""
        before = len(self.nodes[target].inbox[source])
        self.nodes[source].send_next(target)
        self.run(0.6)
        return len(self.nodes[target].inbox[source]) > before


def both(first: int, second: int) -> tuple[Pair, Pair]:
    """The two links between two nodes."""
    return (first, second), (second, first)


class RoutingTests(SynchronousTestCase):
    def test_nothing_is_forwarded_while_links_are_up(self):
        network = Network(3)
        self.assertTrue(verifyObject(INodeTransport, network.nodes[1].routes))
        network.delay_s[1, 2] = 0.05
        network.run(15)
        self.assertTrue(network.reaches(1, 2))
        self.assertEqual([(node.routes.forwarded, node.lost) for node in network.nodes.values()], [(0, [])] * 3)
        self.assertApproximates(network.nodes[2].routes.route(1).cost_us, 60_000, 11_000)

    def test_lost_link_is_routed_around(self):
        network = Network(4)
        network.delay_s |= dict.fromkeys(both(1, 3), 0.1)
        network.run(15)

        network.cut(*both(1, 2))
        network.run(1)
        self.assertEqual(network.hops(1, 2), (), "a link that is lost may be back at once")
        network.run(4)
        self.assertEqual((network.hops(1, 2), network.hops(2, 1)), ((4, 2), (4, 1)))
        self.assertTrue(network.reaches(1, 2) and network.reaches(2, 1))

        network.link(*both(1, 2))
        self.assertTrue(network.reaches(1, 2))
        self.assertEqual(network.hops(1, 2), (2,))

    def test_silent_link_is_routed_around(self):
        """Frames that the stalled link delivers late are discarded."""
        network = Network(3)
        network.run(3)
        network.held.add((1, 2))
        self.assertFalse(network.reaches(1, 2))
        network.run(10)
        self.assertTrue(network.reaches(1, 2) and network.reaches(2, 1))

        network.held.clear()
        network.run(3)
        self.assertEqual((len(network.nodes[2].inbox[1]), network.hops(1, 2), network.hops(2, 1)), (1, (2,), (1,)))
        self.assertTrue(network.reaches(1, 2))

    def test_stopped_node_is_not_routed_around(self):
        """Changing the path would lose the frames that are waiting for the node."""
        network = Network(3)
        network.run(3)
        network.held |= {*both(1, 3), *both(2, 3)}
        network.nodes[1].send_next(3)
        network.run(20)
        network.held.clear()
        network.run(3)
        self.assertEqual((network.nodes[1].lost, len(network.nodes[3].inbox[1])), ([], 1))

    def test_paths_are_limited_to_three_hops(self):
        network = Network(5, itertools.pairwise(range(1, 6)))
        network.run(15)
        self.assertEqual((network.hops(1, 4), network.hops(1, 5)), ((2, 3, 4), ()))
        self.assertTrue(network.reaches(1, 4) and network.reaches(4, 1))

        network.cut(*both(3, 4))
        network.run(1)
        self.assertEqual([network.hops(node, 4) for node in (1, 2, 3)], [()] * 3)
        network.run(FORGET_POLLS + 5, 0.25)
        self.assertEqual(sorted(network.nodes[1].routes.peers), [2, 3])

    def test_never_reached_node_is_reported_lost(self):
        network = Network(2, ())
        network.link((2, 1))
        self.assertTrue(network.reaches(2, 1))
        network.cut((2, 1))
        network.run(FORGET_POLLS + 5, 0.25)
        self.assertEqual((network.nodes[1].lost, network.nodes[1].routes.peers), ([2], {}))

    def test_leaves_stay_connected_when_hub_dies(self):
        leaves = range(3, 43)
        network = Network(42, [(1, 2), *itertools.product((1, 2), leaves)], leaves)
        network.run(0.3)
        self.assertEqual({len(node.paths) for node in network.nodes.values()}, {41})

        hub = network.hops(3, 42)[0]
        network.cut(*(pair for pair in list(network.wires) if hub in pair))
        network.run(0.1)
        self.assertEqual({network.hops(3, node)[0] for node in leaves[1:]}, {3 - hub})
        self.assertTrue(network.reaches(3, 42))

    def test_path_changes_only_for_much_better_one(self):
        network = Network(4, itertools.product((1, 2), (3, 4)), (3, 4))
        network.run(3)
        hub = network.hops(3, 4)[0]
        network.delay_s[3, hub] = 0.015
        network.run(15)
        self.assertEqual(network.nodes[3].lost, [])

        network.delay_s[3, hub] = 0.2
        network.run(15)
        self.assertEqual(network.hops(3, 4), (3 - hub, 4))

    def test_full_intermediate_node_ends_path(self):
        network = Network(3, [(1, 2), (2, 3)], (1, 3))
        network.run(1)
        network.full.add((2, 3))
        self.assertFalse(network.reaches(1, 3))
        network.full.clear()
        self.assertFalse(network.reaches(1, 3))
        self.assertEqual((network.nodes[1].lost, network.nodes[2].routes.forward_drops), ([3], 1))
        self.assertTrue(network.reaches(1, 3))

    def test_paths_deliver_in_order_under_random_faults(self):
        """Each path delivers a prefix of its frames in order, and never after a newer path."""
        for seed in range(12):
            rng = random.Random(seed)
            network = Network(4)
            pairs = list(itertools.permutations(network.nodes, 2))
            for _ in range(200):
                pair = rng.choice(pairs)
                faults: list[Callable[[Pair], object]] = [
                    network.cut,
                    network.link,
                    network.link,
                    network.held.add,
                    network.held.discard,
                    network.held.discard,
                    network.full.add,
                    network.full.discard,
                    partial(_delay, network, rng.random() / 4),
                ]
                rng.choice(faults)(pair)
                for source, target in pairs:
                    network.nodes[source].send_next(target)
                network.run(0.4, 0.1)

            network.held.clear()
            network.full.clear()
            network.link(*pairs)
            network.run(10, 0.1)

            self.assertGreater(sum(node.routes.forwarded for node in network.nodes.values()), 0)
            for source, target in pairs:
                self.assertTrue(network.reaches(source, target), (seed, source, target))
                for before, now in itertools.pairwise([(0, 0), *network.nodes[target].inbox[source]]):
                    follows = now == (before[0], before[1] + 1) or (now[0] > before[0] and now[1] == 0)
                    self.assertTrue(follows, (seed, source, target, before, now))


def _delay(network: Network, seconds: float, pair: Pair) -> None:
    network.delay_s[pair] = seconds


class EncodingTests(SynchronousTestCase):
    def test_skipped_by_nodes_that_do_not_forward(self):
        """Each routing frame is a batch of one record, which such a node skips as unknown."""
        for frame in (codec.forwarded_frame(1, 2, 3, (4, 5, 6), b"inner"), codec.control_frame(codec.ECHO, 1.5)):
            self.assertEqual([(op, end) for op, _, _, end in iter_records(frame)], [(frame[codec.OP_AT], len(frame))])
        self.assertEqual(len(codec.forwarded_frame(1, 2, 3, (4, 5, 6, 7), b"")), codec.FORWARDED_HEADER_BYTES_MAX)

    def test_invalid_record_ends_link(self):
        routes = Network(3).nodes[1].routes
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
