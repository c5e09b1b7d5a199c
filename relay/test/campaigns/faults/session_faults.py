"""Faults that concern sessions: migration during leader changes, and revocation during faults."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import time
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import jwt

from relay.client.aio import Client, connect
from relay.core.auth.revocation_sync import SWEEP_S
from relay.errors import RelayError, Unauthenticated, Unavailable
from relay.test.campaigns.faults.clients import ONCE, WAIT_S, cancel, patiently
from relay.test.campaigns.faults.messages import Follower
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.settings import JWT_SECRET
from relay.test.support.faults.settable_clock import SteppedClock

MIGRATIONS: Final = 8
MIGRATION_DELAY_S: Final = 0.03
"""A client reconnects within this time of a leader change."""
RETRY_S: Final = 0.5
SLOW_CLOCK_S: Final = 600


class Switch:
    """A proxy on a Unix socket that can cut its client off and send it to another node, as a load balancer might."""

    def __init__(self, path: Path, node: FaultNode) -> None:
        self.url = f"unix:{path}"
        self.node = node
        self._path = path
        self._pipes: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Start listening."""
        self._server = await asyncio.start_unix_server(self._accept, self._path)

    async def point_at(self, node: FaultNode) -> None:
        """Close the current connection, and forward the next one to ``node``."""
        self.node = node
        await cancel(self._pipes)

    async def close(self) -> None:
        """Stop listening, and close the connection."""
        assert self._server is not None
        self._server.close()
        await cancel(self._pipes)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            node_reader, node_writer = await asyncio.open_unix_connection(self.node.folder / "socket")
        except OSError:
            writer.close()
        else:
            self._pipes.add(asyncio.create_task(_pipe(reader, node_writer)))
            self._pipes.add(asyncio.create_task(_pipe(node_reader, writer)))


async def _pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


async def migrations(scene: Scene, *, kill: bool) -> None:
    """Move a session that publishes, subscribes and consumes from node to node while the leaders change.

    With ``kill``, the leader dies during the first move, and the session alternates between the other nodes. Otherwise
    all groups are transferred during each move. Its node never fails, so the session must survive. The MQTT
    subscribers move at the same times.
    """
    nodes = scene.deployment.others(scene.leader.node) if kill else list(scene.deployment.nodes.values())
    switch = Switch(scene.deployment.folder / "switch", nodes[0])
    await switch.open()
    scene.cleanups.append(switch.close)
    migrant = await scene.messages.add_migrant(switch.url)
    scene.strike(scene.leader.kill if kill else lambda: None)
    for _ in range(MIGRATIONS):
        await scene.workloads["mqtt"].move_subscribers()
        leader = scene.dice.choice(nodes)
        transfers = [] if kill else [scene.deployment.transfer(group, leader.node) for group in scene.deployment.groups]
        target = scene.dice.choice([node for node in nodes if node is not switch.node])
        await asyncio.gather(_migrate(scene, migrant, switch, target), *transfers)
    await scene.hold()
    if migrant.new_sessions:
        scene.problems.append(f"{migrant.name} lost its session {migrant.new_sessions} times")


async def _migrate(scene: Scene, migrant: Follower, switch: Switch, target: FaultNode) -> None:
    await asyncio.sleep(scene.dice.uniform(0, MIGRATION_DELAY_S))
    before = migrant.connections
    await switch.point_at(target)
    await scene.wait(lambda: migrant.connections > before, f"{migrant.name} cannot reach node {target.node}")
    scene.injected += 1


class Token:
    """A JWT with an ID and a user of its own, and the sessions that have logged in with it."""

    def __init__(self, expires_in_s: int = 7200) -> None:
        self.id = secrets.token_hex(8)
        self._expires_at = int(time.time()) + expires_in_s
        self._text = jwt.encode(
            {"sub": self.id, "jti": self.id, "exp": self._expires_at}, jwt.Key.load(JWT_SECRET, "HS256")
        )
        self._sessions: dict[int, Client] = {}

    async def log_in(self, nodes: Iterable[FaultNode]) -> None:
        """Open a session on each node."""
        for node in nodes:
            self._sessions[node.node] = await connect(node.url, token=self._text, options=ONCE)

    async def revoke(self, node: FaultNode) -> None:
        """Revoke the token through ``node``. Raises ``RelayError``."""
        async with await connect(node.url, options=ONCE) as client:
            request = {"token": self.id, "expires_at": self._expires_at}
            await client.pull("$admin.token.revoke", request, timeout_s=WAIT_S)

    async def accepted_by(self, nodes: Iterable[FaultNode]) -> set[int]:
        """Return the nodes that accept a new login."""
        serving = set()
        for node in nodes:
            with suppress(Unauthenticated):
                await (await patiently(partial(connect, node.url, token=self._text, options=ONCE))).close()
                serving.add(node.node)
        return serving

    async def served_by(self) -> set[int]:
        """Return the nodes on which a session from ``log_in`` still works."""
        serving = set()
        for node, client in self._sessions.items():
            with suppress(RelayError):
                await client.publish("probe", b"")
                serving.add(node)
        return serving

    async def close(self) -> None:
        """Close the sessions."""
        await asyncio.gather(*(session.close() for session in self._sessions.values()))


