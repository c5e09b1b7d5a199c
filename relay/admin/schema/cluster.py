"""The cluster: which nodes there are, how they stand, who leads."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import Operation, Reply, Request, field
from relay.config.types import WHOLE_MAX


class ShowCluster(Request, frozen=True, kw_only=True):
    """The nodes that work together, as this one sees them."""


class NodeSeen(Reply, frozen=True, kw_only=True):
    """One node."""

    node: Annotated[str, field(1, "number of the node")]
    address: Annotated[str, field(2, "address for the other nodes; empty: over Redis")] = ""
    here: Annotated[bool, field(3, "true: this is the node that answers")] = False
    up: Annotated[bool, field(4, "true: it is connected")]
    member: Annotated[
        Literal["voter", "learner", "", "member"],
        field(5, "its role in the replicated state; member: a learner that has joined by itself; empty: none"),
    ] = ""
    leads: Annotated[bool, field(6, "true: it leads the replicated state")] = False
    behind: Annotated[int, field(7, "log entries that it lacks, according to the leader")] = 0
    sent: Annotated[int, field(8, "messages sent to it")] = 0
    dropped: Annotated[int, field(9, "messages dropped because the link to it was full")] = 0
    waiting_bytes: Annotated[int, field(10, "bytes that wait to be sent to it")] = 0
    names: Annotated[int, field(11, "channels and users on it")] = 0
    round_trip_us: Annotated[int, field(12, "shortest round trip to it in the last seconds; 0: not known")] = 0
    via: Annotated[tuple[str, ...], field(13, "the nodes that pass messages on to it; none: the link is direct")] = ()


class Lag(Reply, frozen=True, kw_only=True):
    """A node that has not got all of a group's log."""

    of: Annotated[str, field(1, "number of the node")]
    entries: Annotated[int, field(2, "entries that it lacks")]


class GroupSeen(Reply, frozen=True, kw_only=True):
    """One replicated log, as this node has it."""

    group: Annotated[int, field(1, "number of the group; 1 has the keys")]
    slots: Annotated[int, field(2, "how many of the 256 slots of durable histories and queues it has")] = 0
    leader: Annotated[str, field(3, "number of the node that leads; empty: none is known")] = ""
    term: Annotated[int, field(4, "number of elections so far")] = 0
    committed: Annotated[int, field(5, "log entries that a majority has stored")] = 0
    applied: Annotated[int, field(6, "log entries that this node has applied")] = 0
    voters: Annotated[tuple[str, ...], field(7, "numbers of the nodes that vote")] = ()
    learners: Annotated[tuple[str, ...], field(8, "numbers of the nodes that follow without a vote")] = ()
    outgoing: Annotated[tuple[str, ...], field(9, "voters before a change that is under way; they still count")] = ()
    behind: Annotated[tuple[Lag, ...], field(10, "nodes that lack entries; only the leader knows them")] = ()


class ClusterShown(Reply, frozen=True, kw_only=True):
    """How the cluster stands."""

    by: Annotated[
        Literal["alone", "cluster", "redis", "mesh", "workers", "bus"],
        field(1, "the node is alone, in a cluster, shares a Redis, is in a mesh, has several workers, or is on a bus"),
    ]
    name: Annotated[str, field(2, "the cluster's name")] = ""
    nodes: Annotated[tuple[NodeSeen, ...], field(3, "this node first")] = ()
    begun: Annotated[bool, field(4, "false while the founding nodes wait for one another")] = True
    term: Annotated[int, field(5, "number of elections so far")] = 0
    committed: Annotated[int, field(6, "log entries that a majority has stored")] = 0
    applied: Annotated[int, field(7, "log entries that this node has applied")] = 0
    keys: Annotated[int, field(8, "keys in the replicated state")] = 0
    bytes: Annotated[int, field(9, "their size in bytes")] = 0
    groups: Annotated[tuple[GroupSeen, ...], field(10, "the groups: of the keys, and of histories and queues")] = ()


class HandOver(Request, frozen=True, kw_only=True):
    """Have another node lead."""

    node: Annotated[int, field(1, "number of the node; 0: the most suitable other node", ge=0, le=WHOLE_MAX)] = 0
    group: Annotated[int, field(2, "number of the group; 1 has the keys", ge=1, le=WHOLE_MAX)] = 1


class HandedOver(Reply, frozen=True, kw_only=True):
    """Who leads now."""

    leader: Annotated[str, field(1, "number of the node")]


class ChangeMember(Request, frozen=True, kw_only=True):
    """Add a node, let it vote, or remove it."""

    node: Annotated[int, field(1, "number of the node", ge=1, le=WHOLE_MAX)]


class MembersChanged(Reply, frozen=True, kw_only=True):
    """The members of the cluster after the change."""

    voters: Annotated[tuple[str, ...], field(1, "numbers of the nodes that vote")]
    learners: Annotated[tuple[str, ...], field(2, "numbers of the nodes that follow without a vote")]


SHOW_CLUSTER: Final = Operation(
    name="cluster.show", about="Show the nodes of the cluster and their state.",
    request=ShowCluster, reply=ClusterShown, permission="read", repeatable=True,
)  # fmt: skip
TRANSFER: Final = Operation(
    name="cluster.transfer", about="Make another node the leader of a group of the replicated state.",
    request=HandOver, reply=HandedOver, permission="admin", repeatable=True,
)  # fmt: skip
ADD_MEMBER: Final = Operation(
    name="cluster.add", about="Add a node to the cluster: it follows the replicated state, without a vote.",
    request=ChangeMember, reply=MembersChanged, permission="admin", repeatable=True, nodes="leader",
)  # fmt: skip
PROMOTE_MEMBER: Final = Operation(
    name="cluster.promote", about="Give a node a vote that was added and has caught up.",
    request=ChangeMember, reply=MembersChanged, permission="admin", repeatable=True, nodes="leader",
)  # fmt: skip
REMOVE_MEMBER: Final = Operation(
    name="cluster.remove", about="Remove a node from the cluster for good: its number cannot be used again.",
    request=ChangeMember, reply=MembersChanged, permission="admin", repeatable=True, nodes="leader",
)  # fmt: skip
