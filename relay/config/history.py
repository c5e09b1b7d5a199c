"""Settings for channel history: how long publications are stored, and limits on replaying them to clients."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType, structs

from relay.config._markers import ADVANCED
from relay.config.types import Count, Positive, Seconds, Section

_MEMORY_LIMITS: Final = {"messages_max": 1000, "bytes_max": 8_388_608, "age_s_max": 86_400.0}


class ChannelHistory(Section, frozen=True, kw_only=True):
    """Retention of a channel's publications. When any limit is exceeded, the oldest publications are deleted.

    A `durable` or `redis` history has only the limits that its rule names.
    """

    kind: Annotated[
        Literal["memory", "durable", "redis"],
        Meta(
            description="`memory`: lost when the node stops; `durable`: acknowledged and delivered only once on disk "
            "(in a cluster, on a majority of the nodes, and shared by all); `redis`: stored in the server "
            "of the `redis` section, and shared by all nodes that use it"
        ),
    ] = "memory"
    messages_max: Annotated[
        Count | UnsetType,
        Meta(description="publications kept per channel; 0: no limit; for `memory`, 1,000 by default"),
    ] = UNSET
    bytes_max: Annotated[
        Count | UnsetType, Meta(description="bytes kept per channel; 0: no limit; for `memory`, 8 MiB by default")
    ] = UNSET
    age_s_max: Annotated[
        Seconds | UnsetType,
        Meta(description="maximum age of a publication; 0: no limit; for `memory`, one day by default"),
    ] = UNSET
    ttl_s: Annotated[Seconds, Meta(description="lifetime of a publication without `ttl_ms`; 0: unlimited")] = 0.0
    retained: Annotated[
        bool,
        Meta(description="treat every publication as the channel's last value, as if it had the flag `retained`"),
    ] = False

    def __post_init__(self) -> None:
        for name, limit in _MEMORY_LIMITS.items():
            if getattr(self, name) is UNSET:
                structs.force_setattr(self, name, limit if self.kind == "memory" else 0)


class HistoryLimits(Section, frozen=True, kw_only=True):
    """The node's limits for history and recovery."""

    idempotency_window_s: Annotated[
        Seconds, Meta(description="how long an idempotency key is remembered; 0: keys are ignored")
    ] = 120.0
    waiting_bytes_max: Annotated[
        Positive, Meta(description="size of the publications waiting to be stored; further ones are refused as `full`")
    ] = 67_108_864
    under_way_max: Annotated[
        Positive,
        Meta(
            description="one session's publications waiting to be stored, beyond which relay pauses reading from the "
            "session"
        ),
    ] = 1000
    recovery_messages_max: Annotated[
        Positive,
        Meta(description="publications that one subscription can recover; if it missed more, `recovered` is false"),
    ] = 20_000
    recoveries_max: Annotated[
        Positive, Meta(description="subscriptions that read history at once; the others wait"), ADVANCED
    ] = 256
    page_messages_max: Annotated[
        Positive, Meta(description="publications in one read of the store, for a recovery or an answer to `history`")
    ] = 1000
    page_bytes_max: Annotated[
        Positive, Meta(description="size of one read of the store; a single publication may exceed it")
    ] = 262_144
    live_bytes_max: Annotated[
        Positive,
        Meta(
            description="new publications buffered for a subscription while it recovers (further ones are read from "
            "the store later), or while they wait to be sent with `latest`"
        ),
    ] = 1_048_576
    session_live_bytes_max: Annotated[
        Positive,
        Meta(
            description="total of `live_bytes_max` for all of a session's subscriptions; with `latest`, publications "
            "beyond it are sent early"
        ),
    ] = 16_777_216
    reads_per_session_max: Annotated[
        Positive, Meta(description="concurrent `history` requests per session"), ADVANCED
    ] = 8
    conflation_keys_max: Annotated[
        Positive, Meta(description="conflation keys of one subscription whose newest event waits to be sent")
    ] = 1000
    tags_max: Annotated[Positive, Meta(description="tags per subscription"), ADVANCED] = 16
