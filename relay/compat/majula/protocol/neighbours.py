"""Manages the links to neighbouring Majula nodes: admission, cost measurement and link selection.

A link's *cost* is its round-trip time. It is measured by sending a cost request, which the neighbour echoes.

relay sends a heartbeat on each link every second. With two links to a node, it uses the newer.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import TYPE_CHECKING, Final

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.frames import Frame
from relay.errors import RemoteProtocolError
from relay.util.bounded_table import BoundedTable

if TYPE_CHECKING:
    from relay.compat.majula.protocol.link import MajulaLinkProtocol
    from relay.config.majula import Majula

COST_UNMEASURED: Final = 1_000_000_000
"""The cost of a link in nanoseconds until it is measured.

The value is high, so that a link that never answers is chosen last.
"""
PROBES_MAX: Final = 8
"""The maximum number of unanswered cost requests per link."""
SETTLE_S: Final = 1.0
"""How long to allow for a neighbour to process the response to its first cost request.

A Majula node adds the link to its own routing table only when it gets that response.
"""


class DuplicateFilter:
    """Detects repeated keys within a time window.

    A key is remembered for at least ``retention_s`` seconds, and at most twice as long. If there are more than
    ``count_max`` keys, the older half is evicted early.
    """

    def __init__(self, retention_s: float, count_max: int) -> None:
        self._retention_s = retention_s
        self._generation_size = max(1, count_max // 2)
        self._rotated_at_s = 0.0
        self._new: set[int] = set()
        self._old: set[int] = set()

    def is_duplicate(self, key: object, now_s: float) -> bool:
        """Record ``key`` and return whether it was seen before."""
        age_s = now_s - self._rotated_at_s
        if age_s >= self._retention_s or len(self._new) >= self._generation_size:
            self._old = self._new if age_s < 2 * self._retention_s else set()
            self._new = set()
            self._rotated_at_s = now_s

        digest = hash(key)
        if digest in self._new or digest in self._old:
            return True
        self._new.add(digest)
        return False


class _LinkStats:
    """The measured cost of a link. ``probes`` maps the text of each pending cost request to its send time.

    ``mutual_from_s`` is the time from which the neighbour is known to have this link in its own routing table.
    """

    def __init__(self) -> None:
        self.probes: BoundedTable[str, float] = BoundedTable(PROBES_MAX)
        self.cost = 0
        self.mutual_from_s = inf


class Neighbours:
    """The admitted links of the local node.

    A neighbour may have several links, for example when both sides connect. Messages are sent on the newest link,
    because an older link may have failed unnoticed.
    """

    def __init__(self, options: Majula) -> None:
        self._options = options
        self._stats: dict[MajulaLinkProtocol, _LinkStats] = {}
        self._seen_registrations = DuplicateFilter(2 * options.clock_skew_s_max, options.seen_max)
        self.link_by_node: dict[str, MajulaLinkProtocol] = {}

    def __iter__(self) -> Iterator[MajulaLinkProtocol]:
        return iter(list(self._stats))

    def check(self, link: MajulaLinkProtocol, register: Frame, unix_s: float, now_s: float) -> None:
        """Validate a peer's registration. Raises ``RemoteProtocolError`` to reject the link."""
        options = self._options
        skew_s = abs(frames.verify_registration(register, str(options.token)) - unix_s)
        if register.source == options.node:
            raise RemoteProtocolError(f"the peer has this node's own id {options.node!r} (majula.node)")
        if link.certificate and link.certificate != register.source:
            raise RemoteProtocolError(f"the certificate is for {link.certificate!r}, not for {register.source!r}")
        if skew_s > options.clock_skew_s_max:
            raise RemoteProtocolError(
                f"the time in the register is off by {skew_s:.0f} s; at most {options.clock_skew_s_max:g} s are "
                "allowed (majula.clock_skew_s_max)"
            )
        if len(self._stats) >= options.links_max:
            raise RemoteProtocolError(f"the limit of {options.links_max} links is reached (majula.links_max)")
        if self._seen_registrations.is_duplicate(register.data, now_s):
            raise RemoteProtocolError("this register was used before; each needs a new nonce")

    def add(self, link: MajulaLinkProtocol) -> None:
        """Add an admitted link."""
        self._stats[link] = _LinkStats()
        self.link_by_node[link.peer] = link

    def remove(self, link: MajulaLinkProtocol) -> None:
        """Remove a closed link."""
        del self._stats[link]
        self.link_by_node = {other.peer: other for other in self._stats}

    def write(self, link: MajulaLinkProtocol, frame: Frame) -> None:
        """Send ``frame`` to the neighbour at the other end of ``link``."""
        frame.last_sender = self._options.node
        frame.route = link.peer if frame.to else ""
        link.write(frame)

    def flood(self, frame: Frame, last_hop: str) -> None:
        """Send ``frame`` to all neighbours, except the node that created it and the neighbour that delivered it."""
        frame.ttl = 1
        for node, link in list(self.link_by_node.items()):
            if node not in (last_hop, frame.source):
                self.write(link, frame)

    def costs(self) -> dict[str, int]:
        """Return the cost of the link to each neighbour, in nanoseconds."""
        return {node: self._stats[link].cost or COST_UNMEASURED for node, link in self.link_by_node.items()}

    def mark_mutual(self, link: MajulaLinkProtocol, from_s: float) -> None:
        """Record that the neighbour will have ``link`` in its own routing table by the time ``from_s``."""
        stats = self._stats[link]
        stats.mutual_from_s = min(stats.mutual_from_s, from_s)

    def is_mutual(self, link: MajulaLinkProtocol, now_s: float) -> bool:
        """Return whether the neighbour is known to have ``link`` in its own routing table."""
        return link in self._stats and self._stats[link].mutual_from_s <= now_s

    def record_probe(self, link: MajulaLinkProtocol, text: str, now_s: float) -> None:
        """Record that a cost request with ``text`` is being sent."""
        self._stats[link].probes[text] = now_s

    def update_cost(self, link: MajulaLinkProtocol, text: str, now_s: float) -> None:
        """Update a link's cost from a response.

        The cost is a moving average, so that a single slow response does not change the routes.
        """
        stats = self._stats[link]
        sent_s = stats.probes.pop(text, None)
        if sent_s is not None:
            cost = max(1, round((now_s - sent_s) * 1e9))
            stats.cost = (stats.cost + cost) // 2 if stats.cost else cost
