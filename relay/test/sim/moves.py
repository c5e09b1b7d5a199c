"""Simulates active sessions migrating between nodes, over links of varying speed and across node restarts.

Clients publish, push to users, sessions and procedures, call, share a subscription and watch presence. Their
connections break, sometimes unnoticed, and they reconnect to any node. Links change speed or become congested, one node
is restarted, and in every second seed some nodes are killed. ``SlowCluster`` runs the production code on one fake
clock.

Unlike in ``relay.test.sim.messages``, links between running nodes never break, so nothing may be lost:

- Every session resumes, and every message arrives once and in its sender's order.
- A call runs once, and fails only while its provider is disconnected.
- Migration never produces a leave event, and clients that stay put notice nothing.
- A killed node loses only its own sessions and the frames on its links.
- No migration state remains at the end, and the invariants of ``slow_links`` hold.

Run it with ``python -m relay.test.sim.moves --seeds 1-200``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from random import Random
from typing import Any, Final

import attrs
import msgspec

from relay.config import Config, Limits, Timing
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.test.sim import link_invariants, move_invariants
from relay.test.sim.seeds import main
from relay.test.sim.slow_links import SlowCluster
from relay.test.sim.travellers import ReconnectingClient
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.message import Message

ROUNDS: Final = 3
STEPS: Final = 140
"""The number of steps in a round. Each round has its own mix of steps, and ends with an idle period."""
CLIENTS: Final = 6
CHANNELS: Final = ("a", "b", "c.1")
PATTERN: Final = "c.*"
GROUP: Final = "$group.all.jobs"
TICK_S: Final = 0.005
SETTLE_S: Final = 4.0
QUIET_S: Final = 22.0
"""Longer than the resume window plus the time for which a dead node is remembered after that."""
NEWS_S: Final = 0.5
"""The time for a change to reach all nodes, and for all earlier frames to leave the links."""
IMPATIENCE: Final = 0.1
"""The probability per tick that a restless client abandons its handshake."""
KILLED_S: Final = 6.0
"""The time for all migrations that involved a killed node to end."""
TIMING: Final = Timing(resume_window_s=8.0, drain_s=0.1)


@attrs.define(eq=False)
class Said:
    """A message that was sent, and who must receive it.

    Attributes:
        due: The clients that must receive it, each with the matching subscription.
        one: Whether exactly one client must receive it: ``to``, or a member of the shared subscription.
        excused: Whether it may be lost, because a node was killed while it was in flight.
    """

    sender: Client
    number: int
    what: str
    at_s: float
    due: set[tuple[Client, str]] = attrs.Factory(set)
    to: Client | None = None
    one: bool = False
    got: list[Client] = attrs.Factory(list)
    refused: bool = False
    excused: bool = False

    def __repr__(self) -> str:
        return f"{self.what} {self.number} of {self.sender.user} at {self.at_s:.3f} s"


class Client(ReconnectingClient):
    """A client that tracks which messages it should receive, and checks those that arrive."""

    def __init__(self, world: World, user: str) -> None:
        super().__init__(user, lambda: world.any_core(self))
        self.world = world
        self.choice = (*CHANNELS[:2], world.dice.choice((CHANNELS[2], PATTERN)))
        self.sure: set[str] = set()  # Confirmed subscriptions and registrations.
        self.wanted: set[str] = set()
        self.left: set[str] = set()  # Every channel that it has ever left.
        self.open: dict[int, Said | tuple[int, str]] = {}
        self.heard: dict[str, int] = {}  # The last number received from each sender.
        self.watched: dict[str, set[str]] = {}
        self.away_until_s = -math.inf  # When it last resumed after a broken connection.
        self.welcomed = False  # Whether its previous connection completed the handshake.
        self.absent_s = 0.0  # When it was last seen without a completed handshake.
        self.retired = False

    def steady(self, since_s: float) -> bool:
        """Return whether the client has stayed on its node since ``since_s``, and all nodes knew its location."""
        return self.is_connected and self.absent_s + NEWS_S < since_s

    def come_back(self) -> None:
        """Reconnect, unless the session has died with a node in the meantime."""
        if not self.retired:
            self.connect()

    def request(self, kind: int, name: str, body: object = None) -> None:
        """Send a request that changes the client's own subscriptions or registrations."""
        self.open[self.ask(kind, name, body)] = kind, name

    def take(self) -> None:
        """Check the frames that have arrived, and reply to calls."""
        world, was_here = self.world, self.is_connected
        if not was_here:
            self.absent_s = world.now_s
        for message in self.read():
            if message.kind == kinds.GOODBYE:
                # Until it has a session, its previous connection's claim to the device may win over this one's.
                right = b'"drain"' in message.body or self.welcome is None
                world.check(right, f"{self.user} is sent away: {message.body!r}")
                world.reconnect(self, noticed=True)
            elif message.kind in (kinds.REPLY, kinds.ERROR) and message.seq:
                self._answered(message)
            elif message.kind in (kinds.JOINED, kinds.LEFT):
                self._member(message)
            elif message.kind in (kinds.EVENT, kinds.PUSH, kinds.PULL):
                self._message(message)
        if self.is_connected and self.away_until_s == math.inf:
            self.away_until_s = world.now_s
        elif not self.is_connected and self.client is not None and world.dice.random() < world.restless * IMPATIENCE:
            world.give_up(self)
        if self.is_connected and not was_here and world.dice.random() < world.restless:
            world.move(self)

    def _message(self, message: Message) -> None:
        world = self.world
        said = world.said[int(message.body)]
        world.check(self not in said.got, f"{self.user} got {said} twice")
        said.got.append(self)
        if message.kind == kinds.PULL:
            world.cluster.clock.callLater(world.dice.choice((0, 0, 0.05, 0.4, 1.5)), self._reply, message)
        elif not said.one:
            last = self.heard.get(said.sender.user, -1)
            world.check(said.number > last or said.excused, f"{self.user} got {said} behind {last}")
            self.heard[said.sender.user] = said.number

    def _reply(self, pull: Message) -> None:
        if not self.retired:
            self.send(kinds.REPLY, "", pull.body, seq=pull.seq)

    def _answered(self, answer: Message) -> None:
        world, asked = self.world, self.open.pop(answer.seq, None)
        if asked is None:
            world.check(False, f"{self.user}: a second answer to {answer.seq}: {answer.body!r}")
        elif not isinstance(asked, Said):
            kind, name = asked
            world.check(answer.kind == kinds.REPLY, f"{self.user}: {kinds.KINDS[kind]} {name}: {answer.body!r}")
            if kind != kinds.UNSUBSCRIBE:
                self.sure.add(name)
            if b'"presence"' in answer.body and name != PATTERN:
                self.watched[name] = {each["session"] for each in msgspec.json.decode(answer.body)["presence"]}
        elif answer.kind == kinds.ERROR:
            self._failed(asked, answer)
        elif asked.what.startswith("call"):
            world.check(answer.body == b"%d" % asked.number, f"{asked} was answered {answer.body!r}")
        elif any(not each.retired for each, _ in asked.due):
            reached, steady = answer.get(kinds.REACHED, 0), sum(each.steady(asked.at_s) for each, _ in asked.due)
            world.check(reached or answer.get(kinds.UNSURE) or asked.excused, f"{asked} is said to have reached nobody")
            world.check(reached >= steady or not self.steady(asked.at_s), f"{asked} has reached {reached} of {steady}")

    def _failed(self, asked: Said, error: Message) -> None:
        """Check that an error reply is justified.

        A procedure has no provider while that client is disconnected. A call addressed to a user or session waits for
        the client instead, if there is a grace period.
        """
        world, to = self.world, asked.to
        world.counts["refused"] += 1
        asked.refused = error.get(kinds.OUTCOME) == "not_done"
        away = asked.one and to is not None and to.away_until_s + NEWS_S >= asked.at_s
        asked.excused |= to is not None and (to.retired or (away and not world.grace_s))
        steady = asked.one and to is not None and to.steady(asked.at_s) and self.steady(asked.at_s)
        right = (away and asked.refused and asked.what.endswith("procedure")) or asked.excused
        world.check(right and not steady, f"{asked} failed: {error.body!r}")

    def _member(self, message: Message) -> None:
        seen, member = self.watched.get(message.name), msgspec.json.decode(message.body)
        if seen is not None:
            (seen.add if message.kind == kinds.JOINED else seen.discard)(member["session"])
        if message.kind == kinds.JOINED or (seen is None and message.name in self.choice):
            return  # The member list will supersede events that arrive before it.
        who = next(each for each in self.world.everybody if each.user == member["user"])
        right = who.retired or message.name in who.left or not self.world.cluster.strict
        self.world.check(right, f"{self.user} sees {who.user} leave {message.name}")


