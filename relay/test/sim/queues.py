"""Clients of queues on three nodes, while the queues change their leader, and nodes die.

::

    dice ─┬─▶ clients   put, consume, acknowledge, refuse, leave, vanish
          └─▶ faults    another node leads, or none; a node dies, and another life of it begins; answers are lost
    Cluster: the production code of cores and queues on one fake clock, over one store

What must hold: a request has one answer; a put that is acknowledged has a number of its own, above its client's earlier
ones; what was acknowledged as done is never delivered again. When all is mended: whoever consumes gets all that is
left, and the queue is empty.

``python -m relay.test.sim.queues --seeds 1-1000`` runs seeds; one that fails is told, and replayed with ``--seeds N``.
"""

from __future__ import annotations

import sys
from collections import Counter
from random import Random
from typing import Any, Final

from relay.config.queues import QueueRule
from relay.test.core_fixture import Guest
from relay.test.queue_cluster import Cluster
from relay.test.sim.seeds import main
from relay.wire import kinds

NODES: Final = 3
STEPS: Final = 150
QUEUES: Final = ("a", "b")
QUIET_S: Final = 120.0
"""Longer than any lease, and than a node that is gone is waited for."""
RULE: Final = QueueRule(pattern="**", backoff_s_min=0.0, lease_s=5.0, absence_s=1.0, deliveries_max=1000)


class Client:
    """``open``: what was asked, by seq; ``held``: what it got and has not spoken of."""

    def __init__(self, node: int, guest: Guest) -> None:
        self.node = node
        self.guest = guest
        self.open: dict[int, tuple[int, str, Any]] = {}
        self.held: list[tuple[str, int]] = []
        self.stored: dict[str, dict[int, int]] = {}
        """By queue and seq: the numbers of its puts."""


