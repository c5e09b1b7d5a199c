"""The section ``cable`` of a listener."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Section

To = Literal["user", "channel", "all", "procedure", "none"]


class CableKind(Section, frozen=True, kw_only=True):
    """Where Cable's messages of one kind go."""

    kind: Annotated[int, Meta(ge=0, le=255, description="its number")]
    to: Annotated[
        To,
        Meta(
            description="the user or the channel that the message names, all sessions, the procedure `cable.KIND`, or "
            "nowhere"
        ),
    ]


class Cable(Section, frozen=True, kw_only=True):
    """Clients and back ends of Cable: docs/cable.md."""

    kinds: Annotated[
        tuple[CableKind, ...],
        Meta(
            description="the kinds that there are; empty: a message goes to the user or the channel that it names, "
            "else to the procedure `cable.KIND`"
        ),
    ] = ()
    passwords: Annotated[
        bool, Meta(description="false: the password of CONNECT is not looked at, and all clients are anonymous")
    ] = True
