"""Simulates durable histories and queues on three nodes under crashes, partitions, leader changes and snapshots.

Clients on all nodes publish, enqueue and read, sometimes reusing an idempotency key. Nodes are killed, restarted,
isolated or made unable to receive. ``SlotCluster`` runs the production code on SQLite files, with in-memory disks and
links and a fake clock. In two seeds out of three, commands time out sooner than most faults end.

These rules hold at all times:

- Each node delivers a channel's publications in order, once per incarnation, and reports any gap.
- Each batch gets one reply, with an outcome for every item.
- A node that has caught up has everything that was acknowledged earlier.

These hold once the faults are repaired:

- All nodes have the same data and accept writes, and no request is pending.
- Acknowledged messages are at their offsets, those reported as not done are absent, and none is stored twice.
- Each idempotency key identifies one publication, and each node's publications are in order.

Run it with ``python -m relay.test.sim.slots --seeds 1-100``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

import attrs

from relay.errors import RelayError
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult, QueuePut, Retention
from relay.test.sim.clock import QuickClock
from relay.test.sim.seeds import main
from relay.test.support.clusters.slot_cluster import NOW_MS, SLOT_OPTIONS, SlotCluster

NODES: Final = 3
STEPS: Final = 120
CHANNELS: Final = ("a", "b", "c")
QUEUES: Final = ("q", "r")
QUIET_S: Final = 12.0
"""Longer than a command's timeout."""
TIMEOUTS_S: Final = (SLOT_OPTIONS.timeout_s, 0.1, 0.4)
PLACEMENT_TICKS: Final = 8
"""The interval between checks of the leaders' placement in the runs that change it. It is short, to move them often."""


