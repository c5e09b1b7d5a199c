"""Settings for running several nodes together: the ``cluster`` section and its subsections."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.config._local_access import LocalAccess
from relay.config._markers import ADVANCED, DIALED, LIVE
from relay.config.types import (
    WHOLE_MAX,
    Count,
    Name,
    Positive,
    PositiveSeconds,
    Seconds,
    Secret,
    Section,
    Text,
)
from relay.keys.kv.commands import Limits

MEMBERS: Final = range(900_000_000_000, 1_000_000_000_000)
"""The range from which non-voting members choose their node IDs."""
MEMBER_CHANGE_S_MAX: Final = 9.0
"""How long a change of the members waits for the Raft groups. This is less than the command line's timeout."""
FOUNDERS_MAX: Final = 64
"""The number of founders that fit into the link handshake."""

_LIMITS = Limits()


class ClusterKeys(Section, frozen=True, kw_only=True):
    """Limits for the cluster's key-value store, leases, elections and client sessions. See `docs/guides/key-value.md`.

    `writes_max`, `write_timeout_s`, `watches_max`, `election_ttl_s` and `candidacies_max` apply to each node
    separately. For all other settings, the value configured on the leader applies to the whole cluster.
    """

    keys_max: Annotated[Positive, Meta(description="number of keys, not counting revocations and memberships")] = (
        _LIMITS.keys_max
    )
    bytes_max: Annotated[Positive, Meta(description="total size of keys and values")] = _LIMITS.bytes_max
    key_bytes_max: Annotated[int, Meta(ge=1, le=4096, description="longest key"), ADVANCED] = _LIMITS.key_bytes_max
    value_bytes_max: Annotated[int, Meta(ge=1, le=262_144, description="largest value")] = _LIMITS.value_bytes_max
    txn_operations_max: Annotated[
        int, Meta(ge=2, le=4096, description="operations and conditions in one transaction"), ADVANCED
    ] = _LIMITS.txn_operations_max
    delete_keys_max: Annotated[Positive, Meta(description="keys that one delete by prefix removes")] = (
        _LIMITS.delete_keys_max
    )
    result_bytes_max: Annotated[
        Positive, Meta(description="total size of the values that one transaction reads"), ADVANCED
    ] = _LIMITS.result_bytes_max
    leases_max: Annotated[Positive, Meta(description="number of leases")] = _LIMITS.leases_max
    lease_ttl_ms_min: Annotated[Positive, Meta(description="shortest lease"), ADVANCED] = _LIMITS.lease_ttl_ms_min
    lease_ttl_ms_max: Annotated[Positive, Meta(description="longest lease"), ADVANCED] = _LIMITS.lease_ttl_ms_max
    candidates_max: Annotated[Positive, Meta(description="candidates of one election"), ADVANCED] = (
        _LIMITS.candidates_max
    )
    sessions_max: Annotated[
        int,
        Meta(
            ge=16,
            le=1_000_000,
            description="client and node sessions; beyond it, the least recently used one is ended",
        ),
    ] = _LIMITS.sessions_max
    session_results_max: Annotated[
        int, Meta(ge=16, le=65_536, description="unacknowledged results kept for each session"), ADVANCED
    ] = _LIMITS.session_results_max
    session_bytes_max: Annotated[
        Positive, Meta(description="total size of the values in all sessions' unacknowledged results")
    ] = _LIMITS.session_bytes_max
    history_events_max: Annotated[
        Positive, Meta(description="past changes kept so that a watch can start from them"), ADVANCED
    ] = _LIMITS.history_events_max
    history_bytes_max: Annotated[
        Positive, Meta(description="total size of the past changes kept for watches"), ADVANCED
    ] = _LIMITS.history_bytes_max
    writes_max: Annotated[
        Positive,
        Meta(
            description="concurrent writes on this node; renewals of leases, and documents, are each counted separately"
        ),
        ADVANCED,
    ] = 512
    write_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="how long a write is retried before it fails as not done or unknown. Keep it below the "
            "clients' timeout (10 s for `relay raft`), so that they learn the outcome"
        ),
    ] = 8.0
    watches_max: Annotated[Positive, Meta(description="concurrent watches on this node")] = 1000
    election_ttl_s: Annotated[
        PositiveSeconds,
        Meta(
            description="lease of this node's candidacies: after a crash, another candidate takes over within this "
            "time, plus any time for which the keys have no leader"
        ),
    ] = 5.0

    candidacies_max: Annotated[Positive, Meta(description="elections in which this node is a candidate"), ADVANCED] = (
        1000
    )

    def limits(self) -> Limits:
        """Return the limits that the replicated key-value state machine enforces."""
        return Limits(**{name: getattr(self, name) for name in Limits.__struct_fields__})


