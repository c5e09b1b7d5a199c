"""One other node, as messages see it, and the limits of messages between nodes."""

from __future__ import annotations

from typing import Final

import attrs

from relay.cluster.routing.codec import BATCH_BYTES_MAX, InterestAck, PeerInfo
from relay.cluster.routing.directory import PeerInterest
from relay.cluster.routing.interest import InterestCursor
from relay.cluster.routing.multihop.codec import PASSED_BYTES_MAX
from relay.config.cluster_messages import ClusterMessages

LANE: Final = 0
"""All messages are in one order."""
FRAME_OVERHEAD: Final = 131_072
"""More than name, fields, sender and target of a message take."""


@attrs.frozen(kw_only=True)
class MessageOptions:
    """The limits of messages between nodes."""

    queue_bytes_max: int = 8 << 20  # waiting for one node
    answer_s: float = 1.0  # a node that has not answered after this counts as unsure
    told_s: float = 0.2  # the longest that an answer waits for other nodes to hear of it
    silent_s: float = 5.0
    forget_s: float = 10.0
    frame_bytes_max: int = 4 << 20
    members_max: int = 100_000  # of channels on other nodes that are watched here, known by name

    @property
    def link_frame_bytes_max(self) -> int:
        """The longest frame on a link: one that is passed on has its path in front."""
        return self.frame_bytes_max + PASSED_BYTES_MAX

    @property
    def room(self) -> int:
        """Bytes for what nodes know of each other and answers, too, which may wait behind messages."""
        return 2 * self.queue_bytes_max + self.frame_bytes_max


def options_for(own: ClusterMessages, told_s: float, frame_bytes_max: int) -> MessageOptions:
    """Those of a configuration. ``frame_bytes_max``: the largest frame of a client."""
    return MessageOptions(
        queue_bytes_max=own.queue_bytes_max,
        answer_s=own.answer_timeout_s,
        told_s=told_s,
        members_max=own.members_max,
        frame_bytes_max=max(MessageOptions().frame_bytes_max, frame_bytes_max + FRAME_OVERHEAD),
    )


class PeerNode:
    """One other node."""

    __slots__ = (
        "about", "away", "busy", "counts", "dropped", "frame_bytes_max", "fresh", "heard", "heard_at", "known",
        "latest", "link", "lost_at", "node", "owes", "records", "sent", "size", "telling", "up",
    )  # fmt: skip

    def __init__(self, node: int, bit: int) -> None:
        self.node = node
        self.known = PeerInterest(bit)
        self.up = False  # frames to it are taken
        self.link = 0  # how many links there were, this one too
        self.about: PeerInfo | None = None  # what it said of itself
        self.telling: InterestCursor | None = None  # what it is told; None: it has not asked on this link
        self.heard = 0  # up to which version it knows this node
        self.heard_at = 0.0
        self.lost_at: float | None = None
        self.records: list[bytes] = []  # of this turn
        self.size = 0
        self.counts: list[tuple[int, int, int]] = []
        self.owes = False  # a word that what it has was heard
        self.away = True  # it was not usable, and nobody has heard yet that it is back
        self.fresh = False  # it has said what it has since the link to it stands
        self.busy = False  # something waits for the network
        self.latest: dict[str, bytes] = {}  # of what had no room, the newest of each key
        self.sent = 0
        self.dropped = 0  # messages for which there was no room
        self.frame_bytes_max = BATCH_BYTES_MAX

    @property
    def forgotten(self) -> bool:
        """Whether it was given up, and nothing of what it had is left."""
        return not (self.up or self.lost_at is None or self.known.boot or self.known.bits or self.known.stale)

    @property
    def known_so_far(self) -> InterestAck:
        """What it is told that this node knows of it."""
        return InterestAck(self.known.boot, self.known.version, 0 if self.about is None else self.about.link)
