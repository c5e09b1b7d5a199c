"""Settings for the Centrifuge protocol: a listener's ``centrifuge`` section."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Name, Positive, Section


class Centrifuge(Section, frozen=True, kw_only=True):
    """Options for Centrifuge clients. See docs/integrations/centrifuge.md."""

    commands_max: Annotated[Positive, Meta(description="commands that a client may send in one frame")] = 4000
    history_max: Annotated[Positive, Meta(description="publications in a `history` response")] = 300
    filter_nodes_max: Annotated[
        Positive, Meta(description="comparisons and logical operators in a subscription's tag filter")
    ] = 100
    delta: Annotated[
        tuple[Name, ...],
        Meta(description="channels and patterns (in relay's syntax) on which clients may request delta compression"),
    ] = ()
    user_channels: Annotated[
        bool,
        Meta(
            description="restrict channels whose names end with `#ann` or `#ann,bob` to those users; enforced for "
            "Centrifuge clients only"
        ),
    ] = False
    held_bytes_max: Annotated[
        Positive,
        Meta(
            description="bytes of missed server-side subscription messages buffered while a client connects; beyond "
            "it, the remaining subscriptions are announced slightly later"
        ),
    ] = 1_048_576
