"""Log messages about cluster links, throttled so that no remote party can flood the log.

==================================  ===============================================================================
Event                               Logged
==================================  ===============================================================================
An unknown peer's link is refused   Once per ``repeat_s`` for each address and kind of refusal. The text is not part
                                    of the key, because the peer chooses it. At most ``STRANGERS_MAX`` messages for
                                    all addresses together, followed by the number suppressed.
A node's link is refused or ends    Once per ``repeat_s`` for each node, kind of refusal and direction.
A link goes up or down              Each once per ``repeat_s`` for each node, followed by the number of further
                                    changes and the current state.
==================================  ===============================================================================
"""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from relay.cluster.links.handshake import REFUSED_PROTOCOL, REFUSED_VERSION, LinkRefused
from relay.errors import RemoteProtocolError
from relay.util.log_throttle import LogThrottle, SecondsClock

log = Logger(namespace="relay.cluster.link_lines")

STRANGERS_MAX: Final = 30
"""The limit on messages about unknown peers per ``repeat_s``."""
NODES_MAX: Final = 1024
"""The limit on messages about known nodes per ``repeat_s``. No real cluster reaches it by accident."""


class LinkLog:
    """Logs the events of one link transport, which must call ``look`` periodically.

    Args:
        purpose: Added to messages about links that do not carry Raft traffic.
    """

    __slots__ = ("_changes", "_nodes", "_purpose", "_strangers")

    def __init__(self, clock: SecondsClock, repeat_s: float, purpose: str = "") -> None:
        self._purpose = purpose
        self._strangers = LogThrottle(clock, repeat_s, STRANGERS_MAX)
        self._nodes = LogThrottle(clock, repeat_s, NODES_MAX)
        # For each node, the number of changes not yet logged and whether the link is up.
        self._changes: dict[int, tuple[int, bool]] = {}

    def stranger(self, host: str, error: RemoteProtocolError | str) -> None:
        """Log that an inbound link from ``host`` was refused."""
        if self._strangers.allows((host, _kind(error))):
            log.warn("cluster link with {host} refused: {reason}", host=host, reason=error)

    def refused(self, node: int, host: str, error: RemoteProtocolError) -> None:
        """Log that an outbound link was refused."""
        if self._nodes.allows((node, _kind(error), "refused")):
            log.warn("cluster link with {host} refused: link to node {node}: {reason}",
                     host=host, node=node, reason=error)  # fmt: skip

    def ended(self, node: int, host: str, error: RemoteProtocolError, *, dialled: bool) -> None:
        """Log that an established link ended with a protocol error."""
        if self._nodes.allows((node, _kind(error), dialled)):
            log.warn("the link {way} node {node} at {host} ended: {reason}",
                     way="to" if dialled else "from", host=host, node=node, reason=error)  # fmt: skip

    def moved(self, node: int, address: str) -> None:
        """Log that ``node`` has restarted with another address."""
        log.info("node {node} has announced a new address, {address}", node=node, address=address)

    def not_reached(self, node: int, address: str, why: str) -> None:
        """Log that a connection attempt failed."""
        if self._nodes.allows((node, "not reached")):
            log.info("node {node} at {address} cannot be reached: {why}", node=node, address=address, why=why)

    def changed(self, node: int, *, stands: bool) -> None:
        """Log that the link to ``node`` went up or down."""
        count, _ = self._changes.pop(node, (0, False))
        if not self._nodes.allows((node, stands)):
            self._changes[node] = (count + 1, stands)
            return
        form = "linked to node {node}{purpose}" if stands else "the link to node {node}{purpose} is down"
        form += ", {count} times since the last line" if count else ""
        log.info(form, node=node, count=count, purpose=self._purpose)

    def look(self) -> None:
        """Log summaries of the suppressed messages. The summaries are throttled too."""
        if self._strangers.overflow and self._nodes.allows("left out"):
            count, self._strangers.overflow = self._strangers.overflow, 0
            log.warn("{count} more messages about refused cluster links were suppressed", count=count)
        for node, (count, stands) in list(self._changes.items()):
            if not (self._nodes.logged_recently((node, True)) or self._nodes.logged_recently((node, False))):
                del self._changes[node]
                how = "is up" if stands else "is down"
                log.info("the link to node {node}{purpose} went up or down {count} more times, and {how}",
                         node=node, count=count, how=how, purpose=self._purpose)  # fmt: skip


def _kind(error: RemoteProtocolError | str) -> object:
    """Return the throttle key for a refusal. The set of keys is small and fixed, so a peer cannot evade the throttle.
    """
    if isinstance(error, str):
        return error
    code = error.refusal if isinstance(error, LinkRefused) else REFUSED_PROTOCOL
    return code if REFUSED_VERSION <= code <= REFUSED_PROTOCOL else REFUSED_PROTOCOL
