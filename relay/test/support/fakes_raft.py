"""A fake Raft group for testing the code built on top of one. All members apply a shared log after a fixed delay."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.task import Clock
from zope.interface import implementer

from relay.cluster.raft.types import Entry
from relay.errors import RelayError, Unavailable
from relay.interfaces import IRaftGroup
from relay.keys.kv.commands import Limits
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock

DELAY_S = 0.002


class FakeCluster:
    """Members 1 to n of a fake Raft group, initially led by 1. Those in ``cut`` are partitioned from the rest."""

    def __init__(self, clock: Clock, members: int = 3, limits: Limits | None = None, **options: Any) -> None:
        self.clock = clock
        self.log: list[Entry] = []
        self.term = 1
        self.leader = 1
        self.cut: set[int] = set()
        self.lose_answers = 0
        """The number of upcoming proposals that are applied but reported with an unknown outcome."""
        self.lose_proposals = 0
        """The number of upcoming proposals that are dropped and reported with an unknown outcome."""
        self.members = {node: FakeGroup(self, node) for node in range(1, members + 1)}
        self.keys = {
            node: KeyValueClient(group.machine, group, clock, **options) for node, group in self.members.items()
        }
        self.timekeepers = [
            LeaseClock(group.machine, self.keys[node], clock, limits or Limits())
            for node, group in self.members.items()
        ]
        self.lead(1)

    def lead(self, leader: int) -> None:
        """Start a new term with ``leader`` as the leader, or with none if it is 0."""
        self.leader = leader
        self.term += 1
        for node, group in self.members.items():
            if node not in self.cut:
                group.machine.leader_changed(leader, self.term, node == leader)

    def spread(self) -> None:
        """Apply outstanding entries on every member that is not partitioned."""
        for node, group in self.members.items():
            if node not in self.cut:
                group.catch_up()

    def run(self, seconds: float) -> None:
        """Advance the clock."""
        for _ in range(round(seconds / DELAY_S)):
            self.clock.advance(DELAY_S)


@implementer(IRaftGroup)
class FakeGroup:
    """One member's ``IRaftGroup``."""

    number = 1

    def __init__(self, cluster: FakeCluster, node: int) -> None:
        self.node = node
        self.machine = KeyValueMachine()
        self.applied = 0
        self._cluster = cluster
        self._waiting: dict[int, Callable[[Any, RelayError | None], object]] = {}

    @property
    def leader(self) -> int:
        """The leader that this member knows of, or 0."""
        return 0 if self.node in self._cluster.cut else self._cluster.leader

    @property
    def term(self) -> int:
        return self._cluster.term

    @property
    def leading(self) -> bool:
        return self.leader == self.node

    def catch_up(self) -> None:
        """Apply the outstanding log entries."""
        entries = self._cluster.log[self.applied :]
        if not entries:
            return
        self.applied = len(self._cluster.log)
        results = self.machine.apply(entries)
        for entry, result in zip(entries, results, strict=True):
            done = self._waiting.pop(entry.index, None)
            if done is not None:
                done(result, None)

    def propose(self, data: bytes, done: Callable[[Any, RelayError | None], object]) -> None:
        cluster = self._cluster
        if not self.leader:
            done(None, Unavailable("no leader"))
            return

        def arrived() -> None:
            if self.node in cluster.cut or not cluster.leader:
                done(None, Unavailable("no answer", outcome="unknown"))
            elif cluster.lose_proposals:
                cluster.lose_proposals -= 1
                done(None, Unavailable("no answer", outcome="unknown"))
            else:
                index = len(cluster.log) + 1
                cluster.log.append(Entry(index=index, term=cluster.term, data=data))
                if cluster.lose_answers:
                    cluster.lose_answers -= 1
                    done(None, Unavailable("no answer", outcome="unknown"))
                else:
                    self._waiting[index] = done
                cluster.clock.callLater(DELAY_S, cluster.spread)

        cluster.clock.callLater(DELAY_S, arrived)

    def read_index(self, done: Callable[[None, RelayError | None], object]) -> None:
        if not self.leader:
            done(None, Unavailable("no leader"))
        else:
            self.catch_up()
            done(None, None)

    def status(self) -> Any:
        return {}

    def transfer(self, node: int, done: Callable[[None, RelayError | None], object]) -> None:
        self._cluster.lead(node or next(member for member in self._cluster.members if member != self._cluster.leader))
        done(None, None)

    def take_snapshot(self, done: Callable[[Any, RelayError | None], object]) -> None:
        """Restore the state machine from its own snapshot, as a lagging member would."""
        chunks = list(self.machine.snapshot())
        self.machine.restore(chunks)
        done(self.applied, None)
