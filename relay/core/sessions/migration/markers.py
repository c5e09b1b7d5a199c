"""Decides whether a message from another node precedes or follows that node's marker.

A marker is a notification, which keeps its place among the sender's messages on every link (see ``PeerRequests``).

Most messages are delivered as they arrive. But if each node has its own copy of a durable history, a publication is
delivered only once it has been stored, and a marker can overtake it meanwhile. Such publications are therefore numbered
as they arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec
from twisted.internet.interfaces import IReactorTime

from relay.core.sessions.migration.barrier import MigrationBarrier
from relay.util.node_ids import NodeMask
from relay.wire.internode import MessageOrigin

MARK: Final = "migration.mark"
MARKED: Final = "migration.marked"
STORE_WAIT_S: Final = 5.0


class MarkerRequest(msgspec.Struct, frozen=True, array_like=True):
    """The content of ``MARK``, with which a session's new node asks for a marker to itself and the old node.

    Attributes:
        move: The name of the migration.
        old_prefix: The prefix of the old node's session IDs.
    """

    session: str
    move: str
    old_prefix: str


class Marker(msgspec.Struct, frozen=True, array_like=True):
    """The content of ``MARKED``. The sender's later messages for the session are kept by its new node.

    Attributes:
        move: The name of the migration.
        linked_nodes: Is set only by the new node (see ``OutgoingMigration.on_marker``).
    """

    session: str
    move: str
    linked_nodes: str = ""


class Receipt(NamedTuple):
    """The node that sent a publication, and the publication's number in the order of arrival."""

    node: NodeMask
    number: int


class UnstoredPublications:
    """Tracks the publications from other nodes that wait for this node's store.

    Attributes:
        latest_number: The number of the latest one that has arrived.
        current: The receipt of the one that is being delivered, or None.
    """

    def __init__(self, source: MessageOrigin, clock: IReactorTime) -> None:
        self.latest_number = 0
        self.current: Receipt | None = None
        self._source = source
        self._clock = clock
        self._barrier = MigrationBarrier()

    def add(self) -> Receipt:
        """Register the publication that has just arrived. The result must be passed to ``delivering``."""
        self.latest_number = self._barrier.begin()
        return Receipt(self._source.node, self.latest_number)

    @contextmanager
    def delivering(self, receipt: Receipt) -> Iterator[None]:
        """Restore a publication's origin within a ``with`` block, and then count it as delivered."""
        previous_node = self._source.node
        self._source.node = receipt.node
        self.current = receipt
        try:
            yield
        finally:
            self._source.node = previous_node
            self.current = None
            self._barrier.end(receipt.number)

    def when_delivered(self, done: Callable[[bool], object]) -> None:
        """Call ``done(True)`` once the publications so far have been delivered, or ``done(False)`` on a timeout."""
        if not self._barrier:
            done(True)
            return
        delivered = self._barrier.when_finished().addTimeout(STORE_WAIT_S, self._clock)
        delivered.addCallbacks(lambda _: done(True), lambda timeout: done(False))


class Markers:
    """The markers that one side of a migration has received. ``mask`` has the nodes that sent them."""

    def __init__(self, unstored: UnstoredPublications) -> None:
        self.mask: NodeMask = 0
        self._unstored = unstored
        self._preceding_numbers: dict[NodeMask, int] = {}

    def add(self, node: NodeMask) -> None:
        """Record a node's marker. Only its first one counts."""
        self.mask |= node
        self._preceding_numbers.setdefault(node, self._unstored.latest_number)

    def is_after_marker(self, node: NodeMask) -> bool:
        """Return whether the message from ``node`` that is being delivered arrived after that node's marker."""
        if not node & self.mask:
            return False
        receipt = self._unstored.current
        return receipt is None or receipt.number > self._preceding_numbers[node]
