"""Settings for persistent sessions: the ``stored_sessions`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, Seconds, Section


class StoredSessions(Section, frozen=True, kw_only=True):
    """Persistent sessions, such as MQTT's. They are stored with their pending messages and survive a restart."""

    away_s_min: Annotated[
        Seconds, Meta(description="sessions that can stay disconnected for at least this long are stored")
    ] = 60.0
    sessions_max: Annotated[
        Positive, Meta(description="stored sessions in each process; a login that needs a further one is refused")
    ] = 100_000
    session_bytes_max: Annotated[
        Positive,
        Meta(
            description="size of the messages queued for one MQTT session, whether stored or not; beyond it, the "
            "oldest are dropped"
        ),
    ] = 10_485_760
    journal_bytes_max: Annotated[
        Positive,
        Meta(
            description="in a cluster or with the Redis store, size of each realm's journal of recent messages for "
            "QoS 1 and 2 subscriptions"
        ),
    ] = 67_108_864
    discard_after_gap: Annotated[
        bool,
        Meta(
            description="in a cluster or with the Redis store, discard a session that has missed messages at its next "
            "login, with its remaining ones, which tells its client to start afresh; false: it continues, and the "
            "node logs a warning"
        ),
    ] = False
    require_replication: Annotated[
        bool,
        Meta(
            description="in a cluster or with the Redis store, disconnect a client whose will or new session cannot be "
            "replicated; false: these can be confirmed while only in memory, which admits devices during an outage"
        ),
    ] = True