class World:
    """One run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.kills = seed % 2 == 0
        self.grace_s = 8.0 if seed % 3 else 0.0
        self.watching = self.dice.choice((0.25, 0.6))
        self.restless = 0.0
        """The probability that a connection breaks right after its welcome."""
        self.counts: Counter[str] = Counter()
        config = Config(timing=TIMING, limits=Limits(provider_grace_s=self.grace_s))
        self.cluster = SlowCluster(3 + seed // 2 % 2, config, seed)
        self.cluster.overdue = self._overdue
        self.everybody: list[Client] = []
        self.clients: list[Client] = []
        self.said: list[Said] = []
        self.killed_s = -math.inf

    @property
    def now_s(self) -> float:
        """The simulated time since the start of the run."""
        return float(self.cluster.clock.seconds())

    def check(self, true: object, otherwise: str) -> None:
        """Record the violation ``otherwise`` unless the condition holds."""
        if not true:
            self.cluster.violated(otherwise)

    def run(self) -> list[str]:
        """Run the simulation and return the violations."""
        for _ in range(CLIENTS):
            self.come()
        for _ in range(ROUNDS):
            self.round()
        self.pass_time(round(QUIET_S / 0.25), 0.25)
        self.counts["resumed"] = sum(each.resumed for each in self.everybody)
        self.counts["messages"] = len(self.said)
        judge(self)
        return self.cluster.violations

    def round(self) -> None:
        """Run random steps, let all clients reconnect, and check that presence watchers see them."""
        self.restless = self.dice.choice((0.0, 0.2, 0.5))
        for _ in range(self.dice.choice((0, 12))):
            self.cluster.slow_down()
        steps, usual = zip(*STEPS_BY_WEIGHT, strict=True)
        weights = [each * self.dice.choice((0.1, 1, 3)) for each in usual]
        for step in self.dice.choices(steps, weights, k=STEPS):
            step(self, self.dice.choice(self.clients))
            self.pass_time(self.dice.choice((0, 0, 1, 1, 2, 10)))
            self.cluster.moves.step()
        self.restless = 0.0
        for _ in range(round(SETTLE_S / 0.1)):
            self.pass_time(4, 0.025)
            self.cluster.moves.step()
        for client in self.clients:
            for name, seen in client.watched.items():
                unseen = [each.user for each in self.clients if name in each.sure and each.session not in seen]
                self.check(not unseen, f"{client.user} does not see {unseen} in {name}")

    def pass_time(self, ticks: int, tick_s: float = TICK_S) -> None:
        """Advance the clock, and let the clients read after each tick."""
        for _ in range(ticks):
            self.cluster.clock.advance(tick_s)
            for client in self.clients:
                client.take()

    def any_core(self, client: Client) -> Core:
        """Pick a node as a load balancer without readiness checks would, favouring one that has not replied yet."""
        cores = [self.cluster.cores[node] for node in self.cluster.running]
        again = client.cores and client.cores[-1] in cores and not client.welcomed and self.dice.random() < 0.5
        return client.cores[-1] if again else self.dice.choice(cores)

    # --- clients --------------------------------------------------------------------------------------------------

    def come(self) -> None:
        """Add a client that provides its own procedure. Every third one also joins the shared subscription."""
        client = Client(self, f"u{len(self.everybody)}")
        self.everybody.append(client)
        self.clients.append(client)
        client.connect()
        client.request(kinds.REGISTER, f"ask.{client.user}")
        if len(self.everybody) % 3 == 0:
            client.request(kinds.SUBSCRIBE, GROUP)
        for _ in range(2):
            self.subscribe(client)

    def subscribe(self, client: Client) -> None:
        """Subscribe the client to another channel, sometimes with presence."""
        name = self.dice.choice(client.choice)
        if name not in client.wanted:
            client.wanted.add(name)
            client.request(kinds.SUBSCRIBE, name, {"presence": self.dice.random() < self.watching})

    def unsubscribe(self, client: Client) -> None:
        """Cancel one of the client's subscriptions. It may then miss the events in flight."""
        name = self.dice.choice(client.choice)
        if name in client.sure:
            client.sure.remove(name)
            client.wanted.remove(name)
            client.left.add(name)
            client.watched.pop(name, None)
            client.request(kinds.UNSUBSCRIBE, name)
            for said in self.said:
                said.due.discard((client, name))

    def say(self, client: Client, kind: int, name: str, said: dict[str, Any], **more: Any) -> None:
        """Send and record the next numbered message, with or without requesting a reply."""
        excused = self.now_s < self.killed_s + NEWS_S
        made = Said(client, len(self.said), at_s=self.now_s, excused=excused, **said)
        self.said.append(made)
        if (made.one and made.to is not None) or self.dice.random() < 0.3:
            client.open[client.ask(kind, name, b"%d" % made.number, **more)] = made
        else:
            client.send(kind, name, b"%d" % made.number, **more)

    def publish(self, client: Client) -> None:
        """Publish to an ordinary channel, or to the channel of the shared subscription."""
        name = self.dice.choice((*CHANNELS, "jobs"))
        if name != "jobs":
            ways = (name,) if name in CHANNELS[:2] else (name, PATTERN)
            due = {(each, by) for each in self.clients for by in ways if by in each.sure}
            self.say(client, kinds.PUBLISH, name, {"what": f"event in {name}", "due": due})
        elif any(GROUP in each.sure for each in self.clients):
            self.say(client, kinds.PUBLISH, name, {"what": "job", "one": True})

    def address(self, client: Client) -> None:
        """Push to or call a random client, addressed by its user, session or procedure."""
        to = self.dice.choice(self.clients)
        name = f"ask.{to.user}"
        if name not in to.sure:
            return
        by, value = self.dice.choice((("user", to.user), ("session", to.session), ("procedure", name)))
        if self.dice.random() < 0.4:
            said = {"what": f"call of {to.user} by {by}", "to": to, "one": True}
            self.say(client, kinds.PULL, name, said, **{by: value})
        else:
            due = set() if by == "procedure" else {(to, "")}
            said = {"what": f"push to {to.user} by {by}", "to": to, "one": not due, "due": due}
            self.say(client, kinds.PUSH, name, said, **{by: value})

    def move(self, client: Client) -> None:
        """Break the client's connection, sometimes even during the handshake."""
        if client.is_connected or self.dice.random() < 0.2:
            self.give_up(client)

    def give_up(self, client: Client) -> None:
        """Break the client's connection and reconnect, provided that it has a connection and a session."""
        if client.client is not None and client.welcome is not None:
            client.away_until_s = math.inf
            self.reconnect(client, noticed=self.dice.random() < 0.5)

    def reconnect(self, client: Client, *, noticed: bool) -> None:
        """Reconnect the client shortly. Unless ``noticed``, its node sees the old connection close only later."""
        # While both connections appear to be open, the nodes cannot order two hellos sent in quick succession.
        pauses_s = (0, 0, 0.02, 0.2, 0.9) if noticed or client.is_connected else (0.2, 0.9)
        client.welcomed = client.is_connected
        guest, later = client.drop(), self.cluster.clock.callLater
        later(0 if noticed else self.dice.choice((0.1, 1.0)), self._vanish, guest)
        later(self.dice.choice(pauses_s), client.come_back)

    def _vanish(self, guest: FakeClient) -> None:
        alive = [core for node, core in self.cluster.cores.items() if node not in self.cluster.down]
        if guest.core in alive:
            guest.disconnect()

    # --- nodes ----------------------------------------------------------------------------------------------------

    def slow_down(self, client: Client) -> None:
        """Change the latency of a random link."""
        self.cluster.slow_down()

    def crowd(self, client: Client) -> None:
        """Congest a node's links, so that its interest updates lag behind its messages."""
        self.cluster.crowd()

    def restart(self, client: Client) -> None:
        """Restart a random node, provided that all nodes are up."""
        if self.cluster.whole:
            self.counts["restarted"] += 1
            self.cluster.restart(self.dice.choice(self.cluster.running))

    def _overdue(self) -> None:
        """Excuse the pending calls when a stopping node gives up waiting for them."""
        self.cluster.whole_from_s = self.now_s + KILLED_S
        for client in self.clients:
            for asked in client.open.values():
                if isinstance(asked, Said) and asked.one:
                    asked.excused = True

    def kill(self, client: Client) -> None:
        """Kill a node while some client is waiting for its session, preferring one that takes part in a migration."""
        cores = self.cluster.cores
        if not (self.kills and self.cluster.whole and any(not each.is_connected for each in self.clients)):
            return
        taking = [node for node, core in cores.items() if any(each.migration for each in core.hub.sessions.values())]
        node = self.dice.choice([*cores, *taking, *taking])
        self.counts["killed"] += 1
        self.killed_s = self.now_s
        self.cluster.whole_from_s = self.now_s + KILLED_S
        self.cluster.crash(node)
        for each in list(self.clients):
            # The old node hands the session over, so it survives only if a node has a complete copy.
            whole = [core.hub.sessions.get(each.session) for core in cores.values()]
            if not any(found is not None and not isinstance(found.migration, IncomingMigration) for found in whole):
                self._retire(each)
            elif each.client is not None and each.client.core is cores[node]:
                self.counts["outlived its new node"] += 1
                each.away_until_s = math.inf
                self.reconnect(each, noticed=True)
        excuse(self, cores[node])
        while len(self.clients) < CLIENTS:
            self.come()

    def _retire(self, client: Client) -> None:
        client.retired = True
        self.clients.remove(client)
        if client.client is not None:
            self._vanish(client.drop())


