"""Key-value clients for the fault campaign: workers and watchers on every node, and probes that time recovery."""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from typing import Any, Final

from relay.cli.raft_run import Reply, call_raft
from relay.client.aio import Client, connect
from relay.errors import Conflict, Gone, NotFound, RelayError
from relay.test.campaigns.faults.clients import CLIENT, WAIT_S, patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.key_record import SHOWN_MAX, Call, Event, Record
from relay.test.campaigns.faults.workload import Workload
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

KEYS: Final = 8
"""The number of keys that all workers share in a round."""
PAUSE_S: Final = (0.0, 0.03)
"""The range of a worker's pause between two operations."""
PROBE_S: Final = 0.005
"""The interval between probes, and so the resolution of the measured recovery time."""
PROBES_MAX: Final = 400
"""The maximum number of probes per node and fault. After that, only the workers' writes detect the recovery."""
WATCH_S: Final = 600.0
SAME: Final = ("revision", "keys", "bytes", "leases", "sessions", "applied", "voters")
"""The status fields that must be equal on all nodes once they have caught up."""
PADDING: Final = "-"
"""Appended to values that must be long. It is stripped before they are recorded."""


class Keys(Workload):
    """The key-value clients of all nodes."""

    group = DEFAULT_GROUP

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self.record = Record()
        self.prefix = ""
        self.watchers: dict[int, Watcher] = {}
        self._revision = 0  # the highest revision of an acknowledged write
        self._random = random.Random(self.options.seed)
        self._workers = self.options.workers
        self._go = asyncio.Event()
        self._busy = 0
        self._still = asyncio.Event()
        self._clients: dict[int, list[Client]] = {}
        self._tasks: dict[int, list[asyncio.Task[None]]] = {}
        self._probes: set[asyncio.Task[None]] = set()
        self._values = 0

    async def open(self) -> None:
        """Connect to all nodes."""
        for node in self.deployment.nodes:
            await self.join(node)

    async def join(self, node: int) -> None:
        """Start the workers and the watcher of ``node``."""
        url = self.deployment.urls[node]
        clients = self._clients[node] = [await connect(url, options=CLIENT) for _ in range(self._workers)]
        self._tasks[node] = [asyncio.create_task(self._work(client)) for client in clients]
        watcher = self.watchers[node] = Watcher(clients[0], self.group)
        self._tasks[node].append(asyncio.create_task(watcher.run()))

    async def leave(self, node: int) -> None:
        """Stop the clients of ``node``. The outcome of their requests in flight stays unknown."""
        del self.watchers[node]
        await self._end(self._tasks.pop(node))
        for client in self._clients.pop(node):
            await client.close()

    async def begin(self, tag: str) -> None:
        await self._wait_for_watchers()
        for watcher in self.watchers.values():
            watcher.events.clear()
            watcher.is_complete = True
        self.record = Record()
        self.prefix = f"{tag}."
        self._go.set()

    def recovered_s(self, since_s: float) -> float | None:
        return self.record.recovered_s(since_s)

    async def end(self) -> list[str]:
        await self._quiesce()
        for client, *_ in self._clients.values():
            for number in range(KEYS):
                await self._do(client, f"{self.prefix}k{number}", "read", None)
        await self._wait_for_watchers()
        self.counts.update(self.record.counts())
        problems = self._check_histories()

        pairs, *others = [await self._pairs(node) for node in self._clients]
        if any(other != pairs for other in others):
            problems.append("nodes have different pairs")
        problems += self.record.reverted({key: revision for key, _, revision in pairs})[:SHOWN_MAX]
        problems += await self.converge(self._compare_states)
        await self._call_any_node("delete", prefix=self.prefix)
        return problems

    async def _wait_for_watchers(self) -> None:
        fence = await self._call_any_node("put", key="fence", value="fence")
        for node, watcher in self.watchers.items():
            if not await watcher.reached(fence["revision"]):
                raise TimeoutError(f"node {node} does not report the changes up to revision {fence['revision']}")

    def _check_histories(self) -> list[str]:
        histories = [
            [event for event in watcher.events if event[1].startswith(self.prefix)]
            for watcher in self.watchers.values()
            if watcher.is_complete
        ]
        self.counts["histories_with_a_gap"] += len(self.watchers) - len(histories)
        if not histories and self.deployment.epochs_may_change:  # A new primary ends all watches.
            self.record.discard_unconfirmed_reads()
            return self.record.problems([])
        if not histories:
            return ["no node reported a whole history"]

        reference, *others = histories
        lost = self.record.lost(reference)
        self.counts["lost"] += len(lost)
        problems = lost[:SHOWN_MAX] + self.record.problems(reference)
        if any(other != reference for other in others):
            problems.append("nodes report different histories")
        return problems

    async def _compare_states(self) -> list[str]:
        statuses = [
            await patiently(partial(call_raft, client, "status", self.group)) for client, *_ in self._clients.values()
        ]
        states = {str([status.get(name) for name in SAME]) for status in statuses}
        return [f"nodes differ in {SAME}: {states}"] if len(states) > 1 else []

    async def _call_any_node(self, name: str, **arguments: Any) -> Reply:
        client = self._clients[min(self._clients)][0]
        return await patiently(partial(call_raft, client, name, self.group, **arguments))

    async def _quiesce(self) -> None:
        """Pause the workers, and wait until no request is in flight."""
        self._go.clear()
        await asyncio.gather(*self._probes)
        while self._busy:
            self._still.clear()
            await self._still.wait()
        for task in [task for tasks in self._tasks.values() for task in tasks]:
            if task.done():
                task.result()  # a client only ends early because of a bug in the campaign, so raise it

    async def close(self) -> None:
        """Stop and disconnect all clients."""
        self._go.clear()
        await self._end([task for tasks in self._tasks.values() for task in tasks] + list(self._probes))
        for clients in self._clients.values():
            for client in clients:
                await client.close()

    async def probe(self, since_s: float) -> None:
        """Write a new key on each node every ``PROBE_S`` until a write sent after ``since_s`` is acknowledged."""
        for number in range(round(PROBES_MAX / self.slowdown)):
            for node in list(self._clients):
                task = asyncio.create_task(self._probe(node, number))
                self._probes.add(task)
                task.add_done_callback(self._probes.discard)
            await asyncio.sleep(PROBE_S * self.slowdown)
            if self.record.recovered_s(since_s) is not None:
                return

    async def _pairs(self, node: int) -> list[tuple[str, str, int]]:
        """Read the round's keys linearizably from ``node``, and return each with its value and revision."""
        client = self._clients[node][0]
        pairs = []
        start = ""
        while True:
            answer = await patiently(partial(call_raft, client, "range", self.group, prefix=self.prefix, start=start))
            pairs += [(pair["key"], pair["value"], pair["revision"]) for pair in answer["pairs"]]
            start = answer["next"]
            if not start:
                return pairs

    def untold(self) -> int:
        """Return the number of acknowledged changes that no watcher has received yet."""
        return self._revision + 1 - max(watcher.revision for watcher in self.watchers.values())

    async def bulk(self, node: int, number: int, length: int) -> bool:
        """Write a value of about ``length`` bytes through ``node``, and return whether it was acknowledged."""
        client = self._clients[node][-1]
        key = f"{self.prefix}b{number % KEYS}"
        return await self._do(client, key, "write", self._value(), PADDING * length) is not None

    # --- one operation ----------------------------------------------------------------------------------------------

    async def _work(self, client: Client) -> None:
        seen: dict[str, str] = {}
        while True:
            await self._go.wait()
            key = f"{self.prefix}k{self._random.randrange(KEYS)}"
            self._busy += 1
            try:
                match self._random.randrange(4):
                    case 0:
                        current = await self._do(client, key, "read", None)
                        if current is not None:
                            seen[key] = current
                    case 1 if key in seen:
                        await self._do(client, key, "cas", (seen[key], self._value()))
                    case _:
                        await self._do(client, key, "write", self._value())
            finally:
                self._busy -= 1
                self._still.set()
            await asyncio.sleep(self._random.uniform(*PAUSE_S) * self.slowdown)

    async def _probe(self, node: int, number: int) -> None:
        client = self._clients[node][-1]
        await self._do(client, f"{self.prefix}p{node}.{number}", "write", self._value())

    def _value(self) -> str:
        self._values += 1
        return f"v{self._values}"

    async def _do(self, client: Client, key: str, action: str, argument: Any, padding: str = "") -> str | None:
        """Perform and record one operation. Return the value read, "" for a write or missing key, or None on error."""
        record = self.record
        call = record.begin(key, action, argument, time.monotonic())
        try:
            if action == "read":
                stored = str((await call_raft(client, "get", self.group, key=key))["value"]).rstrip(PADDING)
                record.end(call, "done", time.monotonic(), stored)
                return stored
            answer = await call_raft(
                client, "put", self.group, key=key, value=(call.value + padding), **_condition(call)
            )
            record.end(call, "done", time.monotonic(), revision=answer["revision"])
            self._revision = max(self._revision, answer["revision"])
            return ""
        except NotFound:
            # For a read, the key is missing. For a write, the node's session has expired, and the node retries.
            record.end(call, "done" if action == "read" else "unknown", time.monotonic(), "")
            return ""
        except Conflict:
            record.end(call, "refused", time.monotonic())
        except RelayError as error:
            record.end(call, "not_done" if error.outcome == "not_done" else "unknown", time.monotonic())
        return None

    async def _end(self, tasks: list[asyncio.Task[None]]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _condition(call: Call) -> dict[str, Any]:
    if call.action != "cas":
        return {}
    old = call.argument[0]
    return {"equals": old} if old else {"absent": True}


class Watcher:
    """Records every key change that one node reports, resuming after a lost connection."""

    def __init__(self, client: Client, group: str = DEFAULT_GROUP) -> None:
        self.events: list[Event] = []
        self.revision = 1
        """All changes before this revision have been received."""
        self.is_complete = False
        """Whether ``events`` has every change since the start of the round."""
        self._client = client
        self._procedure = f"{procedure_prefix(group)}.watch"
        self._told = asyncio.Event()

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            request = {"prefix": "", "revision": self.revision}
            try:
                async with self._client.pull_stream(self._procedure, request, timeout_s=WATCH_S) as answers:
                    async for answer in answers:
                        if answer.body:
                            self._take(answer.value)
            except Gone:
                self.is_complete = False
                self.revision = 0  # watch from the current revision
            except RelayError:
                pass  # retry on the next connection
            await asyncio.sleep(0.05)

    def _take(self, answer: dict[str, Any]) -> None:
        for event in answer["events"]:
            if event["type"] == "put" and not event["key"].startswith("$election/"):
                self.events.append((event["revision"], event["key"], event["value"].rstrip(PADDING)))
        self.revision = answer["revision"]
        self._told.set()

    async def reached(self, revision: int) -> bool:
        """Wait until all changes up to ``revision`` have been received. Return False on a timeout."""
        until = time.monotonic() + WAIT_S
        while self.revision <= revision:
            self._told.clear()
            try:
                await asyncio.wait_for(self._told.wait(), until - time.monotonic())
            except TimeoutError:
                return False
        return True
