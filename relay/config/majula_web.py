"""The sections of a listener for what Majula serves over HTTP."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Positive, Seconds, Section


class MajulaSignaling(Section, frozen=True, kw_only=True):
    """Majula's signaling server: docs/majula.md."""

    nodes_max: Annotated[Positive, Meta(description="nodes that `/api/nodes` lists, and that are remembered")] = 10_000
    offline_s: Annotated[Seconds, Meta(description="how long a node that has left is listed as offline")] = 300.0
