"""One round of the fault campaign: inject a fault while clients write, repair it, and check the results."""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Final

from relay.cli.raft_run import call_raft
from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.campaigns.faults.canaries import Canaries
from relay.test.campaigns.faults.keys import Traffic
from relay.test.campaigns.faults.messages import Messages
from relay.test.campaigns.faults.raft_cluster import GROUPS, LOOK_S, ONCE, WAIT_S, FaultCluster, FaultNode
from relay.test.support.faults.network import Network
from relay.test.support.polling import holds_within

BEFORE_S: Final = (0.2, 0.5)
"""The minimum and maximum duration of the traffic before the fault."""
SILENCE_S: Final = 5.0
"""A fault that leaves no majority is repaired after this time, because nothing can be acknowledged while it lasts."""
SYNCS: Final = "fsync,fdatasync,sync_file_range"


class Strace:
    """Injects errors or delays into the sync system calls of a running node. ``detach`` counts them in ``injected``."""

    def __init__(self, node: FaultNode, what: str) -> None:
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
    """The cluster, clients and helpers that a fault uses. ``leader`` and ``follower`` are as of the round's start."""

    def __init__(
        self,
        cluster: FaultCluster,
        traffic: Traffic,
        messages: Messages,
        dice: random.Random,
        leader: int,
        hold_s: float,
    ) -> None:
        self.cluster = cluster
        self.traffic = traffic
        self.messages = messages
        self.dice = dice
        self.hold_s = hold_s  # how long a fault lasts at most once writes are acknowledged again
        self.leader = cluster.nodes[leader]
        self.follower = dice.choice(cluster.others(leader))
        self.problems: list[str] = []
        self.began_s = 0.0
        self.struck_s = 0.0
        self.injected = 0
        self.cleanups: list[Callable[[], Awaitable[None]]] = []
        """Called after the round's checks."""

    @property
    def network(self) -> Network:
        """The network between the nodes."""
        assert self.cluster.network is not None, "this fault needs network namespaces"
        return self.cluster.network

    def victim(self, role: str) -> FaultNode:
        """Return the node with ``role``, which is ``leader`` or ``follower``."""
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

        If writes have recovered, wait a further ``hold_s``, which is random by default.
        """
        probing = asyncio.create_task(self.traffic.probe(self.struck_s))
        until = time.monotonic() + lasting_s
        while time.monotonic() < until:
            if self.recovered_s() is not None and self.published_s() is not None:
                break
            await asyncio.sleep(0.01)
        probing.cancel()
        if self.recovered_s() is not None:
            await asyncio.sleep(self.dice.uniform(0.0, self.hold_s) if hold_s is None else hold_s)

    def recovered_s(self) -> float | None:
        """Return the seconds from the fault until a write sent after it was acknowledged, or None if none was."""
        recovered_s = self.traffic.record.recovered_s(self.struck_s)
        return None if recovered_s is None else recovered_s - self.began_s

    def published_s(self) -> float | None:
        """Return the seconds from the fault until the slowest Raft group acknowledged a new publication, or None."""
        recovered_s = self.messages.recovered_s(self.struck_s)
        return None if recovered_s is None else recovered_s - self.began_s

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
        node.environment = environment
        node.start()
        await self.cluster.leader()

    async def lead(self, node: FaultNode) -> None:
        """Make a node the leader of every group. The nodes spread the leadership out again after a while."""
        until = time.monotonic() + WAIT_S
        for group in GROUPS:
            while not await self.cluster.transfer(group, node.node):
                if time.monotonic() > until:
                    raise TimeoutError(f"node {node.node} does not become the leader of group {group}")
                await asyncio.sleep(LOOK_S)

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
        await self.cluster.healthy()
        for server in self.cluster.nodes.values():
            self.problems += await canaries.check(server)
        await self.lead(node)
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
        cluster = self.cluster
        traffic = self.traffic
        others = [other.node for other in cluster.others(node.node)]
        cluster.nodes.pop(node.node)
        cluster.retired.append(node)
        await traffic.leave(node.node)
        new = cluster.add(max(node.node, *others) + 1)
        new.start()
        await self.ask_leader(others, "member_add", new.node)
        await self.ask_leader(others, "member_promote", new.node)
        await self.ask_leader(others, "member_remove", node.node)
        cluster.voters = {*others, new.node}
        await cluster.leader()
        until = time.monotonic() + WAIT_S
        while not await cluster.followed():  # until then the next fault may leave a group without its majority
            if time.monotonic() > until:
                self.problems.append(f"not all groups have node {new.node} in the place of node {node.node}")
                break
            await asyncio.sleep(4 * LOOK_S)
        traffic.urls[new.node] = new.url
        await traffic.join(new.node)

    async def ask_leader(self, nodes: list[int], name: str, node: int) -> None:
        """Send the request ``name`` about ``node`` to the leader of ``nodes``, retrying while it is rejected."""
        until = time.monotonic() + WAIT_S
        error = "no leader"
        while time.monotonic() < until:
            try:
                leader = await self.cluster.leader(*nodes)
                if name == "transfer" and leader == node:
                    return  # the other nodes have already made it the leader while rebalancing
                client = await connect(self.cluster.nodes[leader].url, options=ONCE)
                try:
                    await call_raft(client, name, node=node)
                    return
                finally:
                    await client.close()
            except RelayError as refused:
                error = str(refused)
                if "is a member" in error or "is not a learner" in error or "is not a member" in error:
                    return  # an earlier attempt succeeded, but its response was lost
            await asyncio.sleep(LOOK_S)
        self.problems.append(f"{name} {node}: {error}")
