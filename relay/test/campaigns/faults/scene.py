"""One round of the fault campaign: inject a fault while clients write, repair it, and check the results."""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from http import HTTPStatus
from typing import Final

from relay.cli.raft_run import call_raft
from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.campaigns.faults.canaries import Canaries
from relay.test.campaigns.faults.clients import LOOK_S, ONCE, WAIT_S, cancel
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.keys import Keys
from relay.test.campaigns.faults.messages import Messages
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.support.faults.network import Network
from relay.test.support.polling import holds_within
from relay.test.support.servers.server_process import ServerProcess

BEFORE_S: Final = (0.2, 0.5)
"""The minimum and maximum duration of the traffic before the fault."""
SILENCE_S: Final = 5.0
"""A fault that leaves no majority is repaired after this time, because nothing can be acknowledged while it lasts."""
ACTING_S: Final = 3.0
"""The longest time for which a fault is prolonged so that the workloads can make their changes."""
SYNCS: Final = "fsync,fdatasync,sync_file_range"


class Strace:
    """Injects errors or delays into the sync system calls of a running node. ``detach`` counts them in ``injected``."""

    def __init__(self, node: ServerProcess, what: str) -> None:
        self.injected = 0
        self._node = node
        self._what = what
        self._file = node.folder / "trace"
        self._process: asyncio.subprocess.Process | None = None

    async def attach(self) -> None:
        """Start strace on the node's process."""
        node = self._node
        assert node.process is not None
        self._file.unlink(missing_ok=True)
        self._process = await asyncio.create_subprocess_exec(
            "strace",
            "-f",
            "-q",
            "-o",
            str(self._file),
            "-e",
            f"trace={SYNCS}",
            "-e",
            f"inject={SYNCS}:{self._what}",
            "-p",
            str(node.process.pid),
            stderr=asyncio.subprocess.DEVNULL,
        )

    def count(self) -> int:
        """Return the number of system calls that have been failed or delayed so far."""
        text = self._file.read_text("utf-8", "replace") if self._file.exists() else ""
        return text.count("(INJECTED)") + text.count("(DELAYED)")

    async def detach(self) -> None:
        """Stop strace, and set ``injected``."""
        process = self._process
        assert process is not None
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
        self.injected = self.count()
        self._file.unlink(missing_ok=True)


