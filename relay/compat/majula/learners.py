"""Joins the Raft groups of linked Majula nodes as a learner.

A learner is a non-voting member that keeps a copy of the group's data. Reads use that local copy
(``protocol.learner``), and writes go to the group's leader. A Majula leader forgets its learners when it restarts.
relay therefore joins again whenever its copy has been out of date for ``majula.idle_timeout_s`` seconds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec
from twisted.internet import defer
from twisted.internet.interfaces import IReactorTime

from relay import errors
from relay.compat.majula.protocol import frames, packages
from relay.compat.majula.protocol.builtin_functions import decode_parameters
from relay.compat.majula.protocol.learner import NO_KEY, Index, Replica
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.packages import Args
from relay.compat.majula.protocol.remote_node import Request
from relay.core.sessions.internal_session import SEQ
from relay.wire.bodies import check_nesting
from relay.wire.message import Message

PROVIDER: Final = "raft"
LEADER_TIMEOUT_S: Final = 3
"""Majula's longest election timeout. A leader that has been silent for longer may no longer be the leader."""


class _Snapshot(msgspec.Struct):
    term: Index = 0
    last_applied: Index = 0
    state: dict[str, msgspec.Raw] | None = None


class _Result(msgspec.Struct):
    """The result of a ``raft`` function. A follower names the leader in ``redirect_to``."""

    success: bool = False
    redirect_to: str = ""
    message: str = ""
    snapshot: _Snapshot | None = None


