"""Finds out whether this node is a working part of its cluster.

    not a member yet ──added──▶ catching up ──every group confirmed by its leader──▶ working ──▶ removed
                                     ▲                                                  │
                                     └──── a leader is known again ◀── no majority ◀────┘

A node that cannot reach a majority of the voters still reports itself as ready for ``cluster.unready_after_s`` seconds.
An ordinary leader election therefore does not make it unready.

A node that starts is unready until it has caught up, with one exception. If it finds too few voters running, it gets
the same grace period, so that a process supervisor can start the nodes one at a time and wait for each to become ready.
``cluster.startup_grace: false`` removes the exception.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from relay.cluster.slots.membership import REFERENCE_GROUP
from relay.config.cluster import MEMBERS
from relay.interfaces.problems import Problem
from relay.util.node_ids import NodeId

if TYPE_CHECKING:
    from relay.cluster.multiraft.group import RaftGroup
    from relay.cluster.multiraft.manager import MultiRaft
    from relay.cluster.slots.manager import SlotManager
    from relay.errors import RelayError

REMOVED: Final = Problem("removed", "this node was removed from the cluster; stop it", unready=True)


class ClusterHealth:
    """Reports problems with this node's membership in the cluster.

    The kinds of problem are ``majority`` (no quorum), ``removed``, ``catching-up`` and ``divergence`` (the local
    key-value store has writes that the leader lacks).

    Call ``poll`` periodically.

    Args:
        founder: Whether this node is one of the voters that bootstrap the cluster.
        groups: Returns the Raft groups, or None until the cluster has bootstrapped.
        slots: The Raft groups for histories and queues, or None in a single-node cluster.
        absent: Returns the nodes that this one has failed to reach.
        is_reported_as_removed: Returns whether the other nodes know of a removal that this node's log lacks.
    """

    def __init__(
        self,
        node: NodeId,
        founder: bool,
        groups: Callable[[], MultiRaft | None],
        slots: SlotManager | None,
        absent: Callable[[], Collection[int]],
        now_s: Callable[[], float],
        unready_after_s: float,
        has_startup_grace: bool,
        is_reported_as_removed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._node = node
        self._was_member = founder
        self._get_groups = groups
        self._slots = slots
        self._get_absent_nodes = absent
        self._has_startup_grace = has_startup_grace
        self._is_reported_as_removed = is_reported_as_removed
        self._now_s = now_s
        self._unready_after_s = unready_after_s
        self._leaderless_since: dict[int, float] = {}
        self._confirming: set[int] = set()

    def poll(self) -> None:
        """Record which Raft groups have no leader, and ask the leaders whether this node has caught up."""
        groups = self._get_groups()
        now = self._now_s()
        if groups is None:
            leaderless = [REFERENCE_GROUP]
        else:
            leaderless = [group.number for group in groups.groups.values() if not group.leader]
        self._leaderless_since = {number: self._leaderless_since.get(number, now) for number in leaderless}

        if groups is not None and self._is_member(groups.groups[REFERENCE_GROUP]):
            self._was_member = True

        without_majority = self._leaderless_groups()
        for slot in self._slots or ():
            if slot.number in without_majority:
                slot.caught_up = False
            elif slot.group.leader and not slot.is_current and slot.number not in self._confirming:
                self._confirming.add(slot.number)
                slot.catch_up(partial(self._confirmation_ended, slot.number))

    def problems(self) -> Iterator[Problem]:
        """Yield the current problem, if there is one."""
        groups = self._get_groups()
        if groups is None:
            if self._leaderless_groups():
                message = "the cluster has not bootstrapped; start all founding voters, and check their links"
                yield Problem("majority", message, unready=True)
            elif not self._has_startup_grace:
                yield Problem("catching-up", "this node is waiting for the other founding voters", unready=True)
        elif self._is_reported_as_removed():
            yield REMOVED
        elif not self._is_member(groups.groups[REFERENCE_GROUP]):
            yield self._membership_problem(groups)
        elif groups.groups[REFERENCE_GROUP].forked:  # the slot groups report this themselves, and are rebuilt
            message = (
                "the key-value store has writes that the leader lacks, which happens if another node was started from "
                "an old copy of its data; replace this node"
            )
            yield Problem("divergence", message, unready=True)
        elif self._leaderless_groups():
            message = (
                f"there has been no majority for more than {self._unready_after_s:g} s, so durable writes are "
                "rejected; check that the other voters are running and reachable, and that this node was not removed"
            )
            yield Problem("majority", message, unready=True)
        elif not self._has_caught_up() and not self._is_in_startup_grace(groups.groups[REFERENCE_GROUP]):
            message = "histories and queues are still catching up with the other nodes; wait before you stop any node"
            if not groups.groups[REFERENCE_GROUP].leader:
                message = "this node has not heard from a leader yet; if this lasts, check that it was not removed"
            yield Problem("catching-up", message, unready=True)

    def lacks_majority(self) -> bool:
        """Return whether the group that all nodes share has had no leader for too long."""
        return REFERENCE_GROUP in self._leaderless_groups()

    def _membership_problem(self, groups: MultiRaft) -> Problem:
        if self._node in MEMBERS:
            message = "this member has not joined the cluster yet; if this lasts, check cluster.find and the voters"
        elif self._was_member:
            if not any(self._node in group.status().voters for group in groups.groups.values()):
                return REMOVED
            message = "this node is being removed, but still votes in some Raft groups; do not stop it yet"
        else:
            message = (
                f"this node is not a member of the cluster yet; add it with `relay raft member add {self._node}` and "
                "wait for it to catch up, or stop it if it was removed"
            )
        return Problem("catching-up", message, unready=True)

    def _is_member(self, group: RaftGroup) -> bool:
        status = group.status()
        if not status.voters:  # A founder has not applied the initial membership yet.
            return self._was_member
        return self._node in (*status.voters, *status.learners, *status.outgoing)

    def _leaderless_groups(self) -> list[int]:
        """Return the groups that have had no leader for too long."""
        groups = self._get_groups()
        cutoff = self._now_s() - self._unready_after_s
        return [
            number
            for number, since in self._leaderless_since.items()
            if since <= cutoff and (groups is None or not groups.groups[number].leader)
        ]

    def _has_caught_up(self) -> bool:
        if self._slots is None:
            return True
        return bool(self._slots.group_numbers) and all(slot.caught_up for slot in self._slots)

    def _is_in_startup_grace(self, group: RaftGroup) -> bool:
        """Return whether this node may report ready because the voters that it needs have yet to be started."""
        if group.leader or not self._has_startup_grace:
            return False
        voters = set(group.status().voters)
        running_voters = voters.difference(self._get_absent_nodes())
        return 2 * len(running_voters) <= len(voters)

    def _confirmation_ended(self, number: int, error: RelayError | None) -> None:
        """Finish a check of whether Raft group ``number`` has caught up, so that ``poll`` can start another if needed.

        The result is not recorded here, because the group sets its own ``caught_up`` attribute when the check succeeds.
        """
        self._confirming.discard(number)