class Scene:
    """The servers, clients and helpers that a fault uses. ``leader`` and ``follower`` are as of the round's start."""

    def __init__(
        self, deployment: Deployment, workloads: dict[str, Workload], dice: random.Random, leader: int
    ) -> None:
        self.deployment = deployment
        self.workloads = workloads
        self.keys: Keys | None = workloads.get("keys")
        self._key_workloads = [workload for workload in workloads.values() if isinstance(workload, Keys)]
        self.messages: Messages | None = workloads.get("messages")
        self.dice = dice
        self.leader = deployment.nodes[leader]
        self.follower = dice.choice(deployment.others(leader) or [self.leader])
        self.actions: list[asyncio.Task[None]] = []
        self.problems: list[str] = []
        self.began_s = 0.0
        self.struck_s = 0.0
        self.injected = 0
        self.takeovers_s: list[float] = []
        self.cleanups: list[Callable[[], Awaitable[None]]] = []
        """Called after the round's checks."""

    @property
    def network(self) -> Network:
        """The network between the nodes."""
        assert self.deployment.network is not None, "this fault needs network namespaces"
        return self.deployment.network

    def victim(self, role: str) -> FaultNode:
        """Return the server with ``role``, which is ``leader``, ``follower`` or ``redis``."""
        if role == "redis":
            return self.deployment.redis.primaries[self.deployment.choose_shard()]
        return self.leader if role == "leader" else self.follower

    async def before(self) -> None:
        """Let the traffic run for a moment without a fault."""
        await asyncio.sleep(self.dice.uniform(*BEFORE_S))

    def strike(self, fault: Callable[[], object]) -> None:
        """Call ``fault``, and record when. It is synchronous, so no client starts a request while it runs."""
        self.began_s = time.monotonic()
        fault()
        self.struck_s = time.monotonic()

    async def hold(self, *, hold_s: float | None = None, lasting_s: float = SILENCE_S) -> None:
        """Keep the fault in place until writes and publications are acknowledged again, or for at most ``lasting_s``.

        Once the other nodes have taken over, the workloads make their changes. If writes have recovered, the fault
        lasts a further ``hold_s``, which is random by default.
        """
        probes = [asyncio.create_task(self.keys.probe(self.struck_s))] if self.keys else []
        await holds_within(lasting_s, self.has_recovered, interval_s=LOOK_S)
        await cancel(probes)
        await asyncio.sleep(self.struck_s + self.deployment.takeover_s - time.monotonic())
        await self.act()
        if self.has_recovered():
            await asyncio.sleep(self.dice.uniform(0.0, self.deployment.options.hold) if hold_s is None else hold_s)

    async def act(self) -> None:
        """Start the workloads' changes, once per round, and wait until at most one site is still busy with them."""
        if not self.actions:
            self.actions = [asyncio.create_task(self._act_at(site)) for site in SITES]
            await holds_within(ACTING_S, lambda: sum(not action.done() for action in self.actions) <= 1)

    async def _act_at(self, site: int) -> None:
        await asyncio.gather(*(workload.act(site) for workload in self.workloads.values()))

    def has_recovered(self) -> bool:
        """Return whether writes and publications that were sent after the fault have been acknowledged."""
        return all(workload.recovered_s(self.struck_s) is not None for workload in self.workloads.values())

    def recovery_times_s(self) -> dict[str, list[float]]:
        """Return the times until a write, a publication to every channel, each recovery and each takeover."""
        if self.keys is None or self.messages is None or not self.has_recovered():
            return {}
        return {
            "write": [self.keys.recovered_s(self.struck_s) - self.began_s],
            "publish": [self.messages.recovered_s(self.struck_s) - self.began_s],
            "back": [seconds for follower in self.messages.followers for seconds in follower.back_s],
            "takeover": self.takeovers_s,
        }

    @contextlib.contextmanager
    def network_fault(self, fault: Callable[[], object]) -> Iterator[None]:
        """Strike with ``fault``, and repair the network at the end of the ``with`` block."""
        self.strike(fault)
        try:
            yield
        finally:
            self.deployment.mend()

    async def wait(self, condition: Callable[[], bool], problem: str, *, look_s: float = LOOK_S) -> bool:
        """Poll ``condition`` every ``look_s`` seconds. On a timeout, record ``problem`` and return False."""
        if await holds_within(WAIT_S, condition, interval_s=look_s):
            return True
        self.problems.append(problem)
        return False

    async def stop(self, node: FaultNode) -> None:
        """Stop a node with SIGTERM."""
        node.signal(signal.SIGTERM)
        await self.stopped(node)

    async def stopped(self, node: FaultNode) -> None:
        """Wait for a node that has received SIGTERM, which must exit with 0."""
        status = await node.ended()
        if status != 0:
            self.problems.append(f"node {node.node} exited with status {status} after SIGTERM")
            node.kill()

    def check_sessions(self) -> None:
        """Report each subscriber that has needed a new session in this round."""
        self.problems += [
            f"{follower.name} has lost its session" for follower in self.messages.followers if follower.new_sessions
        ]

    async def restart(self, node: FaultNode, environment: dict[str, str]) -> None:
        """Stop a node, and start it with these additional environment variables."""
        await self.stop(node)
        await self.start(node, environment)

    async def start(self, node: FaultNode, environment: dict[str, str]) -> None:
        """Start a node with these additional environment variables."""
        node.environment = environment
        node.start()
        await self.wait(partial(self.deployment.status, node.node), f"node {node.node} does not start")
        await self.deployment.leader()

    async def unready(self, node: FaultNode) -> None:
        """Wait until a node that is cut off fails ``/readyz``."""

        async def is_unready() -> bool:
            status, _ = await node.get("/readyz")
            return status == HTTPStatus.SERVICE_UNAVAILABLE

        await self.wait(is_unready, f"node {node.node} stays ready while it is cut off", look_s=0.5)

    async def reports(self, node: FaultNode, kind: str) -> None:
        """Wait until a node reports a problem of this kind."""
        until = time.monotonic() + WAIT_S
        while not await node.metric("relay_problems", f'kind="{kind}"'):
            if time.monotonic() > until:
                self.problems.append(f"node {node.node} does not report a {kind} problem")
                return
            await asyncio.sleep(4 * LOOK_S)

    async def verify(self, canaries: Canaries, node: FaultNode) -> None:
        """Check the canaries' histories and keys on every node, and their queues with ``node`` as the leader."""
        await self.deployment.healthy()
        for server in self.deployment.nodes.values():
            self.problems += await canaries.check(server)
        await self.deployment.lead(node)
        self.problems += await canaries.consume(node)

    async def refuses(self, node: FaultNode, *words: str) -> None:
        """Start ``node``, and check that it logs one of ``words`` and exits with a non-zero status."""
        at = len(node.log)
        node.start()
        status = await node.ended()
        new_log = node.log[at:]
        if not status:
            self.problems.append(f"node {node.node} did not end by itself, though {words[0]!r}")
            node.kill()
        elif status < 0 or not any(word in new_log for word in words):
            self.problems.append(f"node {node.node} ended with status {status} and said {new_log[-300:]!r}")

    async def replace(self, node: FaultNode) -> None:
        """Replace a node that must not rejoin: add a learner with a new ID, promote it, and remove the old node."""
        cluster = self.deployment
        others = [other.node for other in cluster.others(node.node)]
        cluster.nodes.pop(node.node)
        cluster.retired.append(node)
        for keys in self._key_workloads:
            await keys.leave(node.node)
        new = await cluster.add(max(node.node, *others) + 1)
        new.start()
        await self.ask_leader(others, "member_add", new.node)
        await self.ask_leader(others, "member_promote", new.node)
        # The new voter leads no group yet, so the others may hand this one to it.
        await self.ask_leader([*others, new.node], "member_remove", node.node)
        cluster.voters = {*others, new.node}
        await cluster.leader()
        until = time.monotonic() + WAIT_S
        while not await cluster.followed():  # until then the next fault may leave a group without its majority
            if time.monotonic() > until:
                self.problems.append(f"not all groups have node {new.node} in the place of node {node.node}")
                break
            await asyncio.sleep(4 * LOOK_S)
        for keys in self._key_workloads:
            await keys.join(new.node)

    async def ask_leader(self, nodes: list[int], name: str, node: int) -> None:
        """Send the request ``name`` about ``node`` to the leader of ``nodes``, retrying while it is rejected."""
        until = time.monotonic() + WAIT_S
        error = "no leader"
        while time.monotonic() < until:
            try:
                leader = await self.deployment.leader(*nodes)
                if name == "transfer" and leader == node:
                    return  # the other nodes have already made it the leader while rebalancing
                client = await connect(self.deployment.nodes[leader].url, options=ONCE)
                try:
                    await call_raft(client, name, node=node)
                    return
                finally:
                    await client.close()
            except RelayError as refused:
                error = str(refused)
                if "is not a member" in error:
                    return  # an earlier attempt succeeded, but its response was lost
            await asyncio.sleep(LOOK_S)
        self.problems.append(f"{name} {node}: {error}")
