"""Schema of the ``cluster.*`` operations: node and Raft group state, leadership transfer and membership."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import Operation, Reply, Request, field
from relay.config.cluster import MEMBER_CHANGE_S_MAX
from relay.config.types import WHOLE_MAX


class ShowCluster(Request, frozen=True, kw_only=True):
    """Request for this node's view of the cluster."""


class NodeSeen(Reply, frozen=True, kw_only=True):
    """The state of one node."""

    node: Annotated[str, field(1, "number of the node")]
    address: Annotated[str, field(2, "address for other nodes; empty: connected through Redis")] = ""
    here: Annotated[bool, field(3, "true: this is the responding node")] = False
    up: Annotated[bool, field(4, "true: the node is connected")]
    member: Annotated[
        Literal["voter", "learner", "", "member"],
        field(5, "Raft role; member: a non-voting node that joined automatically; empty: none"),
    ] = ""
    leads: Annotated[bool, field(6, "true: the node leads the replicated state")] = False
    behind: Annotated[int, field(7, "replication lag in log entries, according to the leader")] = 0
    sent: Annotated[int, field(8, "messages sent to it")] = 0
    dropped: Annotated[int, field(9, "messages dropped because the link to it was full")] = 0
    waiting_bytes: Annotated[int, field(10, "bytes in the send buffer of the link to it")] = 0
    names: Annotated[int, field(11, "number of channels and users on it")] = 0
    round_trip_us: Annotated[int, field(12, "shortest recent round-trip time to it; 0: unknown")] = 0
    via: Annotated[tuple[str, ...], field(13, "the nodes that forward messages to it; empty: direct link")] = ()


class Lag(Reply, frozen=True, kw_only=True):
    """A node's replication lag in a Raft group."""

    of: Annotated[str, field(1, "number of the node")]
    entries: Annotated[int, field(2, "number of log entries that it is missing")]


class GroupSeen(Reply, frozen=True, kw_only=True):
    """The state of one Raft group on this node."""

    group: Annotated[int, field(1, "number of the Raft group; group 1 holds the key-value state")]
    slots: Annotated[int, field(2, "how many of the 256 slots (shards) of durable histories and queues it holds")] = 0
    leader: Annotated[str, field(3, "number of the leader; empty: unknown")] = ""
    term: Annotated[int, field(4, "the current Raft term")] = 0
    committed: Annotated[int, field(5, "log entries that a majority has stored")] = 0
    applied: Annotated[int, field(6, "log entries that this node has applied")] = 0
    voters: Annotated[tuple[str, ...], field(7, "numbers of the voting nodes")] = ()
    learners: Annotated[tuple[str, ...], field(8, "numbers of the non-voting nodes")] = ()
    outgoing: Annotated[
        tuple[str, ...], field(9, "the previous voters, which still count during a membership change")
    ] = ()
    behind: Annotated[tuple[Lag, ...], field(10, "nodes that lag behind; only the leader reports them")] = ()
    key_group: Annotated[str, field(11, "name of the key group that it holds, if any")] = ""


class ClusterShown(Reply, frozen=True, kw_only=True):
    """The state of the cluster, as one node sees it."""

    by: Annotated[
        Literal["alone", "cluster", "redis", "mesh", "workers", "bus"],
        field(1, "how the node is connected: standalone, or by a cluster, Redis, a mesh, workers or a bus"),
    ]
    name: Annotated[str, field(2, "the cluster's name")] = ""
    nodes: Annotated[tuple[NodeSeen, ...], field(3, "the nodes, starting with this one")] = ()
    begun: Annotated[bool, field(4, "false until the founding nodes have bootstrapped the cluster")] = True
    term: Annotated[int, field(5, "the current Raft term")] = 0
    committed: Annotated[int, field(6, "log entries that a majority has stored")] = 0
    applied: Annotated[int, field(7, "log entries that this node has applied")] = 0
    keys: Annotated[int, field(8, "keys in the replicated state")] = 0
    bytes: Annotated[int, field(9, "size of the replicated state in bytes")] = 0
    groups: Annotated[
        tuple[GroupSeen, ...], field(10, "the Raft groups, for the key-value state and for histories and queues")
    ] = ()


class HandOver(Request, frozen=True, kw_only=True):
    """Request to transfer the leadership of a Raft group."""

    node: Annotated[int, field(1, "number of the node; 0: the most suitable other node", ge=0, le=WHOLE_MAX)] = 0
    group: Annotated[
        int, field(2, "number of the Raft group; group 1 holds the key-value state", ge=1, le=WHOLE_MAX)
    ] = 1


class HandedOver(Reply, frozen=True, kw_only=True):
    """The new leader."""

    leader: Annotated[str, field(1, "number of the node")]


class ChangeMember(Request, frozen=True, kw_only=True):
    """Request to add, promote or remove a node."""

    node: Annotated[int, field(1, "number of the node", ge=1, le=WHOLE_MAX)]
    force: Annotated[
        bool, field(2, "only for a removal: go ahead even if too few voters would be reachable to accept writes")
    ] = False

    def expected_duration_s(self) -> float:
        """Return how long the leader may wait for the Raft groups."""
        return MEMBER_CHANGE_S_MAX


class MembersChanged(Reply, frozen=True, kw_only=True):
    """The members of the cluster after the change."""

    voters: Annotated[tuple[str, ...], field(1, "numbers of the voting nodes")]
    learners: Annotated[tuple[str, ...], field(2, "numbers of the non-voting nodes")]


SHOW_CLUSTER: Final = Operation(
    name="cluster.show",
    about="Show the nodes of the cluster and their state.",
    request=ShowCluster,
    reply=ClusterShown,
    permission="read",
    is_idempotent=True,
)
TRANSFER: Final = Operation(
    name="cluster.transfer",
    about="Transfer the leadership of a Raft group to another node.",
    request=HandOver,
    reply=HandedOver,
    permission="admin",
    is_idempotent=True,
)
ADD_MEMBER: Final = Operation(
    name="cluster.add",
    about="Add a node to the cluster as a non-voting member.",
    request=ChangeMember,
    reply=MembersChanged,
    permission="admin",
    is_idempotent=True,
    nodes="leader",
)
PROMOTE_MEMBER: Final = Operation(
    name="cluster.promote",
    about="Promote a non-voting member to a voter, once it has caught up in every Raft group.",
    request=ChangeMember,
    reply=MembersChanged,
    permission="admin",
    is_idempotent=True,
    nodes="leader",
)
REMOVE_MEMBER: Final = Operation(
    name="cluster.remove",
    about="Remove a node permanently; its number cannot be reused. Stop it only once this has succeeded.",
    request=ChangeMember,
    reply=MembersChanged,
    permission="admin",
    is_idempotent=True,
    nodes="leader",
)
