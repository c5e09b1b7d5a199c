"""Settings for event webhooks: the ``webhooks`` section."""

from typing import Annotated, Final, Literal, get_args

from msgspec import Meta

from relay.config._markers import DIALED
from relay.config.types import Count, Name, Positive, PositiveSeconds, Secret, SecretRef, Section, Text

OccurrenceName = Literal[
    "session_started",
    "session_ended",
    "user_online",
    "user_offline",
    "joined",
    "left",
    "occupied",
    "vacated",
    "messages_dropped",
    "offline_message",
]
OCCURRENCES: Final[tuple[OccurrenceName, ...]] = tuple(
    name for name in get_args(OccurrenceName) if name != "offline_message"
)
"""The default events. ``offline_message`` is sent only on request, because it contains the users' messages."""


class Webhook(Section, frozen=True, kw_only=True):
    """A URL to which relay posts session, user and channel membership events.

    An event is stored just after it has happened, and is then delivered at least once. The events of one channel
    arrive in order. docs/guides/webhooks.md explains how to verify the signature.
    """

    name: Annotated[Name, Meta(description="unique name, in logs and metrics; waiting events are stored under it")]
    url: Annotated[
        Text | SecretRef, Meta(description="`http://` or `https://` URL; redirects are not followed"), DIALED
    ]
    secret: Annotated[Secret, Meta(description="signs the requests, at least 16 bytes")]
    realm: Annotated[Name, Meta(description="realm whose events are sent")] = "default"
    events: Annotated[tuple[OccurrenceName, ...], Meta(min_length=1, description="events that are sent")] = OCCURRENCES
    channels: Annotated[
        tuple[Name, ...], Meta(description="channels whose `joined`, `left`, `occupied` and `vacated` are sent")
    ] = ("**",)
    store_before_ack: Annotated[
        bool, Meta(description="acknowledge a message to an inbox only once its `offline_message` is stored")
    ] = True
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a response")] = 10.0
    retry_s_min: Annotated[
        PositiveSeconds, Meta(description="initial retry delay, with jitter; doubles after each failure")
    ] = 1.0
    retry_s_max: Annotated[PositiveSeconds, Meta(description="longest retry delay")] = 300.0
    batch_max: Annotated[Positive, Meta(description="events in one request")] = 100
    parallel_max: Annotated[Positive, Meta(description="concurrent requests")] = 4
    pending_max: Annotated[Positive, Meta(description="pending events; more are dropped and counted")] = 100_000
    pending_bytes_max: Annotated[
        Positive, Meta(description="size of the pending events; more are dropped and counted")
    ] = 67_108_864
    attempts_max: Annotated[
        Count, Meta(description="attempts after which an event is dropped and counted; 0: no limit")
    ] = 0
    age_s_max: Annotated[
        PositiveSeconds, Meta(description="longest time that an event may be pending before it is dropped and counted")
    ] = 259_200.0