class ClusterMessages(Section, frozen=True, kw_only=True):
    """Limits for the publications, pushes and presence that nodes exchange."""

    queue_bytes_max: Annotated[
        int,
        Meta(
            ge=65_536,
            le=WHOLE_MAX,
            description="send buffer for the link to one node; senders are slowed down when it is half full, and the "
            "node misses events when it is full",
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
            description="how long a starting node makes clients wait while it links to the other running "
            "nodes; it waits three times as long for a node that responds slowly"
        ),
        ADVANCED,
    ] = 3.0
    members_max: Annotated[
        Positive,
        Meta(
            description="remote members of watched channels that this node tracks, so that it can report them as left "
            "if their node fails"
        ),
        ADVANCED,
    ] = 100_000


class ClusterMembers(Section, frozen=True, kw_only=True):
    """Settings for non-voting members, which join a running cluster on their own."""

    count_max: Annotated[
        Count,
        Meta(
            description="non-voting members that this node accepts; keep `links_max` above twice the total number of "
            "nodes"
        ),
    ] = 48
    direct_max: Annotated[
        Positive, Meta(description="a member that finds this many other nodes links only to those in `peers`")
    ] = 32
    forget_s: Annotated[
        PositiveSeconds, Meta(description="a lost member is removed from the cluster after this time")
    ] = 30.0


class ClusterPeer(Section, frozen=True, kw_only=True):
    """One node of the cluster."""

    node: Annotated[
        int, Meta(ge=1, le=WHOLE_MAX, description="the node's id; never reuse an id with another data directory")
    ]
    address: Annotated[
        Text,
        Meta(description="address where other nodes reach it, a Twisted client endpoint string: `tcp:10.0.0.2:7400`"),
        DIALED,
    ]
    voter: Annotated[
        bool, Meta(description="true: one of the cluster's initial voters; false: a node that joins later")
    ] = True


