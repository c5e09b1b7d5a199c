"""Resource limits, and the policy for clients that read too slowly: the ``limits`` and ``slow`` sections."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Count, Positive, PositiveSeconds, Seconds, Section

SlowPolicy = Literal["disconnect", "drop_oldest", "latest"]


class Slow(Section, frozen=True, kw_only=True):
    """What happens to a receiver that reads more slowly than relay sends."""

    policy: Annotated[
        SlowPolicy,
        Meta(
            description="what happens at the limit: `disconnect` closes the connection, `drop_oldest` drops the "
            "oldest waiting frames, `latest` too, and before that keeps only the newest frame of each conflation key "
            "also of channels with history"
        ),
    ] = "disconnect"
    queue_bytes_max: Annotated[
        Positive, Meta(description="bytes that may wait for one receiver before the policy applies")
    ] = 1_048_576
    stalled_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a connection whose client reads nothing for this long is closed, whatever the policy"),
    ] = 10.0


class Limits(Section, frozen=True, kw_only=True):
    """Limits, per session unless the description says otherwise."""

    connections_max: Annotated[Positive, Meta(description="connections to the node")] = 100_000
    connections_per_address_max: Annotated[
        Positive, Meta(description="connections from one address; loopback has no limit")
    ] = 1000
    accepts_per_s_max: Annotated[Positive, Meta(description="new connections per second and listener")] = 20_000
    frame_bytes_max: Annotated[
        int, Meta(ge=1024, le=2**31 - 1, description="largest frame or line of the stream protocol")
    ] = 1_048_576
    unsent_bytes_max: Annotated[
        Annotated[int, Meta(gt=0, le=2**31 - 1)],
        Meta(
            description="bytes that the kernel may hold unsent (TCP_NOTSENT_LOWAT) for a receiver of messages that a "
            "newer one replaces, that expire or that may be dropped; what waits in relay can still be left out"
        ),
    ] = 16_384
    frames_per_s_max: Annotated[Count, Meta(description="frames per second from one session; 0: no limit")] = 0
    bytes_per_s_max: Annotated[Count, Meta(description="bytes per second from one session; 0: no limit")] = 0
    rate_burst_s: Annotated[PositiveSeconds, Meta(description="burst above the rate, in seconds of the rate")] = 2.0
    rate_delay_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a session above its rate is slowed down; it is closed when the delay exceeds this"),
    ] = 10.0
    subscriptions_max: Annotated[Positive, Meta(description="subscriptions")] = 10_000
    subscription_bytes_max: Annotated[
        Positive, Meta(description="size of the options (role, info, tags, position) of all subscriptions together")
    ] = 16_777_216
    registrations_max: Annotated[Positive, Meta(description="registered procedures")] = 1000
    routes_max: Annotated[Positive, Meta(description="keys that its procedures have bound (`$route.bind`)")] = 10_000
    patterns_max: Annotated[
        Positive, Meta(description="patterns among the subscriptions, and as many among the registered procedures")
    ] = 256
    pending_pulls_max: Annotated[
        Positive, Meta(description="calls (pulls) that wait for their answer, in each direction")
    ] = 10_000
    pending_bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the calls (pulls) that relay keeps until they are answered: by handlers in the node, "
            "by other nodes and by WAMP callees, who may leave them to others"
        ),
    ] = 67_108_864
    metadata_bytes_max: Annotated[
        int, Meta(gt=0, le=49_152, description="size of a message's metadata and other fields")
    ] = 8192
    inflate_ratio_max: Annotated[
        Positive, Meta(description="how many times larger a compressed body may become when it is unpacked")
    ] = 100
    held_frames_max: Annotated[Positive, Meta(description="frames of one session that wait for a hook or a store")] = (
        5000
    )
    channels_max: Annotated[Positive, Meta(description="channels and patterns with members, on the node")] = 1_000_000
    channel_members_max: Annotated[Positive, Meta(description="members of one channel")] = 1_000_000
    memberships_max: Annotated[
        Positive, Meta(description="memberships of users that code in the node or an operator has made, on the node")
    ] = 100_000
    presence_list_max: Annotated[Positive, Meta(description="members in one presence answer")] = 1000
    absent_members_max: Annotated[
        Positive,
        Meta(
            description="members and users whose leaving is held back for `presence_grace_s`, on the node; beyond it, "
            "others see them leave at once"
        ),
    ] = 100_000
    info_bytes_max: Annotated[Positive, Meta(description="size of the JSON `info` that a member shows to others")] = (
        1024
    )
    sessions_per_user_max: Annotated[Positive, Meta(description="sessions of one user")] = 1000
    detached_sessions_max: Annotated[
        Positive, Meta(description="sessions without a connection that can be resumed, on the node")
    ] = 100_000
    moving_sessions_max: Annotated[
        Positive, Meta(description="sessions that move to this node from other nodes at once; further ones wait")
    ] = 500
    will_bytes_max: Annotated[
        Positive, Meta(description="size of the message that relay publishes for a client that is lost (its will)")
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
