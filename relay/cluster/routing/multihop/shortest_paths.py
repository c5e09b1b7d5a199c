"""What a node knows of the links around it, and the cheapest paths that follow from it. No I/O.

Each node tells those that it is linked to whom it reaches directly, and whom through one other node. It never tells
what it has heard third-hand, so no node keeps a dead link alive by repeating it, and a path has at most three hops.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from relay.cluster.routing.multihop.codec import PathAdvertisement

SAMPLES: Final = 10
"""A link costs the shortest of so many round trips: a node that was busy for a moment is no further away."""
DOUBTED_LOOKS: Final = 3
"""A link that carries nothing for so long is not offered to others any more …"""
SILENT_LOOKS: Final = 6
"""… and after so long its own node goes round it. Later, so that nobody looks for a way to a node that is stopped."""
HOP_US: Final = 100
"""Added for each node that passes a frame on: of two paths in one network the shorter is taken."""
BETTER_US: Final = 20_000
"""A path is left for one that takes half of the time, and so much less: a change loses what is on its way."""


class HopRoute(NamedTuple):
    """``hops``: the nodes behind this one; the last is the one that is meant."""

    cost_us: int
    hops: tuple[int, ...]


class HopPeer:
    """Another node."""

    __slots__ = (
        "boot",
        "coming",
        "complained",
        "deaf",
        "down",
        "heard",
        "hops",
        "next",
        "paths",
        "role",
        "samples",
        "sent",
        "silent",
        "stands",
        "their_way",
        "told",
        "way",
    )  # fmt: skip

    def __init__(self) -> None:
        # The direct links.
        self.stands = False
        self.heard = False  # since the last look
        self.silent = 0  # looks since something came from it
        self.deaf = 0  # looks for which it says that nothing comes from here; 0: something does
        self.down = 0  # looks for which there is no link to it, and others have one
        self.samples: deque[int] = deque(maxlen=SAMPLES)  # none: it has not answered a probe, and may know none
        self.role = 0
        self.paths: dict[int, PathAdvertisement] = {}  # what it has told
        self.told = 0  # the version of this node's paths that it has
        # The way to it.
        self.hops: tuple[int, ...] = ()  # none: there is no way
        self.way = 0
        self.sent = 0
        # The way from it.
        self.boot = 0
        self.their_way = 0
        self.coming = True  # frames on the direct link are taken
        self.next = -1  # the number of the next frame that is passed here; -1: none is taken
        self.complained = False  # since the last look

    @property
    def cost_us(self) -> int:
        """The round trip on the direct links; 0: not known."""
        return min(self.samples, default=0)

    def carries(self, looks: int) -> bool:
        """Whether the direct links stand, and neither has carried nothing for ``looks``."""
        return self.stands and (not self.samples or max(self.silent, self.deaf) < looks)


def routes(own: int, peers: Mapping[int, HopPeer]) -> dict[int, list[HopRoute]]:
    """All paths through other nodes, by where they lead."""
    found: dict[int, list[HopRoute]] = {}
    for first, peer in peers.items():
        if not peer.carries(DOUBTED_LOOKS):
            continue
        cost_us = peer.cost_us + HOP_US
        for node, path in peer.paths.items():
            if len({own, first, node, path.via}) == 4:
                hops = (first, path.via, node) if path.via else (first, node)
                found.setdefault(node, []).append(HopRoute(cost_us + path.cost_us, hops))
    return found


def chosen(present: tuple[int, ...], offered: list[HopRoute]) -> tuple[int, ...]:
    """The path to take, when ``present`` is taken now."""
    best = min(offered)
    cost_us = next((each.cost_us for each in offered if each.hops == present), None)
    if cost_us is None or (best.cost_us * 2 < cost_us and cost_us - best.cost_us > BETTER_US):
        return best.hops
    return present


def differ(told: list[PathAdvertisement], now: list[PathAdvertisement]) -> bool:
    """Whether the others should hear ``now``: round trips change all the time, and a little decides nothing."""
    return len(told) != len(now) or any(
        (old.node, old.via, old.role, old.address) != (new.node, new.via, new.role, new.address)
        or abs(old.cost_us - new.cost_us) > max(old.cost_us // 4, BETTER_US // 4)
        for old, new in zip(told, now, strict=True)
    )
