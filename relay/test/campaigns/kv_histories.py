"""Records key-value histories from three in-process Raft nodes under faults, with clients on every node.

    python -m relay.test.campaigns.kv_histories [--seeds 1-100] [--json]

Depending on the seed, links break and recover, leaders are killed and restarted, and replies that report a write's log
position are lost. An operation that fails with ``not_done`` did not happen; one that fails with ``unknown`` may have.
"""

from __future__ import annotations

import argparse
import sys
from random import Random
from typing import Any
from unittest.mock import patch

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay.cluster.links.frames import PROPOSE_RESPONSE
from relay.errors import RelayError
from relay.keys.kv.commands import Compare, Get, Limits, Put, Result, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.test.support.clusters import group_cluster
from relay.test.support.fixtures.kv import digest
from relay.test.support.models.linearizability import Operation, linearizable
from relay.test.support.servers.node_process import report

KEY = "register"
WORKERS = 5
STEPS = 400
STEP_S = 0.01


def register(state: str, operation: Operation) -> str | None:
    """Apply an operation to the model of a register, and return the new state, or None if its result is impossible.

    The state is "" while the key does not exist. An operation with an unknown outcome has no result to check.
    """
    has_returned = operation.returned is not None
    if operation.action == "read":
        return state if state == operation.result else None
    if operation.action == "write":
        return str(operation.argument)
    old, new = operation.argument
    if has_returned and operation.result != (state == old):
        return None
    return str(new) if state == old else state


class Run:
    """The run for one seed. ``operations`` is its history, and ``outcomes`` counts results and faults."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.cluster = group_cluster.GroupCluster(seed=seed)
        self.keys: dict[int, KeyValueClient] = {}
        for node in (1, 2, 3):
            self.use(node)
        self.operations: list[Operation] = []
        self.outcomes = {"done": 0, "not_done": 0, "unknown": 0, "kills": 0, "cuts": 0}
        self.moment = 0
        self.busy: dict[int, int] = {}  # worker -> node
        self.dead: list[int] = []

    def use(self, node: int) -> None:
        """Create the key-value client of a node that has just started."""
        member = self.cluster[node]
        machine: Any = member.machines[1]
        clock = self.cluster.clock_of(member)
        self.keys[node] = KeyValueClient(machine, member.group(), clock, write_timeout_s=1.5)
        LeaseClock(machine, self.keys[node], clock, Limits())

    def go(self) -> None:
        """Run the workers under faults, then repair the cluster and let it settle."""
        self.cluster.elect()
        for number in range(STEPS):
            self.faults(number)
            for worker in range(WORKERS):
                if worker not in self.busy:
                    self.begin(worker)
            self.cluster.run(STEP_S)
        self.mend()
        self.cluster.run(12)

    def faults(self, number: int) -> None:
        """Randomly inject or repair a fault."""
        match self.dice.randrange(60):
            case 0 if not self.dead:
                leader = self.cluster.leader()
                if leader is not None:
                    self.kill(leader.node)
            case 1 | 2 if self.dead:
                self.restart()
            case 3:
                a, b = self.dice.sample((1, 2, 3), 2)
                self.outcomes["cuts"] += 1
                self.cluster.cut(a, b)
            case 4 | 5:
                self.mend()
            case 6:
                self.cluster.delay_s = lambda lane, frame: 5.0 if frame[0] == PROPOSE_RESPONSE else group_cluster.STEP_S
            case 7 | 8:
                self.cluster.delay_s = lambda lane, frame: group_cluster.STEP_S

    def kill(self, node: int) -> None:
        """Kill a node. Its pending operations never get a result."""
        self.outcomes["kills"] += 1
        self.cluster.kill(node)
        self.dead.append(node)
        for worker, where in list(self.busy.items()):
            if where == node:
                del self.busy[worker]

    def restart(self) -> None:
        """Restart the node that was killed."""
        node = self.dead.pop()
        self.cluster.restart(node)
        self.use(node)

    def mend(self) -> None:
        """Restart any killed node, and restore all links."""
        if self.dead:
            self.restart()
        for pair in list(self.cluster.cuts):
            self.cluster.restore_link(*pair)

    def begin(self, worker: int) -> None:
        """Start a random operation for ``worker`` on a random node."""
        node = self.dice.choice([node for node in (1, 2, 3) if node not in self.dead])
        keys = self.keys[node]
        called = self.moment = self.moment + 1
        value = f"v{called}"
        waiting: Deferred[Any]
        match self.dice.randrange(3):
            case 0:
                action: tuple[str, Any] = ("read", None)
                waiting = Deferred.fromCoroutine(self.read(keys))
            case 1:
                action = ("write", value)
                waiting = Deferred.fromCoroutine(keys.execute(Txn((Put(KEY, value.encode()),))))
            case _:
                pair = keys.state.keys.get(KEY)
                old = "" if pair is None else pair.value.decode()
                action = ("cas", (old, value))
                same = Compare(KEY, "value", "=", old.encode()) if old else Compare(KEY, "create", "=", 0)
                waiting = Deferred.fromCoroutine(keys.execute(Txn((Put(KEY, value.encode()),), (same,), (Get(KEY),))))
        place = len(self.operations)
        self.operations.append(Operation(*action, None, called, None))
        self.busy[worker] = node
        waiting.addBoth(self.end, worker, node, place)

    async def read(self, keys: KeyValueClient) -> str:
        """Read the register linearizably."""
        await keys.read_barrier()
        pair = keys.state.keys.get(KEY)
        return "" if pair is None else pair.value.decode()

    def end(self, outcome: Any, worker: int, node: int, place: int) -> None:
        """Record the outcome of an operation."""
        self.busy.pop(worker, None)
        operation = self.operations[place]
        self.moment += 1
        if isinstance(outcome, Failure):
            error: Any = outcome.value
            if not isinstance(error, RelayError):
                outcome.raiseException()
            self.outcomes[error.outcome] += 1
            if error.outcome == "not_done":
                self.operations[place] = Operation("none", None, None, operation.called, self.moment)
            return
        self.outcomes["done"] += 1
        result = outcome.succeeded if isinstance(outcome, Result) else outcome
        self.operations[place] = Operation(operation.action, operation.argument, result, operation.called, self.moment)

    def history(self) -> list[Operation]:
        """Return the operations that took effect or may have, except for reads without a result."""
        return [
            operation
            for operation in self.operations
            if operation.action != "none" and not (operation.action == "read" and operation.returned is None)
        ]


def campaign(first: int, last: int) -> dict[str, Any]:
    """Run the seeds from ``first`` to ``last`` inclusive, and return the totals."""
    sums: dict[str, Any] = {"seeds": last - first + 1}
    broken: list[int] = []
    with patch.object(group_cluster, "ListMachine", KeyValueMachine):
        for seed in range(first, last + 1):
            run = Run(seed)
            run.go()
            members: Any = run.cluster.running()
            states = {digest(member.machines[1]) for member in members}
            if len(members) != 3 or len(states) != 1 or not linearizable(run.history(), "", register):
                broken.append(seed)
            for name, count in run.outcomes.items():
                sums[name] = sums.get(name, 0) + count
    return {**sums, "not linearizable, or nodes that differ": broken, "ok": not broken}


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.kv_histories", description=__doc__)
    parser.add_argument("--seeds", default="1-100")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    first, _, last = options.seeds.partition("-")
    return report(campaign(int(first), int(last or first)), options.json)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
