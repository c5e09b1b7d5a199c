"""Simulated links between nodes, and their faults.

A link honours the ``INodeTransport`` contract: while it is up, the frames of each lane (priority class) arrive once and
in order. A partition holds frames back in one or both directions; when it ends, they arrive late or the link is reset.
A reset drops the frames in flight. Each end notices it separately, and the link reconnects after a while.

The ``loss``, ``duplicate`` and ``reorder`` faults break that contract for individual frames, because Raft must be safe
on any network. A reordered or duplicated frame usually arrives soon, but sometimes half a second late.

Each lane is a separate stream, and can be slow while the others are not. After a pause, a process reads its links one
at a time, so it may handle newer frames from one link, or a client's request, before older frames from another.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from zope.interface import implementer

from relay.cluster.links.frames import LANES
from relay.interfaces import INodeTransport

if TYPE_CHECKING:
    from relay.test.sim.node import Node
    from relay.test.sim.world import World

NOTICE_S = 0.01  # Time until one end notices that its link is broken.
DELAY_S = 0.0004
LATE_S = 0.5  # Maximum extra delay of a duplicated or reordered frame.
TURN_S = 0.02  # Maximum time until a resumed process has read all its links.


class Direction:
    """One direction of a link between two nodes."""

    __slots__ = ("delay_s", "epoch", "held", "last_s", "open", "read_s", "waiting")

    def __init__(self) -> None:
        self.open = False  # Whether the sender believes that the link is up.
        self.epoch = 0  # Frames sent in an earlier epoch are dropped.
        self.held = 0  # The number of partitions that cut this direction.
        self.waiting: list[tuple[int, bytes]] = []
        self.delay_s = [DELAY_S] * LANES
        self.read_s = 0.0  # The receiver reads nothing before this time.
        self.last_s = [0.0] * LANES


@implementer(INodeTransport)
class SimTransport:
    """The Raft transport of one incarnation of a node."""

    __slots__ = ("_network", "_node")

    def __init__(self, network: Network, node: Node) -> None:
        self._network = network
        self._node = node

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Send a frame, and return False if the link is down."""
        return self._network.send(self._node, node, lane, frame)

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return 0, because the simulated network has no send buffer."""
        return 0

    def drop(self, node: int) -> None:
        """Close the link to a node that was removed from the cluster."""
        self._network.reset(self._node.number, node, back=False)


class Network:
    """All simulated links. ``loss``, ``duplicate`` and ``reorder`` are probabilities per frame."""

    def __init__(self, world: World, dice: Random) -> None:
        self._world = world
        self._dice = dice
        self._directions: dict[tuple[int, int], Direction] = {}
        self.loss = self.duplicate = self.reorder = 0.0
        self.lossy = False
        self.frames = 0

    def direction(self, source: int, target: int) -> Direction:
        """Return the direction from ``source`` to ``target``, creating it if necessary."""
        found = self._directions.get((source, target))
        if found is None:
            found = self._directions[(source, target)] = Direction()
        return found

    # --- frames ---------------------------------------------------------------------------------------------------

    def send(self, source: Node, target: int, lane: int, frame: bytes) -> bool:
        """Send a frame, or hold it back during a partition. Return False if the link is down."""
        direction = self._directions.get((source.number, target))
        if direction is None or not direction.open:
            return False
        self._world.invariants.sent(source, target, lane, frame)
        self.frames += 1
        if direction.held:
            direction.waiting.append((lane, frame))
            return True
        self._carry(source.number, target, direction, lane, frame)
        return True

    def _carry(self, source: int, target: int, direction: Direction, lane: int, frame: bytes) -> None:
        schedule, random = self._world.schedule, self._dice.random
        delay_s = direction.delay_s[lane] * (0.5 + random())
        at_s = max(schedule.now_s + delay_s, direction.last_s[lane])
        if self.lossy:
            chance = random()
            if chance < self.loss:
                self._world.count("loss")
                return
            if chance < self.loss + self.duplicate:
                self._world.count("duplicate")
                schedule.later(
                    at_s - schedule.now_s + LATE_S * random() ** 5,
                    None,
                    self._arrive,
                    source,
                    target,
                    direction,
                    direction.epoch,
                    frame,
                )
            elif chance < self.loss + self.duplicate + self.reorder:
                self._world.count("reorder")
                at_s += LATE_S * random() ** 5
                schedule.later(
                    at_s - schedule.now_s, None, self._arrive, source, target, direction, direction.epoch, frame
                )
                return
        direction.last_s[lane] = at_s
        schedule.later(at_s - schedule.now_s, None, self._arrive, source, target, direction, direction.epoch, frame)

    def _arrive(self, source: int, target: int, direction: Direction, epoch: int, frame: bytes) -> None:
        if direction.epoch != epoch:
            return
        node = self._world.nodes[target]
        if node.groups is None:
            return
        now_s = self._world.schedule.now_s
        if direction.read_s > now_s:
            # The frame waits in the socket's buffer, in order and ahead of any later frames.
            self._world.schedule.later(
                direction.read_s - now_s, None, self._arrive, source, target, direction, epoch, frame
            )
            return
        self._world.trace(source, target, frame)
        node.enter(node.groups.received, (source, frame))

    def paused(self, number: int, until_s: float) -> None:
        """Stop a node from reading its links until ``until_s``."""
        for other in self._world.nodes:
            if other != number:
                self.direction(other, number).read_s = until_s + TURN_S * self._dice.random()

    # --- links ----------------------------------------------------------------------------------------------------

    def link(self, a: int, b: int) -> None:
        """Connect two nodes, provided that both are running, can reach each other and accept the handshake."""
        one, other = self._world.nodes[a], self._world.nodes[b]
        there, back = self.direction(a, b), self.direction(b, a)
        if one.groups is None or other.groups is None or there.open or back.open or there.held or back.held:
            return
        if one.refuses(other) or other.refuses(one):
            return
        for direction in (there, back):
            direction.open = True
            direction.epoch += 1
            direction.waiting.clear()
            direction.read_s = 0.0
        one.enter(one.groups.linked, (b,))
        if other.groups is not None and back.open:
            other.enter(other.groups.linked, (a,))

    def link_all(self) -> None:
        """Try to connect every pair of nodes, as their reconnect loops would."""
        numbers = list(self._world.nodes)
        for place, a in enumerate(numbers):
            for b in numbers[place + 1 :]:
                self.link(a, b)

    def reset(self, a: int, b: int, *, back: bool = True) -> None:
        """Break the link between two nodes, dropping the frames in flight. If ``back`` is true, reconnect later."""
        dice, schedule = self._dice, self._world.schedule
        for source, target in ((a, b), (b, a)):
            direction = self.direction(source, target)
            if not direction.open:
                continue
            direction.epoch += 1
            direction.waiting.clear()
            schedule.later(NOTICE_S * dice.random(), None, self._notice, source, target, direction.epoch)
        if back:
            schedule.later(0.02 + 0.2 * dice.random(), None, self.link, a, b)

    def _notice(self, source: int, target: int, epoch: int) -> None:
        direction = self.direction(source, target)
        if not direction.open or direction.epoch != epoch:
            return
        node = self._world.nodes[source]
        if node.groups is not None and node.paused_until_s > self._world.schedule.now_s:
            wait_s = node.paused_until_s - self._world.schedule.now_s
            self._world.schedule.later(wait_s, None, self._notice, source, target, epoch)
            return
        direction.open = False
        if node.groups is not None:
            node.enter(node.groups.unlinked, (target,))

    def gone(self, number: int) -> None:
        """Close the links of a node whose process has ended.

        Unless they are partitioned from it, its peers see its kernel close the connections after the frames already
        sent.
        """
        for other in self._world.nodes.values():
            if other.number == number:
                continue
            mine, theirs = self.direction(number, other.number), self.direction(other.number, number)
            mine.open = False
            mine.waiting.clear()
            theirs.epoch += 1
            theirs.waiting.clear()
            if theirs.open and not mine.held:
                schedule = self._world.schedule
                delay_s = max(NOTICE_S * self._dice.random(), max(mine.last_s) - schedule.now_s)
                schedule.later(delay_s, None, self._notice, other.number, number, theirs.epoch)
                schedule.later(delay_s + 0.001, None, self._unreachable, other, other.life, number)
            elif theirs.open:
                self._world.schedule.later(1.0, None, self._notice, other.number, number, theirs.epoch)

    def _unreachable(self, node: Node, life: int, number: int) -> None:
        if node.life == life and node.groups is not None and self._world.nodes[number].groups is None:
            node.enter(node.groups.unreachable, (number,))

    # --- partitions -----------------------------------------------------------------------------------------------

    def hold(self, source: int, target: int) -> None:
        """Start holding back the frames from ``source`` to ``target``."""
        self.direction(source, target).held += 1

    def release(self, source: int, target: int, *, late: bool) -> None:
        """End a partition. Deliver the frames that were held back if ``late`` is true, or else reset the link."""
        direction = self.direction(source, target)
        direction.held -= 1
        if direction.held:
            return
        waiting, direction.waiting = direction.waiting, []
        if late:
            for lane, frame in waiting:
                self._carry(source, target, direction, lane, frame)
        else:
            self.reset(source, target)
