"""A queue cluster for simulations, with slow, breakable links and a store that completes writes later."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from relay.config.queues import QueueRule
from relay.test.sim.clock import QuickClock
from relay.test.support.clusters.queue_cluster import Cluster, Node, take_over
from relay.wire.message import Message

DELAYS_S: Final = (0.0, 0.0, 0.02, 0.08)
"""The possible delays. A round trip is shorter than a new leader's wait for consumers to report their messages."""


class Door:
    """One node's view of the shared store, which routes its writes through ``LinkedCluster.write``."""

    def __init__(self, cluster: LinkedCluster, node: int, store: Any) -> None:
        self._cluster = cluster
        self._node = node
        self._store = store

    def put(self, batch: Any, done: Any) -> None:
        """Store a batch of messages after the cluster's write delay."""
        self._cluster.write(self._node, partial(self._store.put, batch, done))

    def settle(self, batch: Any, done: Any) -> None:
        """Settle a batch of messages after the cluster's write delay."""
        self._cluster.write(self._node, partial(self._store.settle, batch, done))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


class LinkedCluster(Cluster):
    """A queue cluster with link and write delays. It calls ``violated(text)`` if a node writes without leading.

    Attributes:
        cuts: The pairs of nodes whose links are broken.
    """

    new_clock = QuickClock

    def __init__(self, count: int, rule: QueueRule, dice: Random, violated: Callable[[str], object]) -> None:
        self.cuts: set[frozenset[int]] = set()
        self.delays_s: dict[tuple[int, int], float] = defaultdict(float)
        self.write_s = 0.0
        self._violated = violated
        self._links: dict[tuple[int, int], deque[tuple[float, Callable[[], object]]]] = defaultdict(deque)
        self._writes: deque[Callable[[], object]] = deque()
        self._handing_over = 0
        super().__init__(count, rule)
        self.delay_reads(lambda: dice.choice((0.0, 0.0, 0.1)))

    @property
    def living(self) -> list[int]:
        """The nodes that are running."""
        return [each for each in self.nodes if each not in self.dead]

    def begin(self, number: int) -> None:
        """Start a new incarnation of a node."""
        store = self.store
        self.store = Door(self, number, store)  # type: ignore[assignment]  # for the core that is made now
        super().begin(number)
        self.store = store

    def run(self, seconds: float = 0.0, tick_s: float = 0.025) -> None:
        """Advance the clock by ``seconds``, one tick at a time."""
        self.clock.advance(0)
        for _ in range(math.ceil(seconds / tick_s)):
            self.clock.advance(tick_s)

    # --- links ------------------------------------------------------------------------------------------------------

    def carry(self, source: int, node: int, take: Callable[[Node, Message], object], message: Message) -> bool:
        """Deliver a message in order, after the link's delay. Return False if the link is broken."""
        if node == source or self.dead & {node, source}:
            return super().carry(source, node, take, message)
        if frozenset((source, node)) in self.cuts:
            return False
        link, delay_s = self._links[source, node], self.delays_s[source, node]

        def on_its_way(there: Node, copy: Message) -> None:
            link.append((self.clock.seconds() + delay_s, partial(take, there, copy)))
            self.clock.callLater(delay_s, self._arrive, source, node)

        return super().carry(source, node, on_its_way, message)

    def _arrive(self, source: int, node: int) -> None:
        link = self._links[source, node]
        while link and link[0][0] <= self.clock.seconds():
            link.popleft()[1]()

    def cut(self, one: int, other: int) -> None:
        """Break the links between two nodes. Both notice, and the messages in flight are lost."""
        if frozenset((one, other)) in self.cuts:
            return
        self.cuts.add(frozenset((one, other)))
        for node, lost in ((one, other), (other, one)):
            self._links.pop((node, lost), None)
            if not self.dead & {node, lost}:
                self.nodes[node].clients.lost(lost)
                self.nodes[node].host.lost(lost)

    def mend(self) -> None:
        """Repair all links."""
        cuts, self.cuts = self.cuts, set()
        for node in self.living:
            if any(node in each for each in cuts):
                self.nodes[node].clients.schedule_check()

    def kill(self, node: int) -> None:
        """Kill a node. The writes that it has already submitted to the store still complete."""
        for pair in [pair for pair in self._links if node in pair]:
            del self._links[pair]
        self._handing_over = node
        super().kill(node)
        self._flush()

    # --- leaders ----------------------------------------------------------------------------------------------------

    def elect(self, node: int) -> None:
        """Announce ``node`` as the leader, or no leader for 0. It serves no requests until ``open`` is called."""
        before, self.leader = self.leader, 0
        self.believed = dict.fromkeys(self.nodes, node)
        if before:
            self._handing_over = before
            self.nodes[before].leadership.hand_over(lambda realm, name: True)
            self._flush()
        for each in self.living:
            self.nodes[each].leadership.check_leaders()

    def open(self) -> None:
        """Let the elected node take over the queues, as it does once it has caught up."""
        node = next(iter(self.believed.values()), 0)
        if node in self.living:
            self.believed, self.leader = {}, node
            self.store.states(partial(take_over, self.nodes[node]))
            self.nodes[node].leadership.check_leaders()

    def write(self, node: int, write: Callable[[], object]) -> None:
        """Run a store write in order, after ``write_s``."""
        if node not in (self.leader, self._handing_over):
            self._violated(f"node {node} writes to queues that it does not lead")
        self._writes.append(write)
        self.clock.callLater(self.write_s, lambda: self._writes and self._writes.popleft()())

    def _flush(self) -> None:
        """Complete the old leader's pending writes before the next leader reads the store."""
        self.clock.advance(0)
        while self._writes:
            self._writes.popleft()()
            self.clock.advance(0)
        self._handing_over = 0
