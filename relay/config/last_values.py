"""Settings for last values (retained messages): the ``last_values`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import NEEDS_RESTART
from relay.config.types import Positive, Section


class LastValues(Section, frozen=True, kw_only=True):
    """Storage for each channel's last value (retained message), which new subscribers receive.

    A publication becomes the last value if it has the `retained` flag, or if the channel's rule sets `retained`.
    """

    kind: Annotated[
        Literal["durable", "memory"],
        Meta(
            description="`durable`: also saved in the store, and a publish is acknowledged once its value is saved; "
            "`memory`: lost when the node stops. Channels with `history` store their last value in the "
            "history"
        ),
        NEEDS_RESTART,
    ] = "durable"
    values_max: Annotated[
        Positive,
        Meta(description="channels with a last value; publishing one to a further channel is refused as `full`"),
    ] = 1_000_000
    bytes_max: Annotated[
        Positive,
        Meta(
            description="size of all last values together, which are kept in memory; further ones are refused. "
            "The logs of a process's views may take as much again"
        ),
    ] = 268_435_456
