"""Settings for recurring (cron) jobs: the ``schedules`` section."""

from typing import Annotated, Any

from msgspec import Meta

from relay.config.types import Name, Seconds, Section, Text


class Schedule(Section, frozen=True, kw_only=True):
    """A recurring job, which enqueues one message at each scheduled time.

    Restarting the node does not enqueue that message again.

    `cron` has the five fields of crontab(5): minute, hour, day of month, month and day of week. An optional leading
    sixth field gives seconds. You can also use `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`.
    """

    name: Annotated[Name, Meta(description="unique name, under which relay records completed runs")]
    cron: Annotated[Text, Meta(description="cron expression: `0 3 * * *` is every night at three")]
    timezone: Annotated[
        Text, Meta(description="time zone, such as `Europe/Berlin`; a clock change neither skips nor repeats a job")
    ] = "UTC"
    queue: Annotated[Name, Meta(description="queue to which the message is added")]
    value: Annotated[Any, Meta(description="the message: text, or any other value as JSON")] = None
    realm: Annotated[Name, Meta(description="the realm of the queue")] = "default"
    missed_s: Annotated[
        Seconds | None,
        Meta(description="skip a missed run that is later than this; without it, the latest one is always made up"),
    ] = None