STEPS_BY_WEIGHT: Final = (
    (World.publish, 100),
    (World.address, 80),
    (World.move, 24),
    (World.subscribe, 6),
    (World.unsubscribe, 3),
    (World.slow_down, 12),
    (World.crowd, 6),
    (World.restart, 5),
    (World.kill, 10),
)


def excuse(world: World, dead: Core) -> None:
    """Excuse the messages that may have been on a killed node's links, or were waiting for one of its clients."""
    for said in world.said:
        if said.one:
            said.excused |= not said.got or said in said.sender.open.values()
        else:
            said.excused |= said.sender.retired or dead in said.sender.cores[-3:]


def judge(world: World) -> None:
    """Check what must hold once the cluster is idle."""
    check, cluster = world.check, world.cluster
    for client in world.clients:
        check(client.is_connected, f"{client.user} has {'lost its session' if client.lost else 'no welcome'}")
        check(not client.open, f"{client.user} waits for {list(client.open.values())}")
        for name, seen in client.watched.items():
            there = {each.session for each in world.clients if name in each.sure}
            check(seen == there, f"{client.user} sees {sorted(seen)} in {name}, {sorted(there)} are there")
    for said in world.said:
        if said.one:
            least = not (said.refused or said.excused or (said.to is None and world.counts["killed"]))
            check(least <= len(said.got) <= (not said.refused), f"{said} arrived {len(said.got)} times")
        elif not said.excused:
            missing = [each.user for each, _ in said.due if not each.retired and each not in said.got]
            check(not missing, f"{said} is missing at {missing}")
    sessions = sorted(each for core in cluster.cores.values() for each in core.hub.sessions)
    check(sessions == sorted(each.session for each in world.clients), f"the sessions are {sessions}")
    for wrong in (*link_invariants.at_rest(cluster, CHANNELS), *move_invariants.at_rest(cluster)):
        cluster.violated(wrong)


if __name__ == "__main__":
    sys.exit(main("moves", __doc__, "1-200"))
