"""The configuration of direct paths between clients."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, PositiveSeconds, Section, Text


class Direct(Section, frozen=True, kw_only=True):
    """Paths between two clients that do not pass through the node. They need the permission `direct`."""

    ice_servers: Annotated[
        tuple[Text, ...],
        Meta(description="further STUN servers for clients, as `stun:HOST:PORT`"),
    ] = ()
    guess_ports: Annotated[
        bool, Meta(description="let clients probe ports of each other's NAT that were not named: up to 1024 an attempt")
    ] = True
    ring_s: Annotated[PositiveSeconds, Meta(description="time within which the other side must accept a call")] = 30.0
    calls_max: Annotated[Positive, Meta(description="calls at once on this node, including those that still ring")] = (
        10_000
    )
    calls_per_session_max: Annotated[
        Positive, Meta(description="calls at once per session, including those that still ring")
    ] = 16
