"""A ``MessageCluster`` in which each link has its own latency, and nodes stop and start as they do in production.

``link_invariants`` and ``move_invariants`` are checked after every frame.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from random import Random
from typing import Final

from relay.config import Config
from relay.internode.peers import HEARTBEAT_FRAME
from relay.test.sim.clock import QuickClock
from relay.test.sim.link_invariants import LinkInvariants
from relay.test.sim.move_invariants import MoveInvariants
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster

DELAYS_S: Final = (0.0, 0.0, 0.005, 0.02, 0.08)
"""The possible latencies. A round trip is shorter than every timeout, so these links are slow but not broken."""
DIAL_S: Final = (0.0, 0.01, 0.1, 0.6)
"""The possible delays until a link to or from a restarted node is up."""
AHEAD_S: Final = (-3600.0, 0.0, 0.0, 3600.0)
MEETING_S: Final = 3.0
CROWDED_S: Final = 0.09
"""How long other traffic fills over half of a node's link buffers. It is shorter than any wait for an announcement."""


class SlowTransport(MemoryTransport):
    """Delivers frames in order, each after the delay that its link had when it was sent."""

    cluster: SlowCluster

    def __init__(self, cluster: SlowCluster, node: int) -> None:
        super().__init__(cluster, node)
        self._delays_s = cluster.delays_s
        self._due_s: dict[int, deque[float]] = defaultdict(deque)

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Schedule the delivery of a frame. Return False if the link is down."""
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
        """Deliver the frames that are due, and check the invariants after each one."""
        due_s, cluster = self._due_s[node], self.cluster
        while due_s and due_s[0] <= cluster.clock.seconds() and node not in self.held:
            due_s.popleft()
            frame = self.links[node].pop(0)
            cluster.transports[node].receiver.received(self.node, frame)
            if frame != HEARTBEAT_FRAME:
                cluster.links.received(node, self.node)
                cluster.moves.look()

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the bytes buffered on a stalled link, plus any simulated congestion."""
        cluster = self.cluster
        crowded = cluster.clock.seconds() < cluster.crowded_until_s[self.node]
        return super().waiting_bytes(node, lane) + crowded * cluster.options.queue_bytes_max * 2 // 3

    def cut(self, node: int) -> None:
        """Break the link to ``node``, dropping the frames in flight."""
        self._due_s[node].clear()
        with self.cluster.links.losing(self.node, node):
            super().cut(node)


class SlowCluster(MessageCluster):
    """A cluster with slow links, whose nodes can be stopped, killed and restarted.

    Attributes:
        down: The nodes that are not running.
        stopping: The nodes that are shutting down.
        whole_from_s: The time from which broken links no longer have any effect.
    """

    new_clock = QuickClock

    def __init__(self, nodes: int, config: Config, seed: int) -> None:
        self.violations: list[str] = []
        self.links, self.moves = LinkInvariants(self, self.violated), MoveInvariants(self, self.violated)
        self.whole_from_s = 0.0
        self.overdue: Callable[[], object] = lambda: None
        """Called when a stopping node exits because ``timing.handover_s`` has elapsed."""
        self.crowded_until_s: dict[int, float] = defaultdict(lambda: -math.inf)
        self.dice = Random(seed)
        self.delays_s: dict[tuple[int, int], float] = defaultdict(float)
        self.down: set[int] = set()
        self.stopping: set[int] = set()
        super().__init__(nodes, config, seed)

    def violated(self, text: str) -> None:
        """Record a violation, with the current time."""
        self.violations.append(f"{self.clock.seconds():.3f} s: {text}")

    @property
    def strict(self) -> bool:
        """Whether the invariants that assume unbroken links apply now."""
        return bool(self.clock.seconds() >= self.whole_from_s)

    @property
    def running(self) -> list[int]:
        """The nodes that accept clients."""
        return [node for node in self.cores if node not in self.down | self.stopping]

    @property
    def whole(self) -> bool:
        """Whether all nodes are running and have finished their start-up synchronization."""
        met = all(each.remote_nodes.startup.is_finished for each in self.messages.values())
        return met and len(self.running) == len(self.cores)

    def begin(self, node: int) -> None:
        """Start a new incarnation of ``node``, with no links and a random clock offset."""
        super().begin(node)
        self.moves.begins(node)
        self.cores[node].wall_offset_s = self.dice.choice(AHEAD_S)

    def transport(self, node: int) -> MemoryTransport:
        """Create a node's ``SlowTransport``."""
        return SlowTransport(self, node)

    def slow_down(self) -> None:
        """Change the latency of a random link, sometimes in both directions."""
        source, target = self.dice.sample(list(self.cores), 2)
        self.delays_s[source, target] = self.dice.choice(DELAYS_S)
        if self.dice.random() < 0.5:
            self.delays_s[target, source] = self.delays_s[source, target]

    def crowd(self) -> None:
        """Congest a random node's links briefly, unless they were congested just now."""
        node, now_s = self.dice.choice(list(self.cores)), self.clock.seconds()
        if now_s > self.crowded_until_s[node] + CROWDED_S:
            self.crowded_until_s[node] = now_s + CROWDED_S

    def kill(self, node: int) -> None:
        """Kill ``node``, after notifying the invariant checkers."""
        self.links.dies(node)
        self.moves.dies(node)
        super().kill(node)

    def restart(self, node: int) -> None:
        """Stop a node gracefully, as SIGTERM does, and then start it again."""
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
        """Kill a node, as SIGKILL does, and then start it again."""
        self.stopping.discard(node)
        self.down.add(node)
        self.kill(node)
        self.clock.callLater(self.dice.choice(DIAL_S), self._start, node)

    def _start(self, node: int) -> None:
        self.begin(node)
        self.down.remove(node)
        others = [each for each in self.cores if each != node]
        meeting = self.messages[node].remote_nodes.startup
        meeting.begin(lambda: others, MEETING_S)
        meeting.when_finished(lambda: self.moves.serves(node))
        for other in others:
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[node].link, other)
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[other].link, node)
