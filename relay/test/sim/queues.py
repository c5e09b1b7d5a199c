"""Simulates queue clients on three nodes while leaders change, links break and nodes die.

Clients enqueue, consume, acknowledge, reject, settle messages they never received, and vanish. Leadership moves
immediately, after a delay or to no node. Links are slowed or cut, nodes die and restart, and replies are lost.
``LinkedCluster`` runs the production cores and queues on one fake clock and one store.

These rules hold at all times:

- Every request gets one reply.
- An acknowledged put gets a unique number, higher than its client's earlier ones, and is delivered.
- A put reported as not done is never delivered, and no put is stored twice.
- While a lease lasts and no link breaks, its message goes to no other consumer, even if the leader changes. An
  acknowledged message is never redelivered.
- Only the leader writes.

After each round the faults are repaired. The queues must then drain, each consumer must receive as many messages as it
has credit for (also from a new leader), and the nodes must hold no state except for the current consumers.

Run it with ``python -m relay.test.sim.queues --seeds 1-1000``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from random import Random
from typing import Any, Final

import attrs

from relay.config.queues import QueueRule
from relay.test.sim.queue_links import DELAYS_S, LinkedCluster
from relay.test.sim.seeds import main
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.message import Message

NODES: Final = 3
ROUNDS: Final = 3
STEPS: Final = 60
"""The number of steps in a round. Each round has its own mix of steps."""
QUEUES: Final = ("a", "b")
QUIET_S: Final = 34.0
"""Longer than any lease, and longer than the wait for a node that has disappeared."""
SERVED_S: Final = 2.0
"""The time for a leader to deliver everything that it can."""
NEWS_S: Final = 1.5
"""The time for consumers to reattach to their leader, and for all earlier frames to leave the links."""
NEVER: Final = 1 << 30
"""A number that no message ever has."""
RULE: Final = QueueRule(pattern="**", backoff_s_min=0.0, lease_s=5.0, absence_s=1.0, deliveries_max=1000)

Place = tuple[str, int]
"""A queue name and a message number."""


@attrs.define
class Asked:
    """A pending request.

    Attributes:
        about: The body of a put, or the number of the message to settle.
        safe: Whether the client certainly still held that message when it sent the request.
    """

    kind: int
    queue: str
    about: int
    at_s: float
    safe: bool = False


class Client:
    """A client that produces and consumes messages.

    Attributes:
        open: The pending requests, by sequence number.
        held: The messages that it has received but not settled, with their delivery times.
    """

    def __init__(self, node: int, guest: FakeClient) -> None:
        self.node = node
        self.guest = guest
        self.credits: dict[str, int] = {}
        self.open: dict[int, Asked] = {}
        self.held: dict[Place, float] = {}
        self.stored: dict[str, dict[int, int]] = {}
        """The message numbers assigned to its puts, by queue and sequence number."""


class World:
    """One run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.violations: list[str] = []
        self.cluster = LinkedCluster(NODES, RULE, self.dice, lambda text: self.check(False, text))
        self.clients: list[Client] = []
        self.counts: Counter[str] = Counter()
        self.bodies: dict[Place, int] = {}
        self.places: dict[int, Place] = {}
        self.due: set[int] = set()
        self.refused: set[int] = set()
        self.done: set[Place] = set()
        self.spoken_s: dict[Place, float] = {}
        """The time until which an ack or nack of a message's earlier delivery could be applied to a later one."""
        self.delivered: set[int] = set()
        self.put_ = 0
        self.apart_s = self.fault_s = -math.inf
        """When consumers were last cut off from the leader for long, and when the last fault occurred."""

    @property
    def now_s(self) -> float:
        """The simulated time since the start of the run."""
        return float(self.cluster.clock.seconds())

    def run(self) -> list[str]:
        """Run the simulation and return the violations."""
        dice, cluster = self.dice, self.cluster
        for _ in range(ROUNDS):
            cluster.write_s = dice.choice(DELAYS_S)
            cluster.delays_s.update({(a, b): dice.choice(DELAYS_S) for a in cluster.nodes for b in cluster.nodes})
            weights = [weight * dice.choice((0.5, 1, 2)) for _, weight in CLIENTS]
            weights += [weight * dice.choice((0, 1, 2)) for _, weight in FAULTS]
            for number in dice.choices(range(len(weights)), weights, k=STEPS):
                step = (*CLIENTS, *FAULTS)[number][0]
                self.counts[step.__name__] += 1
                self.fault_s = self.now_s if number >= len(CLIENTS) else self.fault_s
                step(self)
                self.pass_time(dice.choice((0.0, 0.0, 0.025, 0.05, 0.3, 1.0)))
            self.heal()
            self.judge()
        return self.violations

    def check(self, holds: object, text: str) -> None:
        """Record a violation unless ``holds`` is true."""
        if not holds:
            self.violations.append(f"{self.now_s:.3f} s: {text}")

    def pass_time(self, seconds: float, tick_s: float = 0.025) -> None:
        """Advance the clock, and let the clients read every few ticks."""
        cluster, parts = self.cluster, max(1, round(seconds / tick_s / 4))
        for _ in range(parts):
            cluster.run(seconds / parts, tick_s)
            if cluster.cuts:
                self.apart_s = self.now_s
            if cluster.cuts or not cluster.leader:
                self.fault_s = self.now_s
            for client in self.clients:
                self.take(client)
        for node in cluster.living:
            joins = Counter(
                each.consumer for each in cluster.nodes[node].clients.requests._pending.values() if each.request.anew
            )
            self.check(max(joins.values(), default=0) < 2, f"node {node} asks twice at once for one consumer")

    def safe(self, client: Client, place: Place) -> bool:
        """Return whether the client certainly still holds the lease on a message."""
        since_s = client.held.get(place, -math.inf)
        after_s = max(self.apart_s + NEWS_S, self.spoken_s.get(place, -math.inf))
        return since_s > after_s and self.now_s < since_s + RULE.lease_s - NEWS_S

    def take(self, client: Client) -> None:
        """Handle the frames that a client has received."""
        for message in client.guest.receive() if client.guest.inbox else ():
            if message.kind == kinds.PUSH:
                self._delivered(client, message)
            elif message.kind == kinds.PING:
                client.guest.send(kinds.PONG, seq=message.seq)
            elif message.seq:
                asked = client.open.pop(message.seq, None)
                self.check(asked, f"a second answer to {message.seq}: {message.describe()}")
                if asked is not None:
                    self._answered(client, asked, message)

    def _delivered(self, client: Client, message: Message) -> None:
        place, body = (message.get(kinds.QUEUE), message.get(kinds.OFFSET)), int(message.body)
        self.counts["deliveries"] += 1
        self.check(place not in self.done, f"{place} was done, and is delivered again")
        self.check(not any(self.safe(each, place) for each in self.clients), f"{place} is held, and delivered again")
        self._stored(place, body)
        self.delivered.add(body)
        client.held[place] = self.now_s

    def _stored(self, place: Place, body: int) -> None:
        self.check(self.bodies.setdefault(place, body) == body, f"two messages are {place}")
        self.check(self.places.setdefault(body, place) == place, f"put {body} is stored twice")

    def _answered(self, client: Client, asked: Asked, answer: Message) -> None:
        failed = answer.kind == kinds.ERROR
        self.counts["errors"] += failed
        if asked.kind == kinds.CONSUME and failed:
            del client.credits[asked.queue]
        elif asked.kind == kinds.PUSH and not failed:
            self._stored((asked.queue, answer.get(kinds.OFFSET)), asked.about)
            self.check(not answer.get(kinds.REPEATED), f"{asked} has no key, and is called a repetition")
            self.due.add(asked.about)
            client.stored.setdefault(asked.queue, {})[answer.seq] = answer.get(kinds.OFFSET)
            numbers = [number for _, number in sorted(client.stored[asked.queue].items())]
            self.check(numbers == sorted(numbers), f"a client's puts are stored as {numbers}")
        elif asked.kind == kinds.PUSH and answer.get(kinds.OUTCOME) == "not_done":
            self.refused.add(asked.about)
        elif asked.kind == kinds.NACK and asked.safe:
            self.spoken_s[asked.queue, asked.about] = self.now_s
        elif asked.kind == kinds.ACK and asked.about == NEVER:
            self.check(failed or self.fault_s + NEWS_S > asked.at_s, f"{asked} is called done")
        elif asked.kind == kinds.ACK and asked.safe and self.apart_s < asked.at_s and self.now_s < asked.at_s + 1:
            self.check(not failed, f"{asked} failed: {answer.body!r}")
            self.done.add((asked.queue, asked.about))

    # --- clients ----------------------------------------------------------------------------------------------------

    def ask(self, client: Client, kind: int, queue: str, about: int = 0, **more: Any) -> None:
        """Send a request, and record it as pending."""
        asked = Asked(kind, queue, about, self.now_s, self.safe(client, (queue, about)))
        if kind == kinds.PUSH:
            client.open[client.guest.send(kind, "job", b"%d" % about, queue=queue)] = asked
        else:
            client.open[client.guest.send(kind, queue, **more)] = asked

    def come(self, share: float = 0.6) -> None:
        """Add a client on a running node. It consumes from each queue with probability ``share``."""
        node = self.dice.choice(self.cluster.living)
        client = Client(node, self.cluster.nodes[node].core.connect(f"u{self.counts['come']}"))
        self.clients.append(client)
        for queue in QUEUES:
            if self.dice.random() < share:
                client.credits[queue] = self.dice.randint(1, 3)
                self.ask(client, kinds.CONSUME, queue, credits=client.credits[queue])

    def put(self, queue: str = "") -> None:
        """Enqueue a message from a random client."""
        if self.clients:
            self.put_ += 1
            self.ask(self.dice.choice(self.clients), kinds.PUSH, queue or self.dice.choice(QUEUES), self.put_)

    def settle(self) -> None:
        """Acknowledge or reject some of the messages that a random client holds."""
        holding = [each for each in self.clients if each.held]
        if holding:
            client = self.dice.choice(holding)
            for place in self.dice.sample(list(client.held), self.dice.randint(1, len(client.held))):
                self.speak(client, kinds.ACK if self.dice.random() < 0.8 else kinds.NACK, place)

    def speak(self, client: Client, kind: int, place: Place) -> None:
        """Send an ack or nack for a message, after which the client no longer holds it."""
        self.ask(client, kind, *place, offset=place[1])
        client.held.pop(place, None)
        self.spoken_s[place] = math.inf

    def err(self) -> None:
        """Acknowledge a message that the client never received."""
        if self.clients:
            self.speak(self.dice.choice(self.clients), kinds.ACK, (self.dice.choice(QUEUES), NEVER))

    def leave(self) -> None:
        """Break a client's connection, preferring a client that has pending requests."""
        if self.clients:
            client = self.dice.choice([each for each in self.clients if each.open] or self.clients)
            self.clients.remove(client)
            client.guest.disconnect()

    # --- faults -----------------------------------------------------------------------------------------------------

    def lead(self) -> None:
        """Make a random node the leader immediately. It may be the current leader."""
        self.cluster.elect(self.dice.choice(self.cluster.living))
        self.cluster.open()

    def elect(self) -> None:
        """Elect a node that still has to catch up, or leave the cluster without a leader."""
        self.cluster.elect(self.dice.choice([0, *self.cluster.living]))

    def open(self) -> None:
        """Let the elected node finish catching up."""
        self.cluster.open()

    def cut(self) -> None:
        """Break the links between two random nodes."""
        self.cluster.cut(*self.dice.sample(list(self.cluster.nodes), 2))
        self.apart_s = self.now_s

    def mend(self) -> None:
        """Repair all links."""
        self.cluster.mend()

    def wait(self) -> None:
        """Wait for about as long as a request waits for a leader."""
        self.pass_time(self.dice.choice((9.5, 11.0)), 0.05)
        self.apart_s = self.now_s

    def kill(self, node: int = 0) -> None:
        """Kill a node and its clients, unless it is the last one running."""
        if len(self.cluster.living) > 1:
            node = node or self.dice.choice(self.cluster.living)
            self.clients = [each for each in self.clients if each.node != node]
            self.cluster.kill(node)

    def begin(self) -> None:
        """Restart a dead node."""
        if self.cluster.dead:
            self.cluster.begin(self.dice.choice(sorted(self.cluster.dead)))

    def mute(self) -> None:
        """Drop the leader's replies for a moment, and then kill it."""
        node = self.cluster.leader
        if node and len(self.cluster.living) > 1:
            self.cluster.mute.add(node)
            self.put()
            self.settle()
            self.pass_time(0.2)
            self.kill(node)
            self.cluster.mute.discard(node)

    # --- the end of a round -----------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Restart all nodes and drain the queues, keeping the current leader if there is one."""
        cluster = self.cluster
        cluster.mend()
        cluster.open()
        if not cluster.leader:
            self.lead()
        while cluster.dead:
            self.begin()
        self.pass_time(SERVED_S)
        if not all(any(queue in each.credits for each in self.clients) for queue in QUEUES):
            self.come(1.0)
        cluster.delays_s.clear()
        cluster.write_s = 0.0
        for _ in range(round(QUIET_S / 2)):
            self.pass_time(2.0, 0.5)
            self.work()

    def work(self) -> None:
        """Have all clients acknowledge their messages until no more arrive."""
        for _ in range(self.put_):
            if not any(each.held for each in self.clients):
                return
            for client in self.clients:
                for place in list(client.held):
                    self.speak(client, kinds.ACK, place)
            self.pass_time(0.1, 0.1)

    def judge(self) -> None:
        """Check what must hold at the end of a round."""
        cluster = self.cluster
        for client in self.clients:
            self.check(not client.open, f"a client of node {client.node} waits for {client.open}")
        self.check(self.due <= self.delivered, f"puts {self.due - self.delivered} were never delivered")
        self.check(not self.refused & self.delivered, f"puts {self.refused & self.delivered} were said not to be done")
        left: list[Any] = []
        for queue in QUEUES:
            cluster.store.load("default", queue, 0, 1000, False, left.append)
        cluster.run(0.2, 0.1)
        self.check(left == [[]] * len(QUEUES), f"messages are left: {left}")
        consumers = [each.node for each in self.clients if each.credits]
        for node, each in cluster.nodes.items():
            requests = each.clients.requests
            self.check(not len(requests) + len(requests._orders), f"node {node} waits for answers")
            known = len(each.clients.sessions), len(each.host._proxies)
            there = consumers.count(node), len(consumers) * (node == cluster.leader)
            self.check(known == there, f"node {node} knows {known} consumers, here and in all; there are {there}")
            held = [one.held for some in each.clients.sessions.values() for one in some.values() if one.held]
            self.check(
                not held and not each.core.queues.registry.memory.bytes, f"node {node} remembers messages: {held}"
            )
        if self.dice.random() < 0.3:
            self.lead()
        self._serve_all()

    def _serve_all(self) -> None:
        """Enqueue one message per credit, and check that every consumer's credit is used up."""
        wanted = [Counter(each.credits) for each in self.clients]
        for queue in sum(wanted, Counter()).elements():
            self.put(queue)
        self.pass_time(SERVED_S, 0.1)
        got = [Counter(queue for queue, _ in each.held) for each in self.clients]
        self.check(got == wanted, f"consumers have got {got}, and have credits for {wanted}")
        self.work()


CLIENTS: Final = ((World.come, 8), (World.put, 40), (World.settle, 30), (World.err, 2), (World.leave, 6))
FAULTS: Final = (
    (World.lead, 8),
    (World.elect, 3),
    (World.open, 4),
    (World.cut, 3),
    (World.mend, 5),
    (World.wait, 2),
    (World.kill, 3),
    (World.begin, 6),
    (World.mute, 2),
)


if __name__ == "__main__":
    sys.exit(main("queues", __doc__, "1-200"))