class World:
    """One seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.cluster = Cluster(NODES, RULE)
        self.cluster.delay_reads(lambda: self.dice.choice((0.0, 0.0, 0.1)))
        self.clients: list[Client] = []
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self.numbers: set[tuple[str, int]] = set()
        self.done: set[tuple[str, int]] = set()
        self.put_ = 0

    def run(self) -> list[str]:
        """What was violated."""
        for _ in range(STEPS):
            step = self.dice.choices(*zip(*STEPS_BY_WEIGHT, strict=True))[0]
            self.counts[step.__name__] += 1
            step(self)
            self.pass_time(self.dice.choice((0.0, 0.0, 0.05, 0.3, 1.0)))
        self.heal()
        return self.violations

    def check(self, holds: object, text: str) -> None:
        """Note what does not."""
        if not holds:
            self.violations.append(text)

    def pass_time(self, seconds: float) -> None:
        """Everything arrives."""
        self.cluster.run(seconds)
        for client in self.clients:
            self.take(client)

    def take(self, client: Client) -> None:
        """What came."""
        for message in client.guest.take():
            if message.kind == kinds.PUSH:
                place = message.get(kinds.QUEUE), message.get(kinds.OFFSET)
                self.check(place not in self.done, f"{place} was done, and is delivered again")
                self.counts["deliveries"] += 1
                client.held.append(place)
            elif message.seq:
                self.check(message.seq in client.open, f"a second answer to {message.seq}: {message.describe()}")
                kind, queue, about = client.open.pop(message.seq, (0, "", None))
                if message.kind == kinds.ERROR:
                    self.counts["errors"] += 1
                elif kind == kinds.PUSH:
                    place = queue, message.get(kinds.OFFSET)
                    self.check(place not in self.numbers, f"two messages are {place}")
                    self.numbers.add(place)
                    client.stored.setdefault(queue, {})[message.seq] = place[1]
                    numbers = [number for _, number in sorted(client.stored[queue].items())]
                    self.check(numbers == sorted(numbers), f"a client's puts are stored as {numbers}")
                elif kind == kinds.ACK:
                    self.done.add(about)

    def ask(self, client: Client, kind: int, name: str, queue: str, about: Any = None, /, **more: Any) -> None:
        """A request."""
        seq = client.guest.send(kind, name, None if kind != kinds.PUSH else b"%d" % self.put_, **more)
        client.open[seq] = kind, queue, about

    # --- clients ----------------------------------------------------------------------------------------------------

    def come(self) -> None:
        """A client consumes, on whatever node lives."""
        node = self.dice.choice([each for each in self.cluster.nodes if each not in self.cluster.dead])
        client = Client(node, self.cluster.nodes[node].core.guest(f"u{self.counts['come']}"))
        self.clients.append(client)
        for queue in QUEUES:
            if self.dice.random() < 0.6:
                self.ask(client, kinds.CONSUME, queue, queue, credits=self.dice.randint(1, 5))

    def put(self) -> None:
        """A message."""
        if self.clients:
            self.put_ += 1
            queue = self.dice.choice(QUEUES)
            self.ask(self.dice.choice(self.clients), kinds.PUSH, "job", queue, queue=queue)

    def settle(self) -> None:
        """Some of what somebody holds is done, or refused."""
        holding = [each for each in self.clients if each.held]
        if holding:
            client = self.dice.choice(holding)
            for place in self.dice.sample(client.held, self.dice.randint(1, len(client.held))):
                client.held.remove(place)
                kind = kinds.ACK if self.dice.random() < 0.8 else kinds.NACK
                self.ask(client, kind, place[0], place[0], place, offset=place[1])

    def leave(self) -> None:
        """A client's connection is lost."""
        if self.clients:
            client = self.clients.pop(self.dice.randrange(len(self.clients)))
            client.guest.vanish()

    # --- faults -----------------------------------------------------------------------------------------------------

    def lead(self) -> None:
        """Another node leads, or none for a while."""
        living = [each for each in self.cluster.nodes if each not in self.cluster.dead]
        self.cluster.lead(self.dice.choice([0, *living]))

    def kill(self) -> None:
        """A node dies with its clients; the last one does not."""
        living = [each for each in self.cluster.nodes if each not in self.cluster.dead]
        if len(living) > 1:
            node = self.dice.choice(living)
            self.clients = [each for each in self.clients if each.node != node]
            self.cluster.kill(node)

    def begin(self) -> None:
        """It comes back."""
        if self.cluster.dead:
            self.cluster.begin(self.dice.choice([*self.cluster.dead]))

    def mute(self) -> None:
        """What a node answers to others is lost, until it dies."""
        node = self.dice.choice([*self.cluster.nodes])
        self.cluster.mute.add(node)
        self.pass_time(0.05)
        self.clients = [each for each in self.clients if each.node != node]
        if len(self.cluster.dead | {node}) < NODES and node not in self.cluster.dead:
            self.cluster.kill(node)
        self.cluster.mute.discard(node)

    # --- the end ----------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Somebody leads, everybody is done with everything, and it is quiet."""
        while self.cluster.dead:
            self.begin()
        self.cluster.lead(self.dice.randint(1, NODES))
        last = Client(1, self.cluster.nodes[1].core.guest("last"))
        self.clients.append(last)
        for queue in QUEUES:
            self.ask(last, kinds.CONSUME, queue, queue, credits=100)
        for _ in range(round(QUIET_S / 2)):
            self.pass_time(2.0)
            for client in self.clients:
                while client.held:
                    place = client.held.pop()
                    self.ask(client, kinds.ACK, place[0], place[0], place, offset=place[1])
        for client in self.clients:
            self.check(not client.open, f"a client of node {client.node} waits for {client.open}")
        left: list[Any] = []
        for queue in QUEUES:
            self.cluster.store.load("default", queue, 0, 1000, False, left.append)
        self.cluster.run(0.2)
        self.check(left == [[]] * len(QUEUES), f"messages are left: {left}")
        for client in self.clients:
            client.guest.vanish()
        self.cluster.run(1)
        for node, each in self.cluster.nodes.items():
            waits = len(each.clients.requests) + len(each.clients.requests._orders)
            self.check(not waits, f"node {node} waits for {waits} answers")
            known = len(each.clients.sessions) + len(each.host._stand_ins)
            self.check(not known, f"node {node} knows {known} sessions that are gone")


STEPS_BY_WEIGHT: Final = (
    (World.come, 10), (World.put, 40), (World.settle, 40), (World.leave, 5), (World.lead, 6), (World.kill, 3),
    (World.begin, 6), (World.mute, 2),
)  # fmt: skip


if __name__ == "__main__":
    sys.exit(main("queues", __doc__, "1-200"))
