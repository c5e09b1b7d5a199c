"""Settings that keep one user from blocking the others: the ``user_budget`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config.types import Count, Positive, PositiveSeconds, Section


class UserBudget(Section, frozen=True, kw_only=True):
    """What one user, or the guests at one address, may take of a node or worker. See docs/deployment/overload.md.

    API keys, plugins and components have no budget. The permission `unmetered` exempts other clients.
    """

    bytes_per_hour_max: Annotated[
        Positive,
        Meta(
            description="bytes that a user may add per hour to histories, inboxes, queues and last values, including "
            "128 per message"
        ),
    ] = 4_194_304
    names_per_hour_max: Annotated[
        Positive, Meta(description="different channels, inboxes and queues in which a user may store within an hour")
    ] = 100
    inbox_ttl_s: Annotated[
        PositiveSeconds,
        Meta(description="a user's push is deleted from an inbox this long after it was sent, even if it is unread"),
    ] = 604_800.0
    # Refusing a call takes time in proportion to this limit, so it has a maximum.
    calls_max: Annotated[
        int, Meta(ge=1, le=1000, description="a user's unanswered calls to connected services and other clients")
    ] = 100
    call_bytes_max: Annotated[
        Positive, Meta(description="size of those calls' bodies; one call is always allowed, however large")
    ] = 1_048_576
    sessions_max: Annotated[Positive, Meta(description="a user's sessions, connected or not")] = 50
    patterns_max: Annotated[
        Count,
        Meta(description="pattern and group subscriptions of all of a user's sessions in a process; 0: no limit"),
    ] = 0
    frame_bytes_max: Annotated[
        Annotated[int, Meta(ge=1024, le=2**31 - 1)] | None,
        Meta(description="largest message from a user, also after decompression; null: only `limits.frame_bytes_max`"),
    ] = None