class World:
    """One run, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.changes_placement = seed % 5 == 0
        placement_options = {"balance_ticks": PLACEMENT_TICKS} if self.changes_placement else {}
        self.directory = tempfile.mkdtemp(prefix="relay-slots-")
        self.cluster = SlotCluster(
            self.directory,
            NODES,
            seed,
            slot_options=attrs.evolve(SLOT_OPTIONS, timeout_s=TIMEOUTS_S[seed % 3]),
            clock=QuickClock(),
            snapshot_log_bytes=self.dice.choice((2000, 1 << 24)),
            **placement_options,
        )
        self.cluster.groups.is_busy = seed % 4 == 3
        self.waiting: dict[int, list[HistoryAppend]] = defaultdict(list)
        """The publications submitted to the current incarnation of each node."""
        self.last: Counter[str] = Counter()
        """The highest acknowledged offset of each channel."""
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self.published: list[tuple[int, HistoryAppend]] = []
        """Every publication and its node, in the order of submission."""
        self.put_: list[QueuePut] = []
        self.told: list[tuple[int, dict[str, list[tuple[int, bytes]]]]] = []
        """The events that each incarnation of a node delivered, by channel."""
        self.number = 0
        for node in self.cluster.nodes:
            self.follow(node)

    def run(self) -> list[str]:
        """Run the simulation and return the violations."""
        try:
            for _ in range(STEPS):
                step = self.dice.choices(*zip(*STEPS_BY_WEIGHT, strict=True))[0]
                self.counts[step.__name__] += 1
                if self.cluster.groups.is_busy and self.dice.random() < 0.2:
                    self.crowd()
                if self.changes_placement and self.dice.random() < 0.1:
                    self.change_placement()
                step(self)
                self.cluster.groups.run(self.dice.choice((0.0, 0.002, 0.01, 0.05, 0.3)))
            self.heal()
            self.judge()
            if self.changes_placement:
                self.judge_placement()
        finally:
            self.cluster.close()
            shutil.rmtree(self.directory)
        return self.violations

    def check(self, holds: object, text: str) -> None:
        """Record a violation unless ``holds`` is true."""
        if not holds:
            self.violations.append(text)

    def frame(self) -> bytes:
        """Return a unique payload."""
        self.number += 1
        return b"%d" % self.number + bytes(self.dice.choice((0, 0, 300)))

    # --- clients ----------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Submit a batch of publications on a random running node, sometimes reusing an idempotency key."""
        node = self.dice.choice([*self.cluster.nodes])
        batch = []
        for _ in range(self.dice.randint(1, 4)):
            known = [each for _, each in self.published if each.key]
            if known and self.dice.random() < 0.1:
                again = self.dice.choice(known)
                batch.append(self.append(again.channel, again.frame, again.key, again.digest))
            else:
                key = f"k{self.number}" if self.dice.random() < 0.2 else ""
                batch.append(self.append(self.dice.choice(CHANNELS), self.frame(), key, self.number))
        self.send(node, batch)

    def crowd(self) -> None:
        """Publish so often that busy leaders are holding commands when the next step happens."""
        for _ in range(12):
            self.publish()
            self.cluster.groups.run(0.001)

    def send(self, node: int, batch: list[HistoryAppend]) -> None:
        """Submit a batch on ``node`` within one reactor iteration."""
        self.published += [(node, each) for each in batch]
        self.waiting[node] += batch
        self.cluster.nodes[node].history.append(batch, self._stored)

    def _stored(self, batch: Sequence[HistoryAppend]) -> None:
        for each in batch:
            self.check(not each.context, f"{each} is answered twice")
            self.check(each.offset or each.error, f"{each} is answered without an outcome")
            if each.error is None:
                self.last[each.channel] = max(self.last[each.channel], each.offset)
        _answered(batch)

    def read(self) -> None:
        """Let a random node catch up, and check that it has a channel's last acknowledged offset."""
        node, channel = self.dice.choice([*self.cluster.nodes]), self.dice.choice(CHANNELS)
        if not self.cluster.nodes[node].slots.group_numbers:
            return  # The node has not received the table of Raft groups yet.
        slot, least = self.cluster.slot(node, channel), self.last[channel]

        def found(page: HistoryResult) -> None:
            self.check(page.error or page.last >= least, f"{channel}: node {node} shows {page.last} of {least}")

        def caught_up(error: RelayError | None) -> None:
            if error is None:
                slot.store.history.read(HistoryQuery("r", channel, 0, limit=0), found)

        slot.catch_up(caught_up)

    def append(self, channel: str, frame: bytes, key: str, digest: int) -> HistoryAppend:
        """Build a request to append a publication."""
        return HistoryAppend("r", channel, frame, NOW_MS, Retention(100_000), key=key, digest=digest, context=[])

    def put(self) -> None:
        """Enqueue a message on a random node."""
        node = self.dice.choice([*self.cluster.nodes])
        put = QueuePut("r", self.dice.choice(QUEUES), self.frame(), NOW_MS, context=[])
        self.put_.append(put)
        self.cluster.nodes[node].queues.put([put], _answered)

    # --- faults -----------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Kill a random node, unless it is the last one running."""
        if len(self.cluster.nodes) > 1:
            self.remember(node := self.dice.choice([*self.cluster.nodes]))
            self.waiting.pop(node, None)
            self.cluster.kill(node)

    def restart(self) -> None:
        """Restart a dead node."""
        down = [node for node in self.cluster.groups.members if node not in self.cluster.nodes]
        if down:
            self.cluster.start(node := self.dice.choice(down))
            self.follow(node)

    def cut(self) -> None:
        """Break the link between two random nodes."""
        self.cluster.groups.cut(*self.dice.sample(range(1, NODES + 1), 2))

    def deafen(self) -> None:
        """Drop the frames to a node from one peer or from all, so that it can propose but never learns the outcome."""
        node, *others = self.dice.sample(range(1, NODES + 1), self.dice.choice((2, NODES)))
        self.cluster.groups.mute.update((other, node) for other in others)

    def mend(self) -> None:
        """Repair all links."""
        self.cluster.groups.mute.clear()
        for cut in list(self.cluster.groups.cuts):
            self.cluster.groups.cuts.discard(cut)
        for node in self.cluster.nodes:
            self.cluster.groups.link(node)

    def transfer(self) -> None:
        """Transfer the leadership of the groups that a random node leads."""
        for slot in self.some_slots():
            if slot.group.leading:
                slot.group.transfer(0, _nothing)

    def change_placement(self) -> None:
        """Set ``cluster.leaders`` on each node, so that about half of the time all colocate the leaders."""
        for member in self.cluster.groups.members.values():
            member.set_colocation(self.dice.random() < 0.8)

    def snapshot(self) -> None:
        """Take a snapshot of every group on a random node."""
        for slot in self.some_slots():
            slot.group.take_snapshot(_nothing)

    def some_slots(self) -> list[Any]:
        """Return the slots (shards) of a random node."""
        return list(self.cluster.nodes[self.dice.choice([*self.cluster.nodes])].slots)

    def follow(self, node: int) -> None:
        """Start a new record of delivered events whenever ``node`` reports a gap after installing a snapshot."""
        life = self.cluster.nodes[node]

        def skipped(theirs: Callable[[str, str], bool]) -> None:
            self.told.append((node, {each: life.told.pop(each, []) for each in CHANNELS if theirs("r", each)}))

        life.slots.on_skipped.append(skipped)

    def remember(self, node: int) -> None:
        """Save the events that the current incarnation of ``node`` has delivered."""
        self.told.append((node, self.cluster.nodes[node].told))

    # --- the end ----------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Repair all faults, wait for the pending requests, and check that every node accepts writes."""
        self.mend()
        while len(self.cluster.nodes) < NODES:
            self.restart()
        self.cluster.until(lambda: all(map(self.cluster.ready, self.cluster.nodes)), 60)
        self.settle()
        for node in self.cluster.nodes:
            batch = [self.append(channel, self.frame(), "", self.number) for channel in CHANNELS]
            self.send(node, batch)
            self.settle()
            self.check(not any(each.error for each in batch), f"node {node} does not store {batch}")
        for node in self.cluster.nodes:
            self.remember(node)
            self.check(not self.cluster.groups[node].fatal, f"node {node} ended: {self.cluster.groups[node].fatal}")
            self.check(not self.cluster.nodes[node].refused, f"node {node}: {self.cluster.nodes[node].refused}")

    def settle(self) -> None:
        """Run until every publication has an outcome, and then for one more second."""
        groups = self.cluster.groups
        until_s = groups.clock.seconds() + QUIET_S
        given = [each for batch in self.waiting.values() for each in batch]
        while not all(each.context for each in given) and groups.clock.seconds() < until_s:
            groups.run(0.1)
        self.check(all(each.context for each in given), "a publication has no answer")
        groups.run(1.0)

    def judge(self) -> None:
        """Check what must hold at the end of the run."""
        for channel in CHANNELS:
            pages = [self.cluster.read(node, channel, limit=100_000) for node in self.cluster.nodes]
            kept = [[(each.offset, each.frame) for each in page.publications] for page in pages]
            self.check(kept[0] == kept[1] == kept[2], f"{channel}: nodes have different histories")
            self.check(len({page.epoch for page in pages}) == 1, f"{channel}: nodes have different epochs")
            self.check([offset for offset, _ in kept[0]] == [*range(1, len(kept[0]) + 1)], f"{channel}: a gap")
            self._judge_channel(channel, dict(kept[0]), pages[0].epoch)
        for queue in QUEUES:
            self._judge_queue(queue)

    def judge_placement(self) -> None:
        """Check that the leaders come to rest, and that they are on one node exactly if all nodes want that."""
        cluster = self.cluster.groups
        groups = cluster[1].groups.groups.values()
        terms = [group.term for group in groups]
        cluster.run(2.0)
        self.check([group.term for group in groups] == terms, "the leaders keep moving")

        leaders = {group.leader for group in groups}
        is_agreed = all(member.colocates_leaders for member in cluster.running())
        self.counts["colocated runs"] += is_agreed
        self.check((len(leaders) == 1) == is_agreed, f"the leaders are {leaders}, but agreement is {is_agreed}")

    def _judge_channel(self, channel: str, kept: dict[int, bytes], epoch: str) -> None:
        frames = Counter(kept.values())
        self.check(not frames or max(frames.values()) == 1, f"{channel}: something is there twice")
        last: dict[int, int] = defaultdict(int)
        for node, each in self.published:
            if each.channel != channel or not each.context:
                continue
            outcome = None if each.error is None else each.error.outcome
            self.counts[f"publications: {outcome or 'done'}"] += 1
            if outcome is None:
                there = (kept.get(each.offset), each.epoch) == (each.frame, epoch)
                self.check(there, f"{channel}: {each} is not there")
                if not each.repeated:
                    self.check(each.offset > last[node], f"{channel}: {each.offset} of node {node} is out of order")
                    last[node] = each.offset
            elif outcome == "not_done" and not each.key:
                self.check(each.frame not in frames, f"{channel}: {each} was said not to be done")
        for node, told in self.told:
            events = told.get(channel, [])
            first = events[0][0] if events else 0
            whole = events == [(at, kept[at]) for at in range(first, first + len(events)) if at in kept]
            self.check(whole, f"{channel}: node {node} told {[offset for offset, _ in events]}")

    def _judge_queue(self, queue: str) -> None:
        found: dict[int, list[Any]] = {}
        for node in self.cluster.nodes:
            self.cluster.nodes[node].queues.load("r", queue, 0, 100_000, False, partial(_keep, found, node))
        self.cluster.until(lambda: len(found) == NODES)
        kept = {item.number: item.frame for item in found[1]}
        self.check(found[1] == found[2] == found[3], f"{queue}: nodes have different messages")
        self.check(len(set(kept.values())) == len(kept), f"{queue}: something is there twice")
        for put in self.put_:
            if put.queue == queue and put.context:
                if put.error is None:
                    self.check(kept.get(put.number) == put.frame, f"{queue}: {put} is not there")
                elif put.error.outcome == "not_done":
                    self.check(put.frame not in kept.values(), f"{queue}: {put} was said not to be done")


STEPS_BY_WEIGHT: Final = (
    (World.publish, 60),
    (World.put, 12),
    (World.kill, 3),
    (World.restart, 8),
    (World.cut, 4),
    (World.mend, 5),
    (World.transfer, 3),
    (World.deafen, 3),
    (World.read, 12),
    (World.snapshot, 3),
)


def _answered(batch: Sequence[Any]) -> None:
    for each in batch:
        each.context.append(1)


def _keep(found: dict[int, list[Any]], node: int, items: Any) -> None:
    found[node] = list(items)


def _nothing(*arguments: object) -> None:
    """Ignore the outcome of a leadership transfer or a snapshot."""


if __name__ == "__main__":
    sys.exit(main("slots", __doc__, "1-50"))
