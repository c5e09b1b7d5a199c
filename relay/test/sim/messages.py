"""Simulates messaging between clients on several nodes while links break or stall and nodes die.

Clients connect, disconnect, vanish, reconnect elsewhere, subscribe, publish, push, provide, call and watch presence.
Links are cut, stalled, slowed or congested, and nodes are isolated, killed and restarted. ``SlowCluster`` runs the
production cores and exchanges on one fake clock, without sockets, threads or randomness of its own.

These rules hold at all times, even for migrating sessions:

- A publisher's messages reach only subscribers, in order and at most once.
- Every request gets one reply.
- A client on the caller's own node is never reported as absent.
- The invariants of ``slow_links`` hold.

Once the links have recovered and traffic has stopped, every node knows the others' state, each device has one session,
every subscriber, user and provider is reachable from every node, and no request is pending.

One fault often repairs the damage from the previous one, so a run consists of several rounds. Each uses a few kinds of
fault and is checked at its end. Some rounds target the two nodes that a client has just caused to communicate
(``mishap``).

Run it with ``python -m relay.test.sim.messages --seeds 1-200``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

import msgspec

from relay.config import Config, Limits, Timing
from relay.test.sim import link_invariants, move_invariants
from relay.test.sim.message_client import Client, matches
from relay.test.sim.seeds import main
from relay.test.sim.slow_links import SlowCluster
from relay.wire import kinds
from relay.wire.internode import OPERATE, Target
from relay.wire.message import Message

NODES: Final = 4
ROUNDS: Final = 5
STEPS: Final = 60
"""The number of steps in a round."""
TICK_S: Final = 0.025
CLIENTS_MAX: Final = 12
CHANNELS: Final = ("a", "b", "c.1", "c.2")
PATTERNS: Final = ("c.*", "**")
QUIET_S: Final = 14.0
"""Longer than a disconnected node is remembered, and longer than the resume window."""
MISHAP_S: Final = (0.0, 0.025, 0.05, 0.1, 0.2, 0.4)
"""The possible delays before a ``mishap``."""
BLINK_S: Final = (0.0, 0.05, 0.4)
MEET_S: Final = 1.2
"""Longer than the heartbeat interval."""
# The simulated clients do not respond to pings, so the heartbeat is longer than a run.
CONFIG: Final = Config(timing=Timing(resume_window_s=5.0, heartbeat_s=3600.0), limits=Limits(provider_grace_s=1.0))


class World:
    """One run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.counts: Counter[str] = Counter()
        self.cluster = SlowCluster(NODES, CONFIG, seed)
        self.cluster.whole_from_s = math.inf
        self.clients: list[Client] = []
        self.suspect = 1
        """The node that most of this round's faults involve, so that they interact."""
        self.unlucky = 0.0
        """The probability of a ``mishap``. It also scales how often a connection breaks right after its welcome."""
        self.steps: tuple[tuple[int, Callable[[], object]], ...] = (
            (10, self.connect),
            (3, self.leave),
            (2, self.vanish),
            (12, self.move),
            (14, self.subscribe),
            (5, self.unsubscribe),
            (20, self.publish),
            (5, self.push),
            (6, self.provide),
            (10, self.pull),
            (4, self.twins),
            (1, self.operate),
            (5, self.call),
        )
        self.faults: tuple[tuple[int, Callable[[], object]], ...] = (
            (5, self.cut),
            (8, self.blink),
            (5, self.stop_link),
            (5, self.dial),
            (4, self.mend),
            (2, self.cut_off),
            (3, self.kill),
            (2, self.wait),
            (1, self.meet),
            (6, self.cluster.slow_down),
            (4, self.cluster.crowd),
        )

    def check(self, true: bool, otherwise: str) -> None:
        """Record the violation ``otherwise`` unless the condition holds."""
        if not true:
            self.cluster.violated(otherwise)

    def run(self) -> list[str]:
        """Run the simulation and return the violations."""
        dice, steps = self.dice, [step for _, step in (*self.steps, *self.faults)]
        for _ in range(ROUNDS):
            self.suspect = dice.choice(list(self.cluster.cores))
            self.unlucky = dice.choice((0.0, 0.3, 0.8))
            weights = [weight * dice.choice((0.3, 1, 3)) for weight, _ in self.steps]
            weights += [weight * dice.choice((0, 0, 1, 3)) for weight, _ in self.faults]
            for _ in range(dice.choice((0, 12))):
                self.cluster.slow_down()
            for step in dice.choices(steps, weights, k=STEPS):
                self.counts[step.__name__] += 1
                step()
                self.pass_time(dice.choice((0.0, 0.0, TICK_S, 0.05, 0.3)))
                self.cluster.moves.step()
            self.heal()
            self.judge()
            self.clients = [each for each in self.clients if each.here]
        return self.cluster.violations

    def pass_time(self, seconds: float, tick_s: float = TICK_S) -> None:
        """Advance the clock, usually by at least one reactor iteration, and then let the clients read."""
        if self.dice.randrange(4):
            self.cluster.clock.advance(0)
        for _ in range(round(seconds / tick_s)):
            self.cluster.clock.advance(tick_s)
        for client in self.clients:
            client.take()

    # --- clients --------------------------------------------------------------------------------------------------

    def anybody(self) -> Client | None:
        """Return a random connected client, or None."""
        here = [client for client in self.clients if client.here]
        return self.dice.choice(here) if here else None

    def connect(self) -> None:
        """Connect a user's device, which may already be connected."""
        if sum(client.here for client in self.clients) < CLIENTS_MAX:
            device = self.dice.choice(("phone", "tablet"))
            user = self.dice.choice(("ann", "bob", "eve", "tom"))
            self.clients.append(Client(self, self.dice.choice(list(self.cluster.cores)), user, device))

    def twins(self) -> None:
        """Connect one device to two nodes at once. It is either new, or has a session that migrates."""
        nodes, client = self.link(), self.anybody()
        if client is not None and client.welcome is not None and self.dice.random() < 0.5:
            self.mishap(client.node, nodes[1])
            client.move(nodes[0])
            self.pass_time(self.dice.choice((0.0, TICK_S, 0.1)))
            self.clients.append(Client(self, nodes[1], client.user, client.device))
        else:
            self.mishap(*nodes)
            self.clients += [Client(self, node, f"twin{self.counts['twins']}", "phone") for node in nodes]

    def leave(self) -> None:
        """Disconnect a client cleanly."""
        client = self.anybody()
        if client is not None:
            client.guest.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "name": "normal"}, seq=0)
            self.clients.remove(client)

    def vanish(self) -> None:
        """Break a client's connection for good."""
        client = self.anybody()
        if client is not None:
            client.guest.disconnect()
            self.clients.remove(client)

    def move(self, client: Client | None = None) -> None:
        """Break a client's connection, possibly in the middle of a call, and resume on a random node."""
        if client is not None:
            client.take()
        client = client or self.anybody()
        if client in self.clients and client is not None and client.here and client.welcome is not None:
            node = self.dice.choice(list(self.cluster.cores))
            if self.dice.random() < self.unlucky:
                client.ask(kinds.PULL, "add", [], deadline_ms=3000)
            self.mishap(client.node, node)
            client.move(node)

    def subscribe(self) -> None:
        """Subscribe a client to a channel or pattern, sometimes with presence."""
        client = self.anybody()
        if client is not None:
            name = self.dice.choice(CHANNELS + PATTERNS)
            client.wanted.add(name)
            client.ask(kinds.SUBSCRIBE, name, {"presence": self.dice.random() < 0.4})

    def unsubscribe(self) -> None:
        """Cancel one of a client's subscriptions. Events in flight may still arrive."""
        client = self.anybody()
        if client is not None and client.wanted:
            client.ask(kinds.UNSUBSCRIBE, self.dice.choice(sorted(client.wanted)))

    def publish(self) -> None:
        """Publish a client's next sequence number, with or without requesting the number of recipients."""
        client = self.anybody()
        if client is None:
            return
        name = self.dice.choice(CHANNELS)
        client.published[name] += 1
        body = [client.guest.connection.session.id, client.published[name]]
        if self.dice.random() < 0.5:
            client.ask(kinds.PUBLISH, name, body)
        else:
            client.guest.send(kinds.PUBLISH, name, body, seq=0)

    def push(self) -> None:
        """Push a message to one user or to all."""
        client = self.anybody()
        if client is not None:
            to_all = self.dice.random() < 0.2
            more: dict[str, Any] = {"all": True} if to_all else {"user": self.dice.choice(("ann", "bob"))}
            client.ask(kinds.PUSH, "hi", [], **more)

    def provide(self) -> None:
        """Register a client as a provider of the shared procedure."""
        client = self.anybody()
        if client is not None and not client.provides:
            client.provides = True
            client.ask(kinds.REGISTER, "add", {"policy": "round_robin"})

    def pull(self) -> None:
        """Call the shared procedure. Providers reply when they next read."""
        client = self.anybody()
        if client is not None:
            client.ask(kinds.PULL, "add", [], deadline_ms=3000)

    def call(self) -> None:
        """Call a user and poll for the reply. The user's device may be reconnecting to the caller's node."""
        client, other = self.anybody(), self.anybody()
        if client is None or other is None:
            return
        if other.node != client.node and self.dice.random() < 0.5:
            self.clients.append(Client(self, client.node, other.user, other.device))
            self.pass_time(self.dice.choice(MISHAP_S[:4]))
        if client.here:
            client.call(other.user, lambda: self.pass_time(TICK_S))

    def operate(self) -> None:
        """Send an admin request from one node to another, which replies immediately."""
        source, target = self.link()
        self.cluster.cores[target].add_collaborators(remote_admin=_Operators())
        delivery = self.cluster.messages[source].remote_nodes
        for other in delivery.describe_peers():
            if other.node == target and other.bit:
                delivery.send_call(other.bit, "-", Target(OPERATE), Message(kinds.PULL), None, lambda reply: None)

    # --- faults ---------------------------------------------------------------------------------------------------

    def link(self) -> tuple[int, int]:
        """Pick a source and a target node, with a bias towards ``suspect``."""
        source, target = self.dice.sample(list(self.cluster.cores), 2)
        if self.suspect not in (source, target) and self.dice.random() < 0.6:
            return self.dice.choice(((self.suspect, target), (source, self.suspect)))
        return source, target

    def cut(self) -> None:
        """Break a link and drop its frames in flight. The reverse direction may stay up."""
        source, target = self.link()
        self.cluster.transports[source].cut(target)

    def blink(self, *ends: int) -> None:
        """Break a link, and reconnect it shortly afterwards."""
        source, target = ends or self.link()
        self.cluster.transports[source].cut(target)
        self.cluster.clock.callLater(self.dice.choice(BLINK_S), self._dial, source, target)

    def mishap(self, one: int, other: int) -> None:
        """With probability ``unlucky``, briefly break the links between two nodes or kill one of them, now or soon."""
        if one == other or self.dice.random() >= self.unlucky:
            return
        self.counts["mishap"] += 1
        there, back = partial(self.blink, one, other), partial(self.blink, other, one)
        dies = partial(self.kill, self.dice.choice((one, other)))
        after_s = self.dice.choice((0.0, *MISHAP_S))
        for fault in self.dice.choice(((there,), (back,), (there, back), (there, back), (there, back), (dies,))):
            if after_s or fault is dies:
                self.cluster.clock.callLater(after_s, fault)
            else:
                fault()

    def dial(self) -> None:
        """Connect both links between two nodes. Stalled links stay stalled."""
        source, target = self.link()
        self._dial(source, target)
        self._dial(target, source)

    def _dial(self, source: int, target: int) -> None:
        self.cluster.transports[source].link(target)

    def stop_link(self) -> None:
        """Stall a link, so that it accepts frames but does not deliver them."""
        source, target = self.link()
        self.cluster.transports[source].held.add(target)

    def mend(self) -> None:
        """Repair the outgoing links of a random node."""
        source, _ = self.link()
        self.release(source)

    def release(self, source: int) -> None:
        """Reconnect the outgoing links of ``source``, and let the stalled ones deliver again."""
        transport = self.cluster.transports[source]
        held, transport.held = transport.held, set()
        for target in held:
            transport.carry(target)
        for target in self.cluster.cores:
            if target != source:
                transport.link(target)

    def cut_off(self) -> None:
        """Break all links of a node."""
        self.cluster.partition(self.link()[0])

    def kill(self, node: int = 0) -> None:
        """Kill a node and restart it."""
        node = node or self.link()[0]
        self.clients = [client for client in self.clients if client.node != node]
        self.cluster.kill(node)
        self.cluster.begin(node)
        if self.dice.random() < 0.5:
            self.cluster.join(node)

    def wait(self) -> None:
        """Wait until silent nodes are considered unusable, or are evicted."""
        for _ in range(self.dice.choice((24, 48, 68))):
            self.cluster.clock.advance(0.25)
        self.pass_time(0.05)

    def meet(self) -> None:
        """Repair all links, and check that the nodes promptly learn each other's state."""
        self.unlucky = 0.0
        self.pass_time(MISHAP_S[-1] + BLINK_S[-1])
        self.cluster.delays_s.clear()
        for node in self.cluster.cores:
            self.release(node)
        self.pass_time(MEET_S, 0.05)
        for wrong in link_invariants.at_rest(self.cluster, CHANNELS):
            self.cluster.violated(wrong)

    # --- the end of a round ---------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Repair all links, and stay idle until all state has propagated."""
        self.meet()
        for _ in range(round(QUIET_S / 0.5)):
            self.pass_time(0.5, 0.25)

    def judge(self) -> None:
        """Check what must hold at the end of a round."""
        cluster = self.cluster
        for wrong in (*link_invariants.at_rest(cluster, CHANNELS), *move_invariants.at_rest(cluster)):
            cluster.violated(wrong)
        for client in self.clients:
            self.check(not (client.here and client.open), f"{client.user} waits for {client.open}")
        devices: dict[tuple[str, str], int] = Counter()
        truth: dict[str, set[str]] = defaultdict(set)
        for core in cluster.cores.values():
            for session in core.hub.sessions.values():
                devices[session.user, session.device] += 1
                for name in session.subscriptions:
                    truth[name].add(session.id)
        for client in self.clients:
            for name, seen in client.watched.items():
                subscription = client.here and client.guest.connection.session.subscriptions.get(name)
                if subscription and subscription.options.presence and name in CHANNELS:
                    self.check(seen == truth[name], f"{client.user} sees {seen} in {name}, {truth[name]} are there")
        self.check(all(count == 1 for count in devices.values()), f"sessions of devices: {devices}")
        for node in cluster.cores:
            _reaches(self, node, truth)


