"""The section ``cluster.messages`` of the configuration: what clients on one node say to those on others."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import WHOLE_MAX, Positive, PositiveSeconds, Seconds, Section


class ClusterMessages(Section, frozen=True, kw_only=True):
    """Publications, pushes and presence between the nodes of a cluster."""

    queue_bytes_max: Annotated[
        int,
        Meta(
            ge=65_536,
            le=WHOLE_MAX,
            description="messages that wait for the link to one node; from half of this on, their senders are slowed "
            "down, and beyond it that node misses events",
        ),
    ] = 8_388_608
    answer_timeout_s: Annotated[
        PositiveSeconds,
        Meta(
            description="how long to wait for other nodes to count a message's receivers; nodes that do not answer "
            "are reported as `unsure`"
        ),
    ] = 2.0
    meeting_s: Annotated[
        Seconds,
        Meta(
            description="a node of a `cluster` that starts lets clients wait until it has links to the other nodes "
            "that run; for one that is silent this long, for one that is slow three times as long"
        ),
    ] = 3.0
    members_max: Annotated[
        Positive,
        Meta(
            description="members on other nodes that this node remembers, for channels watched here, to report them "
            "as left if their node dies"
        ),
    ] = 100_000
