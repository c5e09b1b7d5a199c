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
ADVISORY_KINDS: Final = ("application", "capacity", "dropped", "durability", "threads")
"""The kinds of problem that are listed, but leave the cluster well.

They can last while all nodes work, and scripts wait for ``well`` before they restart the next node.
"""
_REDUCED_TOLERANCE: Final = "writes may stop if a node fails now"
"""What it means for users that a group lacks one of its replicas."""


class AskStatus(Request, frozen=True, kw_only=True):
    """Request for a health check of the whole cluster."""


class NodeHealth(Reply, frozen=True, kw_only=True):
    """A node's readiness, problems and resource usage, including all of its workers."""

    state: Annotated[str, field(1, "ready, starting, draining or unready; empty: not reported")] = ""
    problems: Annotated[tuple[NodeProblem, ...], field(2, "its current problems")] = ()
    version: Annotated[str, field(3, "version of relay")] = ""
    uptime_s: Annotated[int, field(4, "seconds since it started")] = 0
    sessions: Annotated[int, field(5, "sessions, including disconnected ones")] = 0
    resident_bytes: Annotated[int, field(6, "resident memory")] = 0
    disk_free_bytes: Annotated[int, field(7, "free space on the file system of the data directory")] = 0
    disk_total_bytes: Annotated[int, field(8, "size of that file system; 0: unknown")] = 0
    name: Annotated[str, field(9, "its `node_name`, which stays the same when it restarts")] = ""
    per_node: Annotated[tuple[str, ...], field(10, "the features that it does not share, and the remedies")] = ()
    access_warnings: Annotated[
        tuple[str, ...], field(11, "its access settings that cannot take effect, and the remedies")
    ] = ()
    id: Annotated[str, field(12, "its ID, as in `node.show` and in the elections of singleton tasks")] = ""


class View(Reply, frozen=True, kw_only=True):
    """One node's view of the cluster."""

    node: Annotated[str, NODE] = ""
    sees: Annotated[ClusterShown, field(1, "its reply to `cluster.show`")]
    health: Annotated[NodeHealth, field(2, "its own state")] = NodeHealth()

    def describe_problems(self) -> list[str]:
        """Return the node's own problems, as they appear in ``ClusterStatus.troubles``."""
        prefix = f"node {_label(self)}: " if self.node else ""
        return [prefix + problem.message for problem in self.health.problems]


class ClusterStatus(FromNodes, frozen=True, kw_only=True):
    """The health of the cluster."""

    well: Annotated[bool, field(1, "true: no problems, or only advisory ones")] = False
    troubles: Annotated[tuple[str, ...], field(2, "a description of each problem")] = ()
    views: Annotated[tuple[View, ...], field(3, "each node's view of the cluster", "all")] = ()

    def finalized(self) -> Self:
        """Check the merged views and fill in ``well`` and ``troubles``."""
        views = {view.node: view.sees for view in self.views}
        labels = {view.node: _label(view) for view in self.views}
        silent = [f"node {missing.node} does not answer: {missing.why}" for missing in self.missing]
        reported = [description for view in self.views for description in view.describe_problems()]
        between_nodes = [*_link_problems(views, labels), *_all_group_problems(views)]
        kinds = {problem.kind for view in self.views for problem in view.health.problems}
        is_well = not silent and not between_nodes and kinds.issubset(ADVISORY_KINDS)
        return structs.replace(self, well=is_well, troubles=tuple(dict.fromkeys([*silent, *reported, *between_nodes])))


def _label(view: View) -> str:
    """Return how to refer to a node. In a mesh, on Redis or on a bus, its number means nothing to an operator."""
    if view.sees.by in ("alone", "cluster") or not view.health.name:
        return view.node
    return f"{view.health.name} ({view.node})"


def _link_problems(views: dict[str, ClusterShown], labels: dict[str, str]) -> Iterator[str]:
    for node, view in views.items():
        links = {link.node: link for link in view.nodes}
        for other in views.keys() - {node}:
            link = links.get(other)
            if link is None or not link.up:
                yield f"node {labels[node]} does not reach node {labels[other]}"
            elif link.via and link.address:
                route = _join(link.via)
                yield f"node {labels[node]} has no direct link to node {labels[other]}: messages go through {route}"


def _all_group_problems(views: dict[str, ClusterShown]) -> Iterator[str]:
    """Yield a description of each problem with the Raft groups.

    Every node's view is checked, because each node uses its own list of members to count votes.
    """
    groups_by_node: dict[str, dict[int, GroupSeen]] = {}
    for node, view in views.items():
        groups_by_node[node] = {group.group: group for group in view.groups}
    numbers = {number for groups in groups_by_node.values() for number in groups}

    # The most advanced replica of the key-value group defines the cluster's membership.
    membership = max(_replicas_of(KEYS, groups_by_node).values(), key=lambda group: group.applied, default=None)
    for node, view in views.items():
        if view.by != "cluster":
            continue
        if membership is None or not view.begun:
            yield f"node {node} has not bootstrapped: it is waiting for the other founding voters"
        elif node not in (*membership.voters, *membership.learners):
            yield f"node {node} is running but is not a member of the cluster: it was removed, or not added yet"
        else:
            missing = sorted(numbers - groups_by_node[node].keys())
            if missing:
                yield f"{_REDUCED_TOLERANCE}: node {node} does not have the groups {_join(missing)} yet"
            for group in groups_by_node[node].values():
                yield from _group_problems(node, group, membership)

    for number in sorted(numbers):
        replicas = _replicas_of(number, groups_by_node)
        committed = max(replica.committed for replica in replicas.values())
        for node, replica in replicas.items():
            lag = committed - replica.applied
            if lag > BEHIND_MAX:
                cause = f"node {node} is {lag} entries behind in group {number}"
                yield f"{_describe_contents(replica)} may be delayed: {cause}"


def _replicas_of(number: int, groups_by_node: dict[str, dict[int, GroupSeen]]) -> dict[str, GroupSeen]:
    return {node: groups[number] for node, groups in groups_by_node.items() if number in groups}


def _group_problems(node: str, group: GroupSeen, membership: GroupSeen) -> Iterator[str]:
    where = f"group {group.group} on node {node}"
    if not group.voters:
        yield f"{_REDUCED_TOLERANCE}: {where} is waiting for its first snapshot"
        return
    if not group.leader:
        yield f"{_describe_contents(group)} may be delayed or refused: {where} has no leader and cannot accept writes"

    replaced = sorted({*group.voters, *group.outgoing} - set(membership.voters))
    if replaced:
        cause = f"{where} still counts node {_join(replaced)}, which is no longer a voter"
        yield f"{_REDUCED_TOLERANCE}: {cause}: do not stop another node yet"

    uncounted = sorted(set(membership.voters) - set(group.voters))
    if uncounted:
        cause = f"{where} does not count the voter {_join(uncounted)} yet"
        yield f"{_REDUCED_TOLERANCE}: {cause}: do not stop another node yet"


def _describe_contents(group: GroupSeen) -> str:
    """Return what users do that depends on ``group``."""
    if group.key_group:
        return f"requests for the key group {group.key_group}"
    if group.group == KEYS:
        return "requests for keys and locks"
    return "some durable messages and jobs"


def _join(numbers: Iterable[object]) -> str:
    return ", ".join(map(str, numbers))


STATUS: Final = Operation(
    name="cluster.status",
    about="Check all nodes, their links and their Raft groups, and report any problems.",
    request=AskStatus,
    reply=ClusterStatus,
    permission="read",
    is_idempotent=True,
    nodes="primaries",
)
