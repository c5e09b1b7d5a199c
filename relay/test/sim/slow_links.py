"""A ``MessageCluster`` in which each link has its own latency, and nodes stop and start as they do in production.

``link_invariants`` and ``move_invariants`` are checked after every frame.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from random import Random
from typing import Final

from relay.cluster.routing.peers import ALIVE
from relay.config import Config
from relay.test.sim.clock import QuickClock
from relay.test.sim.link_invariants import LinkInvariants
from relay.test.sim.move_invariants import MoveInvariants
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster

DELAYS_S: Final = (0.0, 0.0, 0.005, 0.02, 0.08)
"""There and back is less than anybody waits for an answer: such links are slow, not broken."""
DIAL_S: Final = (0.0, 0.01, 0.1, 0.6)
"""Until a link stands to or from a node that has started."""
AHEAD_S: Final = (-3600.0, 0.0, 0.0, 3600.0)
MEETING_S: Final = 3.0
CROWDED_S: Final = 0.09
"""So long other traffic fills more than half of a node's links: less than anybody waits to be heard of."""


class SlowTransport(MemoryTransport):
    """Frames arrive in order, each after the delay that its link had when it was sent."""

    cluster: SlowCluster

    def __init__(self, cluster: SlowCluster, node: int) -> None:
        super().__init__(cluster, node)
        self._delays_s = cluster.delays_s
        self._due_s: dict[int, deque[float]] = defaultdict(deque)

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Put it on its way."""
        link = self.links.get(node)
        if link is None:
            return False
        link.append(frame)
        self.cluster.links.sent(self.node)
        clock, delay_s = self.cluster.clock, self._delays_s[self.node, node]
        self._due_s[node].append(clock.seconds() + delay_s)
        clock.callLater(delay_s, self.carry, node)
        return True

    def carry(self, node: int) -> None:
        """What is due arrives."""
        due_s, cluster = self._due_s[node], self.cluster
        while due_s and due_s[0] <= cluster.clock.seconds() and node not in self.held:
            due_s.popleft()
            frame = self.links[node].pop(0)
            cluster.transports[node].receiver.received(self.node, frame)
            if frame != ALIVE:
                cluster.links.received(node, self.node)
                cluster.moves.look()

    def waiting_bytes(self, node: int, lane: int) -> int:
        """What a held link has taken, and other traffic."""
        cluster = self.cluster
        crowded = cluster.clock.seconds() < cluster.crowded_until_s[self.node]
        return super().waiting_bytes(node, lane) + crowded * cluster.options.queue_bytes_max * 2 // 3

    def cut(self, node: int) -> None:
        """It is gone, with what was on its way."""
        self._due_s[node].clear()
        with self.cluster.links.losing(self.node, node):
            super().cut(node)


class SlowCluster(MessageCluster):
    """``down``: nodes without a process; ``stopping``: those that were told to stop; ``whole_from_s``: from when on
    nothing is left of links that broke."""

    new_clock = QuickClock

    def __init__(self, nodes: int, config: Config, seed: int) -> None:
        self.violations: list[str] = []
        self.links, self.moves = LinkInvariants(self, self.violated), MoveInvariants(self, self.violated)
        self.whole_from_s = 0.0
        self.overdue: Callable[[], object] = lambda: None
        """Called when a node stops because ``timing.handover_s`` is over."""
        self.crowded_until_s: dict[int, float] = defaultdict(lambda: -math.inf)
        self.dice = Random(seed)
        self.delays_s: dict[tuple[int, int], float] = defaultdict(float)
        self.down: set[int] = set()
        self.stopping: set[int] = set()
        super().__init__(nodes, config, seed)

    def violated(self, text: str) -> None:
        """A promise is broken."""
        self.violations.append(f"{self.clock.seconds():.3f} s: {text}")

    @property
    def strict(self) -> bool:
        """Whether everything has to go as planned."""
        return bool(self.clock.seconds() >= self.whole_from_s)

    @property
    def running(self) -> list[int]:
        """The nodes that take clients."""
        return [node for node in self.cores if node not in self.down | self.stopping]

    @property
    def whole(self) -> bool:
        """Whether all nodes run, and have met."""
        met = all(each.delivery.meeting.over for each in self.messages.values())
        return met and len(self.running) == len(self.cores)

    def begin(self, node: int) -> None:
        """A new life of ``node``, without links, on a machine with a clock of its own."""
        super().begin(node)
        self.moves.begins(node)
        self.cores[node].ahead = self.dice.choice(AHEAD_S)

    def transport(self, node: int) -> MemoryTransport:
        """Slow ones."""
        return SlowTransport(self, node)

    def slow_down(self) -> None:
        """One link has another delay from now on, and perhaps the one back, too."""
        source, target = self.dice.sample(list(self.cores), 2)
        self.delays_s[source, target] = self.dice.choice(DELAYS_S)
        if self.dice.random() < 0.5:
            self.delays_s[target, source] = self.delays_s[source, target]

    def crowd(self) -> None:
        """The links of a node are busy for a moment, unless they just were."""
        node, now_s = self.dice.choice(list(self.cores)), self.clock.seconds()
        if now_s > self.crowded_until_s[node] + CROWDED_S:
            self.crowded_until_s[node] = now_s + CROWDED_S

    def kill(self, node: int) -> None:
        """The process of ``node`` is gone."""
        self.links.dies(node)
        self.moves.dies(node)
        super().kill(node)

    def restart(self, node: int) -> None:
        """SIGTERM, and a start when it has ended."""
        core = self.cores[node]
        moves = core.hub.migrations
        assert moves is not None
        self.stopping.add(node)
        within_s = core.config.timing.handover_s
        until_s = self.clock.seconds() + within_s

        def end() -> None:
            if self.clock.seconds() >= until_s:
                self.overdue()
            self.crash(node)

        stopped = core.gate.drain().addCallback(lambda _: moves.hand_over(within_s))
        stopped.addCallback(lambda _: self.clock.callLater(0, end))

    def crash(self, node: int) -> None:
        """SIGKILL, and a start."""
        self.stopping.discard(node)
        self.down.add(node)
        self.kill(node)
        self.clock.callLater(self.dice.choice(DIAL_S), self._start, node)

    def _start(self, node: int) -> None:
        self.begin(node)
        self.down.remove(node)
        others = [each for each in self.cores if each != node]
        meeting = self.messages[node].delivery.meeting
        meeting.begin(lambda: others, MEETING_S)
        meeting.after(lambda: self.moves.serves(node))
        for other in others:
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[node].link, other)
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[other].link, node)
