"""Settings for running several nodes together: the ``cluster`` section and its subsections."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.cluster.kv.commands import Limits
from relay.config.types import WHOLE_MAX, Count, Name, Positive, PositiveSeconds, Seconds, Secret, Section, Text

MEMBERS: Final = range(900_000_000_000, 1_000_000_000_000)
"""The range from which non-voting members pick their node ids."""

_LIMITS = Limits()


class ClusterKeys(Section, frozen=True, kw_only=True):
    """Keys, leases, elections and client sessions of the cluster; `docs/cluster-kv.md`.

    All but the last five apply to the whole cluster, with the values of the node that leads.
    """

    keys_max: Annotated[Positive, Meta(description="keys")] = _LIMITS.keys_max
    bytes_max: Annotated[Positive, Meta(description="keys and values together")] = _LIMITS.bytes_max
    key_bytes_max: Annotated[int, Meta(ge=1, le=4096, description="longest key")] = _LIMITS.key_bytes_max
    value_bytes_max: Annotated[int, Meta(ge=1, le=262_144, description="largest value")] = _LIMITS.value_bytes_max
    txn_operations_max: Annotated[int, Meta(ge=2, le=4096, description="steps and conditions of one transaction")] = (
        _LIMITS.txn_operations_max
    )
    delete_keys_max: Annotated[Positive, Meta(description="keys that one delete by prefix removes")] = (
        _LIMITS.delete_keys_max
    )
    result_bytes_max: Annotated[Positive, Meta(description="values that one transaction reads")] = (
        _LIMITS.result_bytes_max
    )
    leases_max: Annotated[Positive, Meta(description="leases")] = _LIMITS.leases_max
    lease_ttl_ms_min: Annotated[Positive, Meta(description="shortest lease")] = _LIMITS.lease_ttl_ms_min
    lease_ttl_ms_max: Annotated[Positive, Meta(description="longest lease")] = _LIMITS.lease_ttl_ms_max
    candidates_max: Annotated[Positive, Meta(description="candidates of one election")] = _LIMITS.candidates_max
    sessions_max: Annotated[
        int,
        Meta(
            ge=16,
            le=1_000_000,
            description="sessions of clients and nodes; a new one beyond this ends the one that was idle longest",
        ),
    ] = _LIMITS.sessions_max
    session_results_max: Annotated[
        int, Meta(ge=16, le=65_536, description="results kept for a session that it has not acknowledged")
    ] = _LIMITS.session_results_max
    session_bytes_max: Annotated[
        Positive, Meta(description="size of the values in the kept results of all sessions")
    ] = _LIMITS.session_bytes_max
    history_events_max: Annotated[
        Positive, Meta(description="past changes that are kept, so that a watch may begin at them")
    ] = _LIMITS.history_events_max
    history_bytes_max: Annotated[Positive, Meta(description="the same in bytes")] = _LIMITS.history_bytes_max
    writes_max: Annotated[Positive, Meta(description="writes at once on this node")] = 512
    write_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="a write is tried for so long; then it ends as not done, or as unknown. Less than clients wait "
            "(`relay raft` 10 s), or they do not hear which"
        ),
    ] = 8.0
    watches_max: Annotated[Positive, Meta(description="watches at once on this node")] = 1000
    election_ttl_s: Annotated[
        PositiveSeconds,
        Meta(
            description="lease of this node's candidacies: after a crash, another candidate takes over within this time"
        ),
    ] = 5.0

    candidacies_max: Annotated[Positive, Meta(description="elections in which this node is a candidate")] = 1000

    def limits(self) -> Limits:
        """Return the limits that the replicated key-value state machine enforces."""
        return Limits(**{name: getattr(self, name) for name in Limits.__struct_fields__})


class ClusterMessages(Section, frozen=True, kw_only=True):
    """Publications, pushes and presence between the nodes of a cluster."""

    queue_bytes_max: Annotated[
        int,
        Meta(
            ge=65_536,
            le=WHOLE_MAX,
            description="messages that wait for the link to one node; from half of this on, their senders are slowed "
            "down, and beyond it that node misses events",
        ),
    ] = 8_388_608
    answer_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="how long to wait for other nodes to count a message's receivers; nodes that do not answer "
            "are reported as `unsure`"
        ),
    ] = 2.0
    meeting_s: Annotated[
        Seconds,
        Meta(
            description="a node of a `cluster` that starts lets clients wait until it has links to the other nodes "
            "that run; for one that is silent this long, for one that is slow three times as long"
        ),
    ] = 3.0
    members_max: Annotated[
        Positive,
        Meta(
            description="members on other nodes that this node remembers, for channels watched here, to report them "
            "as left if their node dies"
        ),
    ] = 100_000


class ClusterMembers(Section, frozen=True, kw_only=True):
    """Nodes that join a running cluster by themselves and have no vote."""

    count_max: Annotated[
        Count, Meta(description="members that this node takes; keep `links_max` above twice the number of all nodes")
    ] = 48
    direct_max: Annotated[
        Positive, Meta(description="a member that finds so many other nodes links only to those in `peers`")
    ] = 32
    forget_s: Annotated[PositiveSeconds, Meta(description="the cluster forgets a lost member after this time")] = 30.0


class ClusterPeer(Section, frozen=True, kw_only=True):
    """One node of the cluster."""

    node: Annotated[
        int, Meta(ge=1, le=WHOLE_MAX, description="the node's id; never reuse an id with another data directory")
    ]
    address: Annotated[
        Text,
        Meta(description="address where other nodes reach it, a Twisted client endpoint string: `tcp:10.0.0.2:7400`"),
    ]
    voter: Annotated[
        bool, Meta(description="true: one of the first voters of the cluster; false: a node that joins later")
    ] = True


class Cluster(Section, frozen=True, kw_only=True):
    """Several nodes that replicate state by Raft; `docs/cluster.md`."""

    name: Annotated[Name, Meta(description="the cluster's name, the same on all nodes")] = "relay"
    node: Annotated[int, Meta(ge=0, le=WHOLE_MAX, description="this node's id, one of `peers`; 0: a member")] = 0
    listen: Annotated[
        str,
        Meta(
            description="address where this node accepts other nodes, a Twisted endpoint string: "
            "`tcp:7400:interface=127.0.0.1`. Empty on a member: any free port"
        ),
    ] = ""
    peers: Annotated[
        tuple[ClusterPeer, ...],
        Meta(description="all nodes but members, including this one; none: this node is a member, and needs `find`"),
    ] = ()
    find: Annotated[
        tuple[Text, ...],
        Meta(
            description="where a member looks for the cluster, as `mesh.find`. The nodes of `peers` let themselves be "
            "found in the same places"
        ),
    ] = ()
    group: Annotated[Text, Meta(description="as `mesh.group`")] = "239.255.74.0:7400"
    interface: Annotated[str, Meta(description="as `mesh.interface`")] = ""
    look_s: Annotated[PositiveSeconds, Meta(description="as `mesh.look_s`")] = 2.0
    token: Annotated[
        Secret, Meta(description="on a member, instead of `secret`: what `relay cluster token` prints")
    ] = ""
    secret: Annotated[
        Secret,
        Meta(
            description="shared secret of all nodes: authenticates and encrypts the links between them; needed unless "
            "`listen` is local"
        ),
    ] = ""
    profile: Annotated[
        Literal["lan", "wan"],
        Meta(
            description="timing: `lan` heartbeats 50 ms, elections after 300 to 600 ms; `wan` 300 ms, 2.5 to 5 s"
        ),
    ] = "lan"
    api: Annotated[
        Literal["local", "permitted"],
        Meta(
            description="who may call `$raft.…` besides sessions with a `call` permission that begins with `$raft`: "
            "those from this machine over plain TCP or a Unix socket that may call everything, or nobody"
        ),
    ] = "local"
    members: ClusterMembers = ClusterMembers()
    keys: ClusterKeys = ClusterKeys()
    messages: ClusterMessages = ClusterMessages()
    proposal_bytes_max: Annotated[
        int, Meta(ge=1024, le=2_097_152, description="largest command that the cluster replicates")
    ] = 1_048_576
    proposals_max: Annotated[int, Meta(gt=0, le=262_144, description="commands of a group that wait on this node")] = (
        65_536
    )
    uncommitted_bytes_max: Annotated[
        int,
        Meta(
            gt=0,
            le=25_165_824,
            description="commands of a group that the leader has accepted and a majority has not yet confirmed",
        ),
    ] = 16_777_216
    request_timeout_s: Annotated[
        PositiveSeconds,
        Meta(description="time limit for commands and reads; then a command's outcome is unknown, and a read fails"),
    ] = 5.0
    snapshot_log_bytes: Annotated[
        Positive, Meta(description="growth of a group's log after which the group takes a snapshot")
    ] = 16_777_216
    log_bytes_max: Annotated[
        int,
        Meta(
            ge=268_435_456,
            le=WHOLE_MAX,
            description="largest size on disk of the logs of all groups; beyond it, commands are refused",
        ),
    ] = 17_179_869_184
    groups_max: Annotated[int, Meta(ge=1, le=4096, description="groups of the node")] = 4096
    link_queue_bytes_max: Annotated[
        int, Meta(ge=4_194_304, le=WHOLE_MAX, description="log entries that wait for the link to one node")
    ] = 33_554_432
    metrics_groups_max: Annotated[
        int,
        Meta(
            ge=0, le=4096, description="groups with lines of their own on /metrics; the sums always include all groups"
        ),
    ] = 64
    links_max: Annotated[Positive, Meta(description="accepted links at once; every other node needs two")] = 128

    @property
    def is_member(self) -> bool:
        """Whether this node joins by itself, and no file names it."""
        return not self.peers

    @property
    def alone(self) -> bool:
        """Whether there is no other node: durable histories are then this node's own."""
        return len(self.peers) == 1
