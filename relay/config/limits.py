"""Resource limits, and the policy for clients that read too slowly: the ``limits`` and ``slow`` sections."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Count, Positive, PositiveSeconds, Seconds, Section

SlowPolicy = Literal["disconnect", "drop_oldest", "latest"]


class Slow(Section, frozen=True, kw_only=True):
    """The policy for slow consumers, which read more slowly than relay sends."""

    policy: Annotated[
        SlowPolicy,
        Meta(
            description="action at the limit: `disconnect` closes the connection; `drop_oldest` drops the oldest "
            "queued frames; `latest` does too, but first keeps only the newest frame for each conflation "
            "key, even on channels with history"
        ),
    ] = "disconnect"
    queue_bytes_max: Annotated[
        Positive, Meta(description="bytes that may wait for one receiver before the policy applies")
    ] = 1_048_576
    burst_bytes_max: Annotated[
        Positive | None,
        Meta(
            description="bytes that may wait for a receiver that keeps reading, while `limits.buffer_bytes_max` "
            "allows; null: 64 MiB, or `queue_bytes_max` if you have set that"
        ),
    ] = None
    stalled_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a client that reads nothing for this long is disconnected, regardless of the policy"),
    ] = 10.0


class Limits(Section, frozen=True, kw_only=True):
    """Limits, per session unless the description says otherwise."""

    connections_max: Annotated[Positive, Meta(description="connections to the node")] = 100_000
    buffer_bytes_max: Annotated[
        Positive | None,
        Meta(
            description="memory for the send queues, resume buffers and offline messages of the whole node; null: a "
            "quarter of the container's or host's memory"
        ),
    ] = None
    connections_per_address_max: Annotated[
        Positive, Meta(description="connections from one address; loopback has no limit")
    ] = 1000
    accepts_per_s_max: Annotated[Positive, Meta(description="new connections per second and listener")] = 20_000
    frame_bytes_max: Annotated[
        int,
        Meta(
            ge=1024,
            le=2**31 - 1,
            description="largest message from a client; over WebSocket, the listener's `websocket.message_bytes_max` "
            "applies too",
        ),
    ] = 1_048_576
    unsent_bytes_max: Annotated[
        Annotated[int, Meta(gt=0, le=2**31 - 1)],
        Meta(
            description="unsent bytes that the kernel may buffer (TCP_NOTSENT_LOWAT) for a receiver of conflated, "
            "expiring or droppable messages; relay can drop only messages that it still holds"
        ),
        ADVANCED,
    ] = 16_384
    frames_per_s_max: Annotated[Count, Meta(description="frames per second from one session; 0: no limit")] = 0
    bytes_per_s_max: Annotated[Count, Meta(description="bytes per second from one session; 0: no limit")] = 0
    rate_burst_s: Annotated[
        PositiveSeconds, Meta(description="burst above the rate, in seconds of the rate"), ADVANCED
    ] = 2.0
    rate_delay_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a session above its rate is slowed down; it is closed when the delay exceeds this"),
        ADVANCED,
    ] = 10.0
    subscriptions_max: Annotated[Positive, Meta(description="subscriptions")] = 10_000
    subscription_bytes_max: Annotated[
        Positive, Meta(description="size of the options (role, info, tags, position) of all subscriptions together")
    ] = 16_777_216
    registrations_max: Annotated[Positive, Meta(description="registered procedures")] = 1000
    routes_max: Annotated[
        Positive, Meta(description="routing keys bound by the session's procedures (`$route.bind`)")
    ] = 10_000
    patterns_max: Annotated[
        Positive, Meta(description="pattern subscriptions, and separately pattern registrations")
    ] = 1024
    pending_pulls_max: Annotated[Positive, Meta(description="calls (pulls) awaiting a reply, in each direction")] = (
        10_000
    )
    pending_bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the calls (pulls) that relay buffers until they are answered: those to handlers in "
            "the node, to other nodes, and to WAMP callees, which may decline them"
        ),
    ] = 67_108_864
    metadata_bytes_max: Annotated[
        int, Meta(gt=0, le=49_152, description="size of a message's metadata and other fields")
    ] = 8192
    inflate_ratio_max: Annotated[
        Positive, Meta(description="largest allowed ratio of a body's decompressed to compressed size"), ADVANCED
    ] = 100
    held_frames_max: Annotated[
        Positive, Meta(description="frames buffered while the session waits for a hook or a store"), ADVANCED
    ] = 5000
    channels_max: Annotated[Positive, Meta(description="channels and patterns with subscribers, on the node")] = (
        1_000_000
    )
    channel_members_max: Annotated[Positive, Meta(description="subscribers of one channel"), ADVANCED] = 1_000_000
    memberships_max: Annotated[
        Positive, Meta(description="user subscriptions created by plugins or operators, on the node"), ADVANCED
    ] = 100_000
    presence_list_max: Annotated[Positive, Meta(description="members in one presence response")] = 1000
    absent_members_max: Annotated[
        Positive,
        Meta(
            description="members and users whose leave event is being delayed by `presence_grace_s`, on the node; "
            "beyond it, the event is sent immediately"
        ),
        ADVANCED,
    ] = 100_000
    info_bytes_max: Annotated[
        Positive, Meta(description="size of the JSON `info` that a member shows to others"), ADVANCED
    ] = 1024
    sessions_per_user_max: Annotated[Positive, Meta(description="sessions of one user")] = 1000
    realm_sessions_max: Annotated[
        Count, Meta(description="sessions of one realm on a node or worker, connected or not; 0: no limit")
    ] = 0
    realm_deliveries_per_s_max: Annotated[
        Count,
        Meta(
            description="deliveries per second that one realm's publications and broadcasts may cause on the sender's "
            "node or worker; further ones are rejected; 0: no limit"
        ),
    ] = 0
    realm_documents_percent: Annotated[
        int,
        Meta(
            ge=1,
            le=100,
            description="share of the keys, by number and by size, that one realm's `$config` documents may take; "
            "100 suits a node with one realm",
        ),
    ] = 10
    detached_sessions_max: Annotated[
        Positive, Meta(description="sessions without a connection that can be resumed, on the node")
    ] = 100_000
    moving_sessions_max: Annotated[
        Positive,
        Meta(description="concurrent session migrations to this node, or fewer if they are slow; others wait"),
        ADVANCED,
    ] = 500
    will_bytes_max: Annotated[
        Positive, Meta(description="size of the last will message that relay publishes when a client is lost")
    ] = 65_536
    deadline_s_default: Annotated[PositiveSeconds, Meta(description="deadline of a call (pull) that sets none")] = 30.0
    deadline_s_max: Annotated[PositiveSeconds, Meta(description="longest deadline that a call (pull) may set")] = 600.0
    provider_grace_s: Annotated[
        Seconds,
        Meta(
            description="how long a call waits for a provider that lost its connection to come back; 0: the call "
            "fails at once"
        ),
    ] = 0.0