class Cluster(Section, frozen=True, kw_only=True):
    """A cluster of nodes that replicate state with Raft. See `docs/deployment/cluster.md`."""

    name: Annotated[Name, Meta(description="the cluster's name, the same on all nodes")] = "relay"
    node: Annotated[
        int,
        Meta(ge=0, le=WHOLE_MAX, description="this node's id, which `peers` must list if set; 0: a non-voting member"),
    ] = 0
    size: Annotated[
        int,
        Meta(
            ge=0,
            le=FOUNDERS_MAX,
            description="instead of `peers`: the nodes 1 to `size` find each other through `find` and found the "
            "cluster, and nodes with higher ids join it later. Keep it when the cluster grows",
        ),
    ] = 0
    listen: Annotated[
        str,
        Meta(
            description="address where this node accepts other nodes, a Twisted endpoint string: "
            "`tcp:7400:interface=127.0.0.1`. Empty on a member: any free port"
        ),
    ] = ""
    peers: Annotated[
        tuple[ClusterPeer, ...],
        Meta(
            description="all nodes except non-voting members, including this one; empty: this node needs `find`, "
            "and is a non-voting member unless it has `size`"
        ),
    ] = ()
    find: Annotated[
        tuple[Text, ...],
        Meta(
            description="where a node without `peers` looks for the others; see `mesh.find`. All nodes except "
            "non-voting members advertise themselves in the same places"
        ),
        DIALED,
    ] = ()
    group: Annotated[Text, Meta(description="address and port of the multicast group for discovery")] = (
        "239.255.74.0:7400"
    )
    interface: Annotated[
        str, Meta(description="address of the network interface for multicast; empty: the system's choice")
    ] = ""
    look_s: Annotated[
        PositiveSeconds, Meta(description="interval between discovery announcements and lookups"), ADVANCED
    ] = 2.0
    token: Annotated[
        Secret,
        Meta(
            description="join token from `relay cluster token`, which a non-voting member can use instead of `secret`"
        ),
    ] = ""
    secret: Annotated[
        Secret,
        Meta(
            description="shared secret of all nodes: authenticates and encrypts the links between them; needed unless "
            "`listen` is local"
        ),
    ] = ""
    previous_secret: Annotated[
        Secret,
        Meta(
            description="while you change `secret`: the former one, which nodes and join tokens may still use until "
            "you remove it"
        ),
    ] = ""
    profile: Annotated[
        Literal["lan", "wan"],
        Meta(description="timing: `lan` heartbeats 50 ms, elections after 300 to 600 ms; `wan` 300 ms, 2.5 to 5 s"),
    ] = "lan"
    data_groups: Annotated[
        int,
        Meta(
            ge=0,
            le=FOUNDERS_MAX,
            description="number of Raft groups that hold a new cluster's histories, queues and stored sessions; 0: one "
            "for each founder, and at least 3. Give all founders the same value. An existing cluster keeps its number",
        ),
    ] = 0
    leaders: Annotated[
        Literal["balanced", "colocated"],
        Meta(
            description="`balanced` spreads the leaders of the Raft groups over the voters; `colocated` keeps them on "
            "one node, once every running voter has this value. A reload applies it"
        ),
        LIVE,
    ] = "balanced"
    api: Annotated[
        LocalAccess,
        Meta(
            description="who may call `$raft.…` besides sessions with a `call` permission that starts with `$raft`. "
            "`permitted`: no one else; `auto`: until the node has credentials, also local anonymous sessions over "
            "plain TCP or a Unix socket that may call everything"
        ),
    ] = "auto"
    members: ClusterMembers = ClusterMembers()
    keys: ClusterKeys = ClusterKeys()
    messages: ClusterMessages = ClusterMessages()
    proposal_bytes_max: Annotated[
        int, Meta(ge=1024, le=2_097_152, description="largest command that the cluster replicates"), ADVANCED
    ] = 1_048_576
    proposals_max: Annotated[
        int, Meta(gt=0, le=262_144, description="pending commands per Raft group on this node"), ADVANCED
    ] = 65_536
    uncommitted_bytes_max: Annotated[
        int,
        Meta(
            gt=0,
            le=25_165_824,
            description="size of a Raft group's commands that the leader has accepted but not yet committed",
        ),
        ADVANCED,
    ] = 16_777_216
    request_timeout_s: Annotated[
        PositiveSeconds,
        Meta(description="time limit for commands and reads; then a command's outcome is unknown, and a read fails"),
    ] = 5.0
    startup_grace: Annotated[
        bool,
        Meta(
            description="a node that starts while too few voters are running reports ready for `unready_after_s`, so "
            "that a script can start the nodes one at a time"
        ),
        ADVANCED,
    ] = True
    unready_after_s: Annotated[
        PositiveSeconds, Meta(description="a node that has had no majority for this long answers `/readyz` with 503")
    ] = 10.0
    disconnect_after_s: Annotated[
        Seconds,
        Meta(
            description="a node that has been unready for lack of a majority for this long asks its clients to "
            "reconnect, once, so that they can reach another node; 0: never"
        ),
    ] = 50.0
    snapshot_log_bytes: Annotated[
        Positive, Meta(description="growth of a group's log after which the group takes a snapshot"), ADVANCED
    ] = 16_777_216
    log_bytes_max: Annotated[
        int,
        Meta(
            ge=268_435_456,
            le=WHOLE_MAX,
            description=(
                "largest size on disk of the logs of all groups; at this size, the node frees the oldest quarter, and "
                "commands may wait meanwhile"
            ),
        ),
    ] = 17_179_869_184
    groups_max: Annotated[int, Meta(ge=1, le=4096, description="Raft groups on this node"), ADVANCED] = 4096
    link_queue_bytes_max: Annotated[
        int, Meta(ge=4_194_304, le=WHOLE_MAX, description="send buffer for log entries to one node"), ADVANCED
    ] = 33_554_432
    metrics_groups_max: Annotated[
        int,
        Meta(
            ge=0,
            le=4096,
            description="Raft groups with their own series on /metrics; the totals always include all groups",
        ),
        ADVANCED,
    ] = 64
    links_max: Annotated[
        Positive, Meta(description="concurrent incoming links; each other node needs two"), ADVANCED
    ] = 128

    @property
    def is_member(self) -> bool:
        """Whether this node is a non-voting member, which joins without being listed in ``peers``."""
        return not self.peers and not self.size

    @property
    def founders(self) -> tuple[int, ...]:
        """The voters that found the cluster, if it does not exist yet."""
        if self.size:
            return tuple(range(1, self.size + 1))
        return tuple(sorted(peer.node for peer in self.peers if peer.voter))

    @property
    def alone(self) -> bool:
        """Whether this is a single-node cluster, whose durable histories are not replicated."""
        return len(self.peers) == 1
