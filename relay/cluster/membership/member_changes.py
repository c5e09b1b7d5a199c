"""Carries out an operator's command to add, promote or remove a node.

Only Raft group 1 is changed directly, and the other groups follow it (see ``relay.cluster.slots.membership``). An
operator stops a node as soon as its removal has succeeded, so a command succeeds only once every group has followed.
If that takes too long, the command fails, and repeating it continues the wait.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

from twisted.internet import defer
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from relay.cluster.multiraft.group import GroupStatus, RaftGroup
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.raft.types import ConfState
from relay.cluster.slots.membership import REFERENCE_GROUP
from relay.config.cluster import MEMBER_CHANGE_S_MAX
from relay.errors import Conflict, RelayError, Unavailable
from relay.interfaces.raft import MemberChange
from relay.util.coroutines import as_deferred
from relay.util.node_ids import NodeId

CATCH_UP_S: Final = 3.0
"""The time in which a node that counts as caught up applies all that its groups have committed."""
POLL_S: Final = 0.05

_ROLE_AFTER: Final = {"add": "learner", "promote": "voter", "remove": ""}


class MemberChanges:
    """Changes the members of all of a cluster's Raft groups.

    Args:
        find_lagging_on: Runs ``find_lagging`` on another node.
        count_own_files_on: Asks a node how many stored files only it has.
        was_member: Returns whether a node has ever been a member.
    """

    def __init__(
        self,
        groups: MultiRaft,
        clock: IReactorTime,
        find_lagging_on: Callable[[NodeId, list[int]], Awaitable[list[int]]],
        count_own_files_on: Callable[[NodeId], Awaitable[int]],
        was_member: Callable[[NodeId], bool],
    ) -> None:
        self._groups = groups.groups
        self._clock = clock
        self._find_lagging_on = find_lagging_on
        self._count_own_files_on = count_own_files_on
        self._was_member = was_member

    async def change(self, change: MemberChange, node: NodeId, force: bool = False) -> ConfState:
        """Add, promote or remove ``node``, and return the new members. Raises ``RelayError``.

        This node must lead group 1, unless that group has already made the change.

        Args:
            force: Allows a removal that would lose the majority, or stored files.
        """
        deadline_s = self._clock.seconds() + MEMBER_CHANGE_S_MAX

        # 1. This node's replicas will show whether the groups have followed, so they must not be out of date.
        lagging = [] if force else await self.find_lagging(list(self._groups))
        if lagging:
            raise Unavailable(
                f"the Raft groups {_join(lagging)} have no leader, or this node lags behind in them or has left them; "
                "try again later, or ask another node"
            )

        # 2. Change group 1, unless an earlier attempt has done so.
        role = _ROLE_AFTER[change]
        reference = self._groups[REFERENCE_GROUP]
        is_stranger = change == "remove" and not self._was_member(node)
        if is_stranger or _role_in(reference.status(), node) != role:
            await self._change_reference(reference, change, node, force)

        # 3. Wait for the other groups.
        while unchanged := [number for number, group in self._groups.items() if _role_in(group.status(), node) != role]:
            if self._clock.seconds() >= deadline_s:
                raise Unavailable(
                    f"the change of node {node} has not reached the Raft groups {_join(unchanged)} yet; "
                    "stop no node, and repeat the command until it succeeds",
                    outcome="unknown",
                )
            await deferLater(self._clock, POLL_S)

        status = reference.status()
        return ConfState(status.voters, status.learners, status.outgoing)

    async def find_lagging(self, numbers: list[int]) -> list[int]:
        """Return those of the groups ``numbers`` in which this node does not catch up within ``CATCH_UP_S``."""
        checks = [defer.Deferred.fromCoroutine(self._catches_up(number)) for number in numbers]
        results = await defer.gatherResults(checks)
        return [number for number, has_caught_up in zip(numbers, results, strict=True) if not has_caught_up]

    async def _catches_up(self, number: int) -> bool:
        if number not in self._groups:
            return False
        try:
            await as_deferred(self._groups[number].read_index).addTimeout(CATCH_UP_S, self._clock)
        except RelayError, defer.TimeoutError:
            return False
        return True

    async def _change_reference(self, group: RaftGroup, change: MemberChange, node: NodeId, force: bool) -> None:
        if change == "add":
            await as_deferred(partial(group.add_learner, node))
        elif change == "remove":
            if not force:
                await self._require_no_own_files(node)
            await as_deferred(partial(group.remove, node, force=force))
        else:
            if group.leading and node in group.status().learners:
                await self._require_caught_up(node)
            await as_deferred(partial(group.promote, node))

    async def _require_no_own_files(self, node: NodeId) -> None:
        """Raise ``Conflict`` if ``node`` has stored files that its recipients could no longer fetch."""
        try:
            count = await self._count_own_files_on(node)
        except RelayError:
            return  # A node that is down serves no files, and must not keep itself from being replaced.
        if count:
            raise Conflict(
                f"only node {node} has {count} of the stored files; set files.directory to a volume that all nodes "
                "share and restart them, or stop that node first to give the files up"
            )

    async def _require_caught_up(self, node: NodeId) -> None:
        """Raise ``Conflict`` unless ``node`` has the data of every group. Writes may soon have to wait for its vote."""
        try:
            lagging = await self._find_lagging_on(node, list(self._groups))
        except RelayError as error:
            reason = f"it does not answer ({error})"
        else:
            if not lagging:
                return
            reason = f"it is still copying the Raft groups {_join(lagging)}"
        raise Conflict(f"node {node} has not caught up: {reason}; try again later", temporary=True)


def _role_in(status: GroupStatus, node: NodeId) -> str:
    """Return ``voter``, ``learner``, or "" if ``node`` is not a member."""
    if node in status.voters or node in status.outgoing:
        return "voter"
    return "learner" if node in status.learners else ""


def _join(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(numbers)))
