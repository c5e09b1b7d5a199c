"""Schema of ``cluster.status``, and the checks that find problems by comparing every node's view of the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Final, Self

from msgspec import structs

from relay.admin.schema.base import NODE, FromNodes, Operation, Reply, Request, field
from relay.admin.schema.cluster import ClusterShown, GroupSeen
from relay.admin.schema.node import NodeProblem

KEYS: Final = 1
"""The number of the Raft group that defines the cluster's membership. All other groups copy its list of members."""
BEHIND_MAX: Final = 1000
"""The largest replication lag, in log entries, that still counts as healthy.

It is not zero because some entries are always in flight during writes.
"""


class AskStatus(Request, frozen=True, kw_only=True):
    """Request for a health check of the whole cluster."""


class NodeHealth(Reply, frozen=True, kw_only=True):
    """A node's readiness, problems and resource usage, including all of its workers."""

    state: Annotated[str, field(1, "ready, starting, draining or unready; empty: an older version")] = ""
    problems: Annotated[tuple[NodeProblem, ...], field(2, "its current problems")] = ()
    version: Annotated[str, field(3, "version of relay")] = ""
    uptime_s: Annotated[int, field(4, "seconds since it started")] = 0
    sessions: Annotated[int, field(5, "sessions, including disconnected ones")] = 0
    resident_bytes: Annotated[int, field(6, "resident memory")] = 0
    disk_free_bytes: Annotated[int, field(7, "free space on the file system of the data directory")] = 0
    disk_total_bytes: Annotated[int, field(8, "size of that file system; 0: unknown")] = 0


class View(Reply, frozen=True, kw_only=True):
    """One node's view of the cluster."""

    node: Annotated[str, NODE] = ""
    sees: Annotated[ClusterShown, field(1, "its reply to `cluster.show`")]
    health: Annotated[NodeHealth, field(2, "its own state")] = NodeHealth()


class ClusterStatus(FromNodes, frozen=True, kw_only=True):
    """The health of the cluster."""

    well: Annotated[bool, field(1, "true: no problems were found")] = False
    troubles: Annotated[tuple[str, ...], field(2, "a description of each problem")] = ()
    views: Annotated[tuple[View, ...], field(3, "each node's view of the cluster", "all")] = ()

    def finalized(self) -> Self:
        """Check the merged views and fill in ``well`` and ``troubles``."""
        views = {each.node: each.sees for each in self.views}
        silent = [f"node {each.node} does not answer: {each.why}" for each in self.missing]
        reported = [
            f"node {view.node}: {each.message}" if view.node else each.message
            for view in self.views
            for each in view.health.problems
        ]
        found = tuple(dict.fromkeys([*silent, *reported, *_link_problems(views), *_all_group_problems(views)]))
        return structs.replace(self, well=not found, troubles=found)


def _link_problems(views: dict[str, ClusterShown]) -> Iterator[str]:
    for node, view in views.items():
        seen = {each.node: each for each in view.nodes}
        for other in views.keys() - {node}:
            link = seen.get(other)
            if link is None or not link.up:
                yield f"node {node} does not reach node {other}"
            elif link.via and link.address:
                yield f"node {node} has no direct link to node {other}: messages go through {_join(link.via)}"


def _all_group_problems(views: dict[str, ClusterShown]) -> Iterator[str]:
    """Yield a description of each problem with the Raft groups.

    Every node's view is checked, because each node uses its own list of members to count votes.
    """
    groups = {node: {each.group: each for each in view.groups} for node, view in views.items()}
    keys = max((each[KEYS] for each in groups.values() if KEYS in each), key=lambda each: each.applied, default=None)
    numbers = {number for each in groups.values() for number in each}
    for node, view in views.items():
        if view.by != "cluster":
            continue
        if keys is None or not view.begun:
            yield f"node {node} has not bootstrapped: it is waiting for the other founding voters"
        elif node not in (*keys.voters, *keys.learners):
            yield f"node {node} is running but is not a member of the cluster: it was removed, or not added yet"
        else:
            if missing := sorted(numbers - groups[node].keys()):
                yield f"node {node} does not have the groups {_join(missing)} yet"
            for group in groups[node].values():
                yield from _group_problems(node, group, keys)
    for number in sorted(numbers):
        copies = {node: each[number] for node, each in groups.items() if number in each}
        committed = max(each.committed for each in copies.values())
        for node, copy in copies.items():
            if committed - copy.applied > BEHIND_MAX:
                yield f"node {node} is {committed - copy.applied} entries behind in group {number}"


def _group_problems(node: str, group: GroupSeen, keys: GroupSeen) -> Iterator[str]:
    where = f"group {group.group} on node {node}"
    if not group.voters:
        yield f"{where} is waiting for its first snapshot"
        return
    if not group.leader:
        yield f"{where} has no leader and cannot accept writes"
    if replaced := sorted({*group.voters, *group.outgoing} - set(keys.voters)):
        yield f"{where} still counts node {_join(replaced)}, which is no longer a voter: do not stop another node yet"
    if new := sorted(set(keys.voters) - set(group.voters)):
        yield f"{where} does not count the voter {_join(new)} yet: do not stop another node yet"


def _join(numbers: Iterable[object]) -> str:
    return ", ".join(map(str, numbers))


STATUS: Final = Operation(
    name="cluster.status",
    about="Check all nodes, their links and their Raft groups, and report any problems.",
    request=AskStatus,
    reply=ClusterStatus,
    permission="read",
    repeatable=True,
    nodes="primaries",
)
