"""A ``MessageCluster`` whose links take their time, each another, and whose nodes stop and start as real ones do."""

from __future__ import annotations

from collections import defaultdict, deque
from random import Random
from typing import Final

from relay.config import Config
from relay.test.message_cluster import MemoryTransport, MessageCluster

DELAYS_S: Final = (0.0, 0.0, 0.005, 0.02, 0.08)
"""There and back is less than anybody waits for an answer: such links are slow, not broken."""
DIAL_S: Final = (0.0, 0.01, 0.1, 0.6)
"""Until a link stands to or from a node that has started."""
AHEAD_S: Final = (-3600.0, 0.0, 0.0, 3600.0)
MEETING_S: Final = 3.0


class SlowTransport(MemoryTransport):
    """Frames arrive in order, each after the delay that its link had when it was sent."""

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
        clock, delay_s = self.cluster.clock, self._delays_s[self.node, node]
        self._due_s[node].append(clock.seconds() + delay_s)
        clock.callLater(delay_s, self.carry, node)
        return True

    def carry(self, node: int) -> None:
        """What is due arrives."""
        due_s = self._due_s[node]
        while due_s and due_s[0] <= self.cluster.clock.seconds():
            due_s.popleft()
            self.cluster.transports[node].receiver.received(self.node, self.links[node].pop(0))

    def cut(self, node: int) -> None:
        """It is gone, with what was on its way."""
        self._due_s[node].clear()
        super().cut(node)


class SlowCluster(MessageCluster):
    """``down``: nodes without a process; ``stopping``: those that were told to stop."""

    def __init__(self, nodes: int, config: Config, seed: int) -> None:
        self.dice = Random(seed)
        self.delays_s: dict[tuple[int, int], float] = defaultdict(float)
        self.down: set[int] = set()
        self.stopping: set[int] = set()
        super().__init__(nodes, config, seed)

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
        self.cores[node].ahead = self.dice.choice(AHEAD_S)

    def transport(self, node: int) -> MemoryTransport:
        """Slow ones."""
        return SlowTransport(self, node)

    def slow_down(self) -> None:
        """One link has another delay from now on."""
        source, target = self.dice.sample(list(self.cores), 2)
        self.delays_s[source, target] = self.dice.choice(DELAYS_S)

    def restart(self, node: int) -> None:
        """SIGTERM, and a start when it has ended."""
        core = self.cores[node]
        moves = core.hub.moves
        assert moves is not None
        self.stopping.add(node)
        stopped = core.gate.drain().addCallback(lambda _: moves.hand_over(core.config.timing.handover_s))
        stopped.addCallback(lambda _: self.clock.callLater(0, self.crash, node))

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
        self.messages[node].delivery.meeting.begin(lambda: others, MEETING_S)
        for other in others:
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[node].link, other)
            self.clock.callLater(self.dice.choice(DIAL_S), self.transports[other].link, node)