def revocation_problems(nodes: set[int], revoked: Mapping[str, set[int]], control: set[int]) -> list[str]:
    """Return the problems, given the nodes on which each revoked token and a valid one work."""
    problems = [f"the token {name} still works on nodes {sorted(where)}" for name, where in revoked.items() if where]
    if control != nodes:
        problems.append(f"a token that was not revoked does not work on nodes {sorted(nodes - control)}")
    return problems


async def revocations(scene: Scene) -> None:
    """Revoke a token on each side of a partition. Once it heals, neither may work anywhere."""
    nodes = list(scene.deployment.nodes.values())
    isolated = scene.dice.choice(nodes)
    majority = scene.deployment.others(isolated.node)
    on_majority, on_minority, control = tokens = Token(), Token(), Token()
    for token in tokens:
        scene.cleanups.append(token.close)
        await token.log_in(nodes)

    async def revoke_on_minority() -> None:
        try:
            await on_minority.revoke(isolated)
        except RelayError as error:
            if error.outcome == "not_done":
                scene.problems.append(f"a revocation that takes effect was reported as not done: {error!r}")
        else:
            scene.problems.append(f"node {isolated.node} confirmed a revocation without a majority")

    with scene.network_fault(partial(scene.deployment.cut, isolated)):
        await asyncio.gather(patiently(partial(on_majority.revoke, majority[0])), revoke_on_minority(), scene.hold())
    scene.injected += 2
    revoked = {"revoked by the majority": on_majority, "revoked by the minority": on_minority}
    until_s = time.monotonic() + WAIT_S
    while True:
        works = {name: await token.served_by() or await token.accepted_by(nodes) for name, token in revoked.items()}
        valid = await control.served_by() & await control.accepted_by(nodes)
        problems = revocation_problems(set(scene.deployment.nodes), works, valid)
        if not problems or time.monotonic() > until_s:
            scene.problems += problems
            await control.close()  # The presence workload expects no other user to be online.
            return
        await asyncio.sleep(RETRY_S)


async def logins_without_redis(scene: Scene) -> None:
    """Cut a node off until it is unready. It must still admit guests, but not a token that is revoked meanwhile."""
    node = scene.follower
    token = Token()
    with scene.network_fault(partial(scene.deployment.cut, node)):
        await scene.hold()
        await patiently(partial(token.revoke, scene.leader))
        await scene.unready(node)
        with suppress(Unavailable):
            await token.log_in([node])
            scene.problems.append(f"node {node.node} accepts a revoked token while it is cut off")
        try:
            await (await connect(node.url, options=ONCE)).close()
        except RelayError as error:
            scene.problems.append(f"node {node.node} refuses a guest while it is cut off: {error!r}")
    await token.close()


async def revocations_with_slow_clock(scene: Scene) -> None:
    """Revoke a token that has expired by Redis's clock, and then start a new node by whose clock it has not."""
    node = scene.follower
    revoked, control = Token(-SLOW_CLOCK_S // 2), Token(-SLOW_CLOCK_S // 2)
    await scene.stop(node)
    shutil.rmtree(node.data)
    await patiently(partial(revoked.revoke, scene.leader))
    scene.strike(partial(SteppedClock(node.folder).set, -SLOW_CLOCK_S))
    await scene.hold(hold_s=SWEEP_S + 2)  # The other nodes look for expired revocations meanwhile.

    scene.deployment.clocks_may_be_wrong = True
    await scene.start(node, {"PYTHONPATH": str(node.folder)})
    await scene.reports(node, "clock")
    works = {"revoked before the node started": await revoked.accepted_by([node])}
    scene.problems += revocation_problems({node.node}, works, await control.accepted_by([node]))
    await scene.restart(node, {})
