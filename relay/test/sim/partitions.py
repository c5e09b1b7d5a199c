"""Simulates sessions that migrate while links stall and flap, nodes are unreachable for long, and leaders change.

``WholeCluster`` runs the cores, message routing and Raft groups together, with in-memory and durable histories. The
clients trust the server: they never fetch a gap or drop a duplicate. Plain events may be lost, but these rules hold at
all times:

- No client receives an event twice, or out of its publisher's order.
- Within an epoch, each subscriber receives consecutive offsets.
- No client is told not to reconnect, even when a node reads a hello that the client abandoned long ago.

These hold once the faults are repaired:

- Every subscriber receives new publications, and every watcher sees exactly the sessions that exist.
- All nodes have the same last value and revocations, and a ``single`` procedure has at most one provider.

Run it with ``python -m relay.test.sim.partitions --seeds 1-50``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from typing import Final

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.task import LoopingCall

from relay.cluster.slots.last_values import LoggedValues, SlotLastValues
from relay.config import ChannelRule, Config, Timing
from relay.config.history import ChannelHistory
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.auth.revocations import Revocations
from relay.core.last_values.data_import import LastValueImport
from relay.core.last_values.following import FollowingTable
from relay.core.last_values.writes import SharedValueWriter
from relay.errors import Unavailable
from relay.keys.shared_tables import ReplicatedTables
from relay.node.shared_tables import SharedTableSync
from relay.test.sim.seeds import main
from relay.test.sim.travellers import ReconnectingClient
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX
from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Resume, read
from relay.wire.message import Message

NODES: Final = (1, 2, 3)
CLIENTS: Final = 5
STEPS: Final = 260
TICK_S: Final = 0.05
TURNS: Final = 5
"""The number of reactor iterations in a tick."""
QUIET_S: Final = 20.0
"""Longer than an abandoned session waits for its client."""
HISTORIES: Final = ("memory", "durable")
CONFIG: Final = Config(
    timing=Timing(resume_window_s=8.0),
    channels=tuple(
        ChannelRule(pattern=kind, history=ChannelHistory(kind=kind, messages_max=10_000)) for kind in HISTORIES
    ),
)


class Client(ReconnectingClient):
    """Subscribes to every channel and checks what arrives. It starts again if it loses its session."""

    def __init__(self, world: World, user: str) -> None:
        super().__init__(user, lambda: world.cluster.cores[world.dice.choice(NODES)])
        self.world = world
        self.positions: dict[str, tuple[str, int]] = {}
        self.members: set[str] = set()
        self.last: Counter[str] = Counter()
        self.asked: dict[int, str] = {}
        self.connect()
        for name in ("plain", "room", *HISTORIES):
            self.subscribe(name)

    def subscribe(self, name: str) -> None:
        """Subscribe to a channel, and watch the presence of ``room``."""
        self.asked[self.ask(kinds.SUBSCRIBE, name, {"presence": name == "room"})] = name

    def reconnect(self) -> None:
        """Close the connection and resume on any node."""
        guest = self.drop()
        guest.peer.abandoned = True
        if guest.peer.pauses:  # a node notices the close only when it reads again
            self.world.cluster.messages.clock.callLater(6, guest.disconnect)
        else:
            guest.disconnect()
        self.connect()

    def take(self) -> None:
        """Handle the frames that have arrived."""
        for message in self.read():
            if message.kind == kinds.GOODBYE:
                goodbye = read(message, Goodbye)
                self.world.check(
                    goodbye.reconnect or not self.is_connected, f"{self.user} is sent away: {goodbye.text}"
                )
                self.reconnect()
            elif message.kind == kinds.EVENT:
                self._event(message)
            elif message.kind in (kinds.JOINED, kinds.LEFT):
                change = self.members.add if message.kind == kinds.JOINED else self.members.discard
                change(msgspec.json.decode(message.body)["session"])
            elif message.kind in (kinds.REPLY, kinds.ERROR) and message.seq in self.asked:
                self._subscribed(self.asked.pop(message.seq), message)

    def _subscribed(self, name: str, reply: Message) -> None:
        if reply.kind == kinds.ERROR:
            self.world.cluster.messages.clock.callLater(0.5, self.subscribe, name)
        elif name == "room":
            self.members = {each["session"] for each in msgspec.json.decode(reply.body).get("presence", ())}
        elif name in HISTORIES:
            body = msgspec.json.decode(reply.body)
            self.positions[name] = body["epoch"], body.get("offset", 0)

    def _event(self, event: Message) -> None:
        if event.name == "plain":
            sender, number = event.get(kinds.FROM_SESSION) or event.sender.session, int(event.body)
            last = self.last[sender]
            self.world.check(number > last, f"{self.user} got {number} of {sender} after {last}")
            self.last[sender] = number
        else:
            before, now = self.positions[event.name], (event.get(kinds.EPOCH), event.get(kinds.OFFSET))
            consecutive = now[1] == (before[1] + 1 if now[0] == before[0] else 1)
            self.world.check(consecutive, f"{self.user} got {now} after {before} in {event.name}")
            self.positions[event.name] = now
        self.world.counts["events"] += 1


def _follow_log(slots, hub):
    values = SlotLastValues(slots, COMMAND_BYTES_MAX)
    values.start()
    return FollowingTable(hub, SharedValueWriter(hub, values.keep), COMMAND_BYTES_MAX)


class World:
    """One run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.directory = tempfile.mkdtemp(prefix="relay-partitions-")
        self.cluster = WholeCluster(self.directory, CONFIG, seed=seed, last_values=_follow_log)
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self.revocations: dict[int, Revocations] = {}
        self.revocation_syncs: dict[int, RevocationSync] = {}
        for node in NODES:
            self.cluster.share_histories(node)
            self._share_tables(node)
        self.number = 0
        self.clients = [Client(self, f"u{each}") for each in range(CLIENTS)]

    def _share_tables(self, node: int) -> None:
        core, member = self.cluster.cores[node], self.cluster.slots.nodes[node]
        table = core.router.last_values
        LoggedValues(core.hub, table, member.slots, LastValueImport(core.hub, table, None)).start()
        self.revocations[node] = Revocations(Path(self.directory), core.hub.unix_time, maybeDeferred, writes=False)
        sync = self.revocation_syncs[node] = RevocationSync(core.hub, core.sessions, self.revocations[node])
        tables = ReplicatedTables(core.clock, SharedTableSync(core.sessions, sync, core.router.queues.schedules).tables)
        core.add_collaborators(shared_tables=tables)
        tables.start(member.keys)
        polling = LoopingCall(lambda: sync.poll(core.clock.seconds()))
        polling.clock = core.clock
        polling.start(1.0)

    def check(self, holds: object, text: str) -> None:
        """Record a violation unless ``holds`` is true."""
        if not holds:
            self.violations.append(f"{self.cluster.messages.clock.seconds():.2f} s: {text}")

    def run(self) -> list[str]:
        """Run the simulation and return the violations."""
        try:
            self.pass_time(0.5)
            for step in self.dice.choices(*zip(*STEPS_BY_WEIGHT, strict=True), k=STEPS):
                step(self)
                self.pass_time(self.dice.choice((0.002, 0.002, 0.02, 0.1, 0.4)))
            self.heal()
            self.pass_time(QUIET_S)
            self.judge()
        finally:
            self.cluster.close()
            shutil.rmtree(self.directory)
        return self.violations

    def pass_time(self, seconds: float) -> None:
        """Advance the clock, and let the clients read."""
        while seconds > 0:
            for _ in range(TURNS):
                self.cluster.messages.clock.advance(min(seconds, TICK_S) / TURNS)
            seconds -= TICK_S
            for at, client in enumerate(self.clients):
                client.take()
                if client.lost:
                    self.counts["sessions lost"] += 1
                    self.clients[at] = self._replace(client)

    def _replace(self, client: Client) -> Client:
        if client.client is not None:
            client.drop().disconnect()
        self.number += 1
        return Client(self, f"u{CLIENTS + self.number}")

    # --- clients ----------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Have every client publish to some channel."""
        for client in self.clients:
            self.number += 1
            client.send(kinds.PUBLISH, self.dice.choice(("plain", "plain", *HISTORIES)), b"%d" % self.number)

    def retain(self) -> None:
        """Publish a last value."""
        self.number += 1
        self.dice.choice(self.clients).send(kinds.PUBLISH, "state", b"%d" % self.number, flags=kinds.RETAINED)

    def register(self) -> None:
        """Try to become the only provider of a procedure."""
        self.dice.choice(self.clients).ask(kinds.REGISTER, "only", {"policy": "single"})

    def revoke(self) -> None:
        """Revoke a token on some node, as the admin API does."""
        node, self.number = self.dice.choice(NODES), self.number + 1
        revocation = Revocation(realm="default", token=str(self.number))
        self.counts["revoked"] += 1
        replicating = self.revocation_syncs[node].store(revocation)
        Deferred.fromCoroutine(replicating).addErrback(lambda failure: failure.trap(Unavailable))

    def move(self) -> None:
        """Reconnect a client."""
        client = self.dice.choice(self.clients)
        if client.welcome is not None:
            self.counts["reconnects"] += 1
            client.reconnect()

    def leave(self) -> None:
        """Replace a client with a new one."""
        client = self.dice.choice(self.clients)
        if client.is_connected and client.client is not None and client.client.peer.closed is None:
            client.client.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}, seq=0)
            self.clients[self.clients.index(client)] = self._replace(client)

    def stale_hello(self) -> None:
        """Let a node read a hello whose connection the client closed long ago."""
        client = self.dice.choice(self.clients)
        if client.is_connected and client.welcome is not None:
            resume = Resume(client.welcome.session, client.welcome.secret, 0)
            guest = FakeClient(self.cluster.cores[self.dice.choice(NODES)])
            guest.peer.abandoned = True
            hello = {"user": client.user, "device": "phone", "features": ["resume"], "resume": resume}
            guest.send(kinds.HELLO, "", hello, seq=0)
            self.cluster.messages.clock.callLater(1, guest.disconnect)

    # --- faults -----------------------------------------------------------------------------------------------------

    def stall(self) -> None:
        """Hold the messages from one node to another, which arrive when the link is repaired."""
        source, target = self.dice.sample(NODES, 2)
        self.cluster.messages.transports[source].held.add(target)

    def freeze(self) -> None:
        """Hold the messages to and from a node and cut it off from Raft, as its peers experience a pause."""
        node, *others = self.dice.sample(NODES, len(NODES))
        for other in others:
            self.cluster.messages.transports[node].held.add(other)
            self.cluster.messages.transports[other].held.add(node)
            self.cluster.slots.groups.cut(node, other)

    def isolate(self) -> None:
        """Break all links of a node, losing what is in flight."""
        self.cluster.partition(self.dice.choice(NODES))

    def transfer(self) -> None:
        """Hand over the leadership of a node's groups."""
        for slot in self.cluster.slots.nodes[self.dice.choice(NODES)].slots:
            if slot.group.leading:
                slot.group.transfer(0, lambda result, error: None)

    def wait(self) -> None:
        """Let the current faults last for longer than the nodes wait for each other."""
        self.pass_time(self.dice.choice((1.5, 3.0, 7.0)))

    def heal(self) -> None:
        """Repair all links. Stalled ones deliver their backlogs in a random order."""
        for node in NODES:
            self.cluster.join(node)
        transports = self.cluster.messages.transports
        stalled = [(source, target) for source in NODES for target in sorted(transports[source].held)]
        for source, target in self.dice.sample(stalled, len(stalled)):
            transports[source].held.remove(target)
            transports[source].carry(target)
            self.pass_time(0.002)

    # --- the end ----------------------------------------------------------------------------------------------------

    def judge(self) -> None:
        """Check what must hold once everything has converged."""
        cores = self.cluster.cores.values()
        sessions = {each.session for each in self.clients}
        for name in HISTORIES:
            publisher = self.cluster.messages.connect(self.dice.choice(NODES))
            seq = publisher.send(kinds.PUBLISH, name, b"0")
            self.pass_time(1.0)
            last = publisher.reply_to(seq).get(kinds.EPOCH), publisher.reply_to(seq).get(kinds.OFFSET)
            for client in self.clients:
                at = client.positions.get(name)
                self.check(at == last, f"{client.user} is at {at} instead of {last} in {name}")
        for client in self.clients:
            wrong = (client.members ^ sessions) - {client.session}
            self.check(not wrong, f"{client.user} is wrong about the presence of {sorted(wrong)}")
        values = [core.router.last_values.get("default", "state") for core in cores]
        bodies = [each and each.event and each.event.body for each in values]
        self.check(len(set(bodies)) == 1, f"the last values are {bodies}")
        revoked = [len(each) for each in self.revocations.values()]
        self.check(set(revoked) == {self.counts["revoked"]}, f"the nodes have {revoked} revocations")
        providers = [each.id for core in cores for each in core.hub.sessions.values() if each.registrations]
        self.check(len(providers) <= 1, f"the single providers are {providers}")
        for node, core in self.cluster.cores.items():
            self.check(not core.hub.migrations.fences.receivers, f"node {node} still fences a session")


STEPS_BY_WEIGHT: Final = (
    (World.publish, 100),
    (World.move, 30),
    (World.leave, 4),
    (World.stale_hello, 4),
    (World.retain, 3),
    (World.register, 4),
    (World.revoke, 2),
    (World.stall, 6),
    (World.freeze, 2),
    (World.isolate, 3),
    (World.transfer, 6),
    (World.wait, 4),
    (World.heal, 12),
)


if __name__ == "__main__":
    sys.exit(main("partitions", __doc__, "1-50"))