class _Operators:
    """A stub handler for admin requests from other nodes."""

    def pull(self, message: Message, reply: Callable[[Message], object]) -> Callable[[], None]:
        """Reply immediately with an empty message."""
        reply(Message(kinds.REPLY))
        return lambda: None


def _reaches(world: World, node: int, truth: dict[str, set[str]]) -> None:
    """Check that publications from ``node`` reach every subscriber, and that its presence lists are complete."""
    asker = world.cluster.connect(node, "judge")
    for name in CHANNELS:
        members = set().union(*(found for wanted, found in truth.items() if matches(wanted, name)))
        body = [f"judge{node} {world.cluster.clock.seconds()}", 1]
        seqs = [asker.send(kinds.PUBLISH, name, body), asker.send(kinds.PRESENCE, name)]
        world.pass_time(TICK_S)
        if not all(any(each.seq == seq for each in asker.inbox) for seq in seqs):
            world.check(False, f"{name} from {node}: no answer")
            return
        reached = asker.reply_to(seqs[0]).get(kinds.REACHED)
        world.check(reached == len(members), f"{name} from {node}: {reached} reached, {len(members)} subscribed")
        listed = {each["session"] for each in msgspec.json.decode(asker.reply_to(seqs[1]).body)["members"]}
        world.check(listed == truth[name], f"{name} from {node}: {listed} there, {truth[name]} subscribed")
    asker.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "name": "normal"}, seq=0)


if __name__ == "__main__":
    sys.exit(main("messages", __doc__, "1-100"))