class Learners:
    """The groups that relay has joined. Coroutines may raise ``RelayError``.

    Args:
        pull: Sends a call through the core and returns the reply.
        spawn: Runs a coroutine in the background.
    """

    def __init__(
        self,
        network: Network,
        clock: IReactorTime,
        pull: Callable[[Message], Awaitable[Message]],
        spawn: Callable[[Coroutine[Any, Any, None], str], None],
    ) -> None:
        self.joined: dict[str, Replica] = {}
        """Maps each joined group to the local copy that serves reads.

        While relay is rejoining a group, the old copy stays here, and the new copy is built in ``Network.replicas``.
        """
        self._network = network
        self._options = network.options
        self._clock = clock
        self._call_procedure = pull
        self._spawn = spawn
        self._joining: set[str] = set()

    async def join(self, group: str, fast: bool) -> None:
        """Join a group, and return once the copy is current. If ``fast`` is true, start from a snapshot."""
        if group in self.joined:
            return
        if group in self._joining:
            raise errors.Conflict(f"the node is already joining the group {group}")
        limit = self._options.started_max
        if len(self._joining.union(self.joined)) >= limit:
            raise errors.LimitExceeded(f"the node can join at most {limit} groups (majula.started_max)")
        self.joined[group] = await self._synchronize(group, fast)

    async def leave(self, group: str) -> None:
        """Delete the copy, and ask the leader to stop sending the log."""
        self.joined.pop(group, None)
        self._network.replicas.pop(group, None)
        await self._call_leader(group, "removeLearner")

    async def execute(self, action: str, group: str, key: str, value: object) -> Args:
        """Run ``get``, ``put`` or ``delete`` in a joined group.

        A Majula leader reports success without waiting for the write to be committed, so the write may still be lost.
        """
        replica = self.joined[group]
        if action == "get":
            if key not in replica.values:
                raise errors.Refused(NO_KEY)
            try:
                return {"value": check_nesting(msgspec.json.decode(replica.values[key]))}
            except frames.DECODE_ERRORS as error:
                raise errors.Refused(f"the value cannot be read: {error}") from None

        if replica.lag_s > LEADER_TIMEOUT_S:
            # A Majula follower would confirm the write and then lose it.
            raise errors.Unavailable(f"the group {group} has no known leader; try again later")
        result = await self._call(replica.leader, action, {"group": group, "key": key, "value": value})
        if not result.success:
            raise errors.Refused(f"{replica.leader} has not accepted the write: {result.message or 'no reason given'}")
        return {"message": result.message}

    def tick(self) -> None:
        """Leave any group that has grown too large, and rejoin any group whose local copy is out of date."""
        rejoin_interval_s = int(self._options.idle_timeout_s) + 1
        for group, replica in list(self.joined.items()):
            replica.tick()
            if replica.is_full:
                self._warn(group, self._too_large_error(group))
                del self.joined[group]
                self._abandon(group, replica.leader)
            elif replica.lag_s % rejoin_interval_s == 0 and group not in self._joining:
                self._spawn(self._rejoin(group, replica), "joining a Raft group")

        for group in self._joining:
            if group in self._network.replicas and self._network.replicas[group] is not self.joined.get(group):
                self._network.replicas[group].tick()

    def stop(self) -> None:
        """Leave all groups, because a Majula leader queues messages for an unreachable learner without limit."""
        self.joined.clear()
        for group, replica in list(self._network.replicas.items()):
            self._abandon(group, replica.leader)

    async def _rejoin(self, group: str, stale: Replica) -> None:
        try:
            replica = await self._synchronize(group, fast=True)
        except errors.RelayError as error:
            self._warn(group, error)
            if self.joined.get(group) is stale:
                self._network.replicas[group] = stale
        else:
            if self.joined.get(group) is stale:
                self.joined[group] = replica
            else:
                self._abandon(group, replica.leader)

    async def _synchronize(self, group: str, fast: bool) -> Replica:
        self._joining.add(group)
        try:
            snapshot = None
            if fast:
                _, result = await self._call_leader(group, "getStateSnapshot")
                snapshot = result.snapshot

            if snapshot is None:
                leader, _ = await self._call_leader(group, "addLearner")
            else:
                position = {"snapshot_index": snapshot.last_applied, "snapshot_term": snapshot.term}
                leader, _ = await self._call_leader(group, "addLearnerWithSnapshot", **position)
            return await self._catch_up(group, leader, snapshot or _Snapshot())
        finally:
            self._joining.discard(group)

    async def _catch_up(self, group: str, leader: str, snapshot: _Snapshot) -> Replica:
        caught_up: defer.Deferred[None] = defer.Deferred()

        def on_current() -> None:
            if not caught_up.called:
                caught_up.callback(None)

        state = {key: bytes(value) for key, value in (snapshot.state or {}).items()}
        replica = Replica(leader, snapshot.last_applied, state, self._options.learner_bytes_max, on_current)
        self._network.replicas[group] = replica
        try:
            await caught_up.addTimeout(self._options.call_timeout_s, self._clock)
        except defer.TimeoutError:
            self._abandon(group, replica.leader)
            if replica.is_full:
                raise self._too_large_error(group) from None
            raise errors.Unavailable(
                f"the log of the group {group} did not arrive in time (majula.call_timeout_s); if it is larger than "
                "limits.frame_bytes_max, join with fast sync"
            ) from None
        return replica

    async def _call_leader(self, group: str, function: str, **params: object) -> tuple[str, _Result]:
        """Call the nodes that announce ``group`` until one accepts. Return that node and its result."""
        nodes = [node for node, member in self._network.remote_nodes.items() if group in member.groups]
        if not nodes:
            raise errors.Refused(f"raft group {group} does not exist: no linked node announces it")

        params |= {"group": group, "learner_id": self._options.node}
        last_error = ""
        while nodes:
            node = nodes.pop(0)
            try:
                result = await self._call(node, function, params)
            except errors.RelayError as error:
                last_error = f"{node}: {error}"
                continue
            if result.success:
                return node, result
            if result.redirect_to in nodes:  # try the leader next
                nodes.remove(result.redirect_to)
                nodes.insert(0, result.redirect_to)
        raise errors.Unavailable(f"{function} has failed in the group {group}: {last_error or 'it has no leader'}")

    async def _call(self, node: str, function: str, params: Args) -> _Result:
        reply = await self._call_procedure(packages.build_call(self._options, node, PROVIDER, function, params, SEQ))
        try:
            return decode_parameters(reply.body, _Result)
        except errors.BadBody as error:
            raise errors.Refused(f"the result of {function} is invalid: {error}") from None

    def _abandon(self, group: str, leader: str) -> None:
        """Stop following a group, and notify its leader without waiting for the response."""
        self._network.replicas.pop(group, None)
        params = msgspec.json.encode({"group": group, "learner_id": self._options.node})
        request = Request("removeLearner", msgspec.Raw(params))
        self._network.send(leader, frames.json_frame(frames.REQUEST, request, PROVIDER, next(self._network.invoke_ids)))

    def _too_large_error(self, group: str) -> errors.Full:
        limit = self._options.learner_bytes_max
        return errors.Full(f"the group {group} exceeds {limit} bytes (majula.learner_bytes_max)")

    def _warn(self, group: str, error: errors.RelayError) -> None:
        self._network.host.setting.warn(f"majula group {group}", f"majula: cannot follow a Raft group: {error}")
