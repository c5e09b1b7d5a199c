"""The entries of a listener's ``centrifuge.namespaces``."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Section


class CentrifugeNamespace(Section, frozen=True, kw_only=True):
    """A namespace that Centrifuge clients may use. Permissions decide what they may do there."""

    name: Annotated[str, Meta(description="the part of a channel before the colon; empty: channels without one")]
    channel_regex: Annotated[
        str, Meta(description="regular expression for the rest of a channel's name; empty: any ASCII text")
    ] = ""
    force_join_leave: Annotated[
        bool, Meta(description="request join and leave events for every subscriber, even if the client does not")
    ] = False
    unavailable: Annotated[
        tuple[Literal["subscribe", "publish", "history", "presence"], ...],
        Meta(description="commands that fail with error 108, whatever the permissions"),
    ] = ()
