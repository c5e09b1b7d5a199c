"""Logs events on the links between nodes, at a limited rate so that no remote party can flood the log.

Similar messages are logged at most once in each period of ``repeat_s`` seconds.

- When a link from an unknown peer is refused, one message is logged for each address and kind of refusal. The text of
  the refusal is ignored when messages are compared, because the peer chooses it. All addresses together produce at most
  ``INBOUND_HOSTS_MAX`` messages, and a later message reports how many were suppressed.
- When a link with a known node is refused or ends with an error, one message is logged for each node, kind of refusal
  and direction.
- When a link keeps going up and down, one "up" and one "down" message are logged for each node. A later message reports
  the number of further changes and the current state.
"""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from relay.cluster.links.handshake import REFUSED_PROTOCOL, REFUSED_VERSION, LinkRefused
from relay.errors import RemoteProtocolError
from relay.util.log_throttle import LogThrottle, SecondsClock
from relay.util.node_ids import NodeId

log = Logger()

INBOUND_HOSTS_MAX: Final = 30
"""The maximum number of log messages about unknown peers in each period of ``repeat_s`` seconds."""
NODES_MAX: Final = 1024
"""The maximum number of log messages about known nodes in each period of ``repeat_s`` seconds.

The limit is far above what a real cluster produces in normal use.
"""


class LinkLog:
    """Logs the link events of one ``TcpTransport``. The transport must call ``log_summaries`` periodically.

    Args:
        purpose: Text that tells the reader which kind of link a message is about, such as " for messages". It is empty
            for Raft links.
    """

    __slots__ = ("_inbound_throttle", "_node_throttle", "_purpose", "_unlogged_changes")

    def __init__(self, clock: SecondsClock, repeat_s: float, purpose: str = "") -> None:
        self._purpose = purpose
        self._inbound_throttle = LogThrottle(clock, repeat_s, INBOUND_HOSTS_MAX)
        self._node_throttle = LogThrottle(clock, repeat_s, NODES_MAX)
        # For each node, the number of changes not yet logged and whether the link is up.
        self._unlogged_changes: dict[int, tuple[int, bool]] = {}

    def inbound_refused(self, host: str, error: RemoteProtocolError | str) -> None:
        """Log that an inbound link from ``host`` was refused."""
        if self._inbound_throttle.allows((host, _refusal_category(error))):
            log.warn("cluster link with {host} refused: {reason}", host=host, reason=error)

    def refused(self, node: NodeId, host: str, error: RemoteProtocolError) -> None:
        """Log that an outbound link was refused."""
        if self._node_throttle.allows((node, _refusal_category(error), "refused")):
            log.warn(
                "cluster link with {host} refused: link to node {node}: {reason}", host=host, node=node, reason=error
            )

    def ended(self, node: NodeId, host: str, error: RemoteProtocolError, *, dialled: bool) -> None:
        """Log that an established link ended with a protocol error."""
        if self._node_throttle.allows((node, _refusal_category(error), dialled)):
            log.warn(
                "the link {way} node {node} at {host} ended: {reason}",
                way="to" if dialled else "from",
                host=host,
                node=node,
                reason=error,
            )

    def address_changed(self, node: NodeId, address: str) -> None:
        """Log that ``node`` has restarted with another address."""
        log.info("node {node} has announced a new address, {address}", node=node, address=address)

    def connect_failed(self, node: NodeId, address: str, reason: str) -> None:
        """Log that a connection attempt failed."""
        if self._node_throttle.allows((node, "not reached")):
            log.info("node {node} at {address} cannot be reached: {why}", node=node, address=address, why=reason)

    def changed(self, node: NodeId, *, is_up: bool) -> None:
        """Log that the link to ``node`` went up or down."""
        count, _ = self._unlogged_changes.pop(node, (0, False))
        if not self._node_throttle.allows((node, is_up)):
            self._unlogged_changes[node] = (count + 1, is_up)
            return

        template = "linked to node {node}{purpose}" if is_up else "the link to node {node}{purpose} is down"
        if count:
            template += ", {count} times since the last line"
        log.info(template, node=node, count=count, purpose=self._purpose)

    def log_summaries(self) -> None:
        """Log summaries of the suppressed messages. The summaries are throttled too."""
        if self._inbound_throttle.overflow and self._node_throttle.allows("left out"):
            count = self._inbound_throttle.overflow
            self._inbound_throttle.overflow = 0
            log.warn("{count} more messages about refused cluster links were suppressed", count=count)

        for node, (count, is_up) in list(self._unlogged_changes.items()):
            if not (
                self._node_throttle.logged_recently((node, True)) or self._node_throttle.logged_recently((node, False))
            ):
                del self._unlogged_changes[node]
                state = "is up" if is_up else "is down"
                log.info(
                    "the link to node {node}{purpose} went up or down {count} more times, and {how}",
                    node=node,
                    count=count,
                    how=state,
                    purpose=self._purpose,
                )


def _refusal_category(error: RemoteProtocolError | str) -> object:
    """Return the category under which a refusal is rate-limited.

    There are only a few fixed categories, so a peer cannot evade the limit by varying its errors.
    """
    if isinstance(error, str):
        return error
    code = error.refusal if isinstance(error, LinkRefused) else REFUSED_PROTOCOL
    return code if REFUSED_VERSION <= code <= REFUSED_PROTOCOL else REFUSED_PROTOCOL
