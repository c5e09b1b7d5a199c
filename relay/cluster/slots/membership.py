"""Copies membership changes from Raft group 1 to the groups that store the shards (slots).

Operators change only the membership of group 1. The other groups follow, adding or removing one node at a time.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from twisted.logger import Logger

from relay.cluster.multiraft.manager import MultiRaft
from relay.config.cluster import MEMBERS
from relay.errors import RelayError

log = Logger()

REFERENCE_GROUP: Final = 1
"""The Raft group that the commands ``relay raft add``, ``promote`` and ``remove`` act on."""


def sync_membership(groups: MultiRaft, numbers: Iterable[int]) -> None:
    """Bring the membership of the given groups in line with group 1, one change at a time.

    Only a group's leader changes it. The leader of group 1 takes over those that a removed node leads.
    """
    reference = groups.groups[REFERENCE_GROUP].status()
    if reference.outgoing or not reference.voters:
        return

    desired = {*reference.voters, *reference.learners}
    for number in numbers:
        group = groups.groups[number]
        status = group.status()
        done = partial(_change_finished, groups, number)
        if reference.leader == groups.node and status.leader and status.leader not in desired:
            group.transfer(groups.node, done)  # A removed node may never learn of its removal from group 1.
            continue
        if not group.leading or status.outgoing:
            continue

        current = {*status.voters, *status.learners}
        # Non-voting members go last, so that their churn cannot delay the replacement of a voter.
        to_add = sorted(desired - current, key=lambda node: (node in MEMBERS, node))
        to_remove = sorted(current - desired, key=lambda node: (node in MEMBERS, node))
        to_promote = sorted(set(status.learners) & set(reference.voters))

        if to_add and to_add[0] not in MEMBERS:
            group.add_learner(to_add[0], done)
        elif to_promote:
            group.promote(to_promote[0], done)  # refused until it has caught up
        elif groups.node in to_remove:
            group.transfer(0, done)  # If the leader removed itself, writes would wait for an election timeout.
        elif to_remove and not (to_add and to_remove[0] in MEMBERS):
            group.remove(to_remove[0], done, force=True)  # group 1 has already checked the majority
        elif to_add:
            group.add_learner(to_add[0], done)


def _change_finished(groups: MultiRaft, number: int, members: object, error: RelayError | None) -> None:
    """Continue with the next change. A change that failed is retried at the next check."""
    if error is None:
        sync_membership(groups, [number])
    elif not error.temporary:
        log.info("changing the members of the cluster's histories: {error}", error=str(error))
