"""Settings for the message store: the ``store`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._local_access import LocalAccess
from relay.config._markers import ADVANCED
from relay.config.types import WHOLE_MAX, Count, Positive, PositiveSeconds, Section, Text


class Store(Section, frozen=True, kw_only=True):
    """The store for histories, queues and last-seen times, and its limits."""

    kind: Annotated[
        Literal["sqlite", "memory", "redis"],
        Meta(
            description="store of durable histories and queues; `memory`: they are lost when the node stops, "
            "unless a cluster replicates them; `redis`: all state is in the server of the `redis` section, and nodes "
            "share it"
        ),
    ] = "sqlite"
    file: Annotated[Text, Meta(description="file of the SQLite store, relative to `data`")] = "relay.db"
    file_bytes_max: Annotated[
        int,
        Meta(
            ge=1_048_576,
            le=WHOLE_MAX,
            description="largest size of the file, without its write-ahead log; near it, new messages are refused "
            "as `full`, first those of the largest channels and queues",
        ),
    ] = 17_179_869_184
    memory_bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the store in memory, including 128 bytes per message; beyond it, the oldest "
            "publications are evicted"
        ),
    ] = 268_435_456
    realm_bytes_max: Annotated[
        Count,
        Meta(
            description="size of one realm's histories and queues in each store, including 128 bytes per message; 0: "
            "no limit"
        ),
    ] = 0
    user_bytes_max: Annotated[
        Positive, Meta(description="size of one user's inbox, including 128 bytes per message")
    ] = 16_777_216
    waiting_bytes_max: Annotated[
        Positive,
        Meta(description="size of the writes that wait for the disk; further ones are refused as `full`"),
        ADVANCED,
    ] = 67_108_864
    commit_messages_max: Annotated[
        Positive,
        Meta(description="messages in one commit (at least one batch); the others wait for the next"),
        ADVANCED,
    ] = 10_000
    channels_max: Annotated[Positive, Meta(description="channels with a history, in each store")] = 1_000_000
    channel_idle_s: Annotated[
        PositiveSeconds,
        Meta(description="an empty channel is deleted after this long, which changes its epoch; in Redis, a queue too"),
    ] = 2_592_000.0
    queues_max: Annotated[Positive, Meta(description="queues, in each store")] = 1_000_000
    keys_max: Annotated[
        Positive, Meta(description="idempotency keys remembered in each store; the oldest are dropped first")
    ] = 1_000_000
    users_max: Annotated[
        Positive,
        Meta(description="users per realm whose last-seen time is kept; the least recently seen are dropped first"),
    ] = 1_000_000
    trim_rows: Annotated[
        Positive,
        Meta(description="messages removed in one step of trimming; each commit may include one step"),
        ADVANCED,
    ] = 500
    trim_interval_s: Annotated[
        PositiveSeconds, Meta(description="how often the store removes expired messages"), ADVANCED
    ] = 1.0
    cache_bytes: Annotated[Positive, Meta(description="page cache of the SQLite store"), ADVANCED] = 33_554_432
    wal_bytes: Annotated[
        Positive, Meta(description="size at which SQLite's write-ahead log is copied into the file"), ADVANCED
    ] = 8_388_608
    keys_api: Annotated[
        LocalAccess,
        Meta(description="on a single node, who may use the key-value store and `$config`; see `cluster.api`"),
    ] = "auto"
