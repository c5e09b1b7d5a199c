"""Settings for work queues: the ``queues``, ``pushes`` and ``queue_limits`` sections."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import WHOLE_MAX, Count, Name, Positive, PositiveSeconds, Seconds, Section


class QueueRule(Section, frozen=True, kw_only=True):
    """Options for the queues that match a pattern. The first matching rule applies.

    In these rules, every user's inbox has the name `$inbox`. Only a pattern that starts with `$` can match that name.
    """

    pattern: Annotated[Name, Meta(description="name or pattern of queues")]
    lease_s: Annotated[
        PositiveSeconds,
        Meta(
            description="ack timeout: time to acknowledge a delivery or renew its lease before the message is "
            "redelivered"
        ),
    ] = 30.0
    lease_s_max: Annotated[PositiveSeconds, Meta(description="longest lease that a consumer may ask for")] = 3600.0
    absence_s: Annotated[
        Seconds,
        Meta(
            description="how long a consumer that lost its connection (its process died, for example) keeps its "
            "messages; then others get them"
        ),
    ] = 5.0
    deliveries_max: Annotated[
        Positive, Meta(description="failed deliveries after which a message becomes a dead letter")
    ] = 16
    count_stops: Annotated[
        bool,
        Meta(
            description="whether a delivery that is cut short by a stop of its consumer, or by a stop or loss of that "
            "consumer's node, counts towards `deliveries_max`"
        ),
    ] = False
    backoff_s_min: Annotated[
        Seconds, Meta(description="delay before the first retry; doubles with each further retry")
    ] = 1.0
    backoff_s_max: Annotated[Seconds, Meta(description="longest wait between two deliveries")] = 300.0
    ttl_s: Annotated[
        Seconds, Meta(description="longest lifetime of a message, counted from when it is due; 0: unlimited")
    ] = 0.0
    delay_s_max: Annotated[Seconds, Meta(description="longest delay of a message, by `deliver_at` or by a nack")] = (
        2_592_000.0
    )
    idempotency_s: Annotated[
        PositiveSeconds, Meta(description="shortest time for which an idempotency key is remembered")
    ] = 120.0
    result_ttl_s: Annotated[
        PositiveSeconds, Meta(description="how long a tracked job's handle tells its result after the job has ended")
    ] = 86_400.0
    window: Annotated[
        int,
        Meta(ge=8, le=65_536, description="messages of the queue held in memory for delivery, besides delivered ones"),
    ] = 256
    window_bytes: Annotated[
        Positive,
        Meta(description="size of the messages held in memory for delivery; one message is always held, however large"),
    ] = 1_048_576
    held_bytes_max: Annotated[
        Positive, Meta(description="bytes that one consumer may hold unacknowledged; one message is always allowed")
    ] = 16_777_216
    retries_max: Annotated[
        Positive, Meta(description="messages that wait for another delivery; at this limit, relay delivers no new ones")
    ] = 1000
    running_max: Annotated[
        Count, Meta(description="jobs that all consumers together may hold, including prefetched ones; 0: unlimited")
    ] = 0
    starts_per_s_max: Annotated[
        float,
        Meta(
            ge=0,
            le=WHOLE_MAX,
            description="deliveries per second to all consumers together, including retries; 0.5 is one every two "
            "seconds; 0: unlimited",
        ),
    ] = 0.0
    messages_max: Annotated[Positive, Meta(description="messages in the queue, including delivered ones")] = 1_000_000
    bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the queue, including dead letters; each message counts 128 bytes more than its frame. "
            "The results of tracked jobs may take as much again"
        ),
    ] = 1_073_741_824
    consumers_max: Annotated[Positive, Meta(description="consumers of one queue")] = 1000
    dead_letter: Annotated[
        str, Meta(max_length=255, description="channel on which dead letters are published; empty: none")
    ] = ""


class PushRule(Section, frozen=True, kw_only=True):
    """Options for direct messages (pushes) to users, selected by message name.

    The first matching rule applies. A push that sets its own `level` overrides the rule.
    """

    pattern: Annotated[Name, Meta(description="name or pattern of pushes")]
    inbox: Annotated[
        Literal["never", "away", "always"],
        Meta(description="when the push goes into the user's inbox; `away`: if no client confirms that it has it"),
    ] = "never"


class QueueLimits(Section, frozen=True, kw_only=True):
    """Queue limits. They apply to the whole node unless the description says otherwise."""

    queues_max: Annotated[
        Positive,
        Meta(
            description="inboxes with a message or a consumer, and likewise job queues, on the node; together they may "
            "exceed it by a tenth, or by 1,000 if that is more"
        ),
    ] = 250_000
    consumers_max: Annotated[Positive, Meta(description="queues that one session may consume"), ADVANCED] = 1000
    credits_max: Annotated[
        Positive, Meta(description="largest prefetch: messages that one consumer may hold unacknowledged"), ADVANCED
    ] = 10_000
    pending_max: Annotated[
        Positive,
        Meta(
            description="new messages waiting to be stored; further ones are refused. Delivery also pauses while this "
            "many acknowledgements are waiting"
        ),
    ] = 20_000
    pending_bytes_max: Annotated[Positive, Meta(description="size of the new messages waiting to be stored")] = (
        67_108_864
    )
    memory_bytes_max: Annotated[
        Positive,
        Meta(
            description="bytes of all queues' messages in memory; beyond it, each consumer gets one message at a time"
        ),
    ] = 268_435_456
    early_max: Annotated[
        Count,
        Meta(
            description="requests buffered while the node loads its queues at start-up; further ones, and those "
            "beyond `pending_bytes_max`, are refused"
        ),
        ADVANCED,
    ] = 10_000
    metrics_max: Annotated[
        Positive, Meta(description="queues with their own series on /metrics; the others are counted together")
    ] = 100
    peek_max: Annotated[Positive, Meta(description="messages in one peek response"), ADVANCED] = 1000
    peek_bytes_max: Annotated[
        Positive,
        Meta(description="size of the messages in one peek response, which always includes at least one"),
        ADVANCED,
    ] = 262_144
    offsets_max: Annotated[Positive, Meta(description="messages in one ack, nack or requeue"), ADVANCED] = 10_000
