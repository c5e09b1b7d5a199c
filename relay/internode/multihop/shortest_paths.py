"""Link state and path selection for multi-hop routing, without I/O.

Each node advertises to its peers the nodes that it reaches directly or through one other node. It does not advertise
longer paths that it learned from others. Nodes therefore cannot keep a dead link alive by advertising it to each other
in a loop. A path has at most three hops: one to a peer, and up to two that the peer has advertised.

The router checks all links at regular intervals. Each such check is called a *poll*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from relay.internode.multihop.codec import PathAdvertisement
from relay.util.node_ids import NodeId

SAMPLES: Final = 10
"""The number of round-trip samples per link.

The link's cost is the shortest of them, so that a briefly busy node does not look distant.
"""
SUSPECT_POLLS: Final = 3
"""A link that is silent for this many polls is no longer advertised."""
SILENT_POLLS: Final = 6
"""A link that is silent for this many polls is bypassed.

This is longer than ``SUSPECT_POLLS`` on purpose. If the peer has died, the other nodes will have stopped advertising
paths to it by the time that this node looks for an alternative path.
"""
HOP_US: Final = 100
"""The cost, in microseconds, that is added for each intermediate node.

Within one network, round-trip times are almost equal, and this cost makes the path with fewer hops win.
"""
SWITCH_SAVING_US_MIN: Final = 20_000
"""The time, in microseconds, that a new path must save before it replaces the current path.

The new path must also cost less than half as much as the current path. These thresholds are high because switching
loses the frames in flight.
"""


class HopRoute(NamedTuple):
    """A path and its cost. ``hops`` lists the nodes after this one, ending with the destination."""

    cost_us: int
    hops: tuple[int, ...]


class HopPeer:
    """The routing state for one other node."""

    __slots__ = (
        "accepts_direct",
        "boot",
        "circuit_id",
        "direct_up",
        "expected_frame_number",
        "gap_reported",
        "hops",
        "indirect_polls",
        "paths",
        "peer_circuit_id",
        "received_data",
        "role",
        "round_trips_us",
        "sent_frames",
        "sent_version",
        "silent_polls",
        "unheard_polls",
    )

    def __init__(self) -> None:
        # The direct links.
        self.direct_up = False
        self.received_data = False  # data has arrived since the last poll
        self.silent_polls = 0  # polls since data last arrived
        self.unheard_polls = 0  # polls for which it has reported receiving nothing from this node
        self.indirect_polls = 0  # polls for which other nodes have a link to it and this one does not
        self.round_trips_us: deque[int] = deque(maxlen=SAMPLES)  # round trips; empty if it never echoed a probe
        self.role = 0
        self.paths: dict[int, PathAdvertisement] = {}  # the paths that it advertises
        self.sent_version = 0  # the version of this node's paths last sent to it
        # The outgoing circuit.
        self.hops: tuple[int, ...] = ()  # empty if it is unreachable
        self.circuit_id = 0
        self.sent_frames = 0
        # The incoming circuit.
        self.boot = 0
        self.peer_circuit_id = 0
        self.accepts_direct = True  # frames on the direct link are accepted
        self.expected_frame_number = -1  # the number of the next forwarded frame expected, or -1 to accept none
        self.gap_reported = False  # a gap was reported since the last poll

    @property
    def cost_us(self) -> int:
        """The shortest recent round-trip time to the peer over the direct link, or 0 if it is unknown."""
        return min(self.round_trips_us, default=0)

    def is_working(self, polls_max: int) -> bool:
        """Return whether the direct link is working.

        A link is working if it is up and data has arrived in both directions within the last ``polls_max`` polls.
        """
        return self.direct_up and (not self.round_trips_us or max(self.silent_polls, self.unheard_polls) < polls_max)


def find_indirect_routes(local_node: NodeId, peers: Mapping[int, HopPeer]) -> dict[int, list[HopRoute]]:
    """Return all paths through other nodes, grouped by destination."""
    routes_by_node: dict[int, list[HopRoute]] = {}
    for first_hop, peer in peers.items():
        if not peer.is_working(SUSPECT_POLLS):
            continue
        cost_us = peer.cost_us + HOP_US
        for node, path in peer.paths.items():
            is_loop_free = len({local_node, first_hop, node, path.via}) == 4
            if is_loop_free:
                hops = (first_hop, path.via, node) if path.via else (first_hop, node)
                routes_by_node.setdefault(node, []).append(HopRoute(cost_us + path.cost_us, hops))
    return routes_by_node


def choose_path(current: tuple[int, ...], offered: list[HopRoute]) -> tuple[int, ...]:
    """Choose a path from ``offered``.

    The ``current`` path is kept unless it is no longer offered or another path is much cheaper.
    """
    best = min(offered)
    current_cost_us = next((route.cost_us for route in offered if route.hops == current), None)
    if current_cost_us is None:
        return best.hops

    is_much_cheaper = best.cost_us * 2 < current_cost_us and current_cost_us - best.cost_us > SWITCH_SAVING_US_MIN
    return best.hops if is_much_cheaper else current


def paths_differ(advertised: list[PathAdvertisement], current: list[PathAdvertisement]) -> bool:
    """Return whether the paths have changed enough to advertise again, ignoring small changes in round-trip time."""
    if len(advertised) != len(current):
        return True

    for old, new in zip(advertised, current, strict=True):
        if (old.node, old.via, old.role, old.address) != (new.node, new.via, new.role, new.address):
            return True
        tolerance_us = max(old.cost_us, SWITCH_SAVING_US_MIN) // 4
        if abs(old.cost_us - new.cost_us) > tolerance_us:
            return True
    return False
