"""Hands a stopping node's sessions over to the other nodes.

The stopping node first disconnects its clients. Each client reconnects to another node, which then fetches the client's
session. Some clients do not reconnect promptly. Once no more sessions are being fetched, the remaining sessions are
therefore offered to the other nodes in turn, and wait for their clients there. The handover ends when all sessions have
left, or when it makes no more progress.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.sessions.migration.outgoing import OutgoingMigration
from relay.wire.internode import OFFER, DeliveryTally, Target, node_of, worker_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.core.moves.stopping")

POLL_S: Final = 0.1
QUIET_S: Final = 0.5
"""If no session has been fetched for this long, the remaining sessions are offered to other nodes."""
OFFERED_MAX: Final = 200
"""The maximum number of outstanding offers."""
RETRY_S: Final = 1.0
"""The delay before a session that was not taken is offered to the next node."""
IDLE_ROUNDS: Final = 2
"""The number of round trips to make to the other nodes after the last session has left.

They are needed because closing a link discards any data in transit. After the first round trip, no more messages arrive
here for the departed sessions. After the second, the other nodes have received everything that this node forwarded.
"""


class ShutdownHandover:
    """Migrates all sessions away from a stopping node.

    Attributes:
        done: Fires with the number of sessions left behind. The handover gives up after ``timeout_s`` seconds without
            progress, or ``within_s`` seconds in total.
    """

    def __init__(self, migrations: MigrationManager, timeout_s: float, within_s: float) -> None:
        self.done: Deferred[int] = Deferred()
        self.offered: dict[str, float] = {}
        """When each session was offered."""
        self._migrations = migrations
        self._clock = migrations.hub.clock
        self._timeout_s = timeout_s
        self._until_s = self._clock.seconds() + within_s
        self._quiet_s = self._clock.seconds()
        self._left = len(migrations.hub.sessions)
        self._next_nodes: deque[int] = deque()
        self._is_last_node = False
        """Whether all other nodes are stopping too."""
        self._idle = 0
        """The number of round trips to the other nodes that have completed since the last session left."""
        self._poll()

    def _poll(self) -> None:
        migrations, now_s = self._migrations, self._clock.seconds()
        waiting = [each for each in migrations.hub.sessions.values() if migrations.movable(each)]
        if len(waiting) < self._left:
            self._left, self._quiet_s = len(waiting), now_s
        departed = (each for known in migrations.departed.values() for each in known.values())
        busy = waiting or migrations.arriving or any(each.busy or not each.arrived for each in departed)
        self._idle = 0 if busy else self._idle
        late = now_s >= min(self._quiet_s + self._timeout_s, self._until_s)
        if self._is_last_node or self._idle >= IDLE_ROUNDS or late or not self._query_nodes(not busy):
            if waiting:
                log.warn(
                    "{count} sessions could not be handed over (timing.handover_s, handover_max_s): their clients "
                    "must start new ones",
                    count=len(waiting),
                )
            self.done.callback(len(waiting))
            return
        if now_s - self._quiet_s >= QUIET_S or self.offered:
            self._offer(waiting, now_s)
        self._migrations.hub.wheel.after(POLL_S, self._poll)

    def _query_nodes(self, idle: bool) -> bool:
        """Ask the other nodes whether they will keep running. Return False if there are none."""

        def on_tally(tally: DeliveryTally) -> None:
            self._is_last_node = not (tally.reached or tally.unsure)
            self._idle += idle

        return (
            self._migrations.remote_nodes.tell(
                "-", Target(OFFER, node=self._migrations.others()), Message(0), None, on_tally
            )
            > 0
        )

    def _offer(self, waiting: list[Session], now_s: float) -> None:
        """Offer the next waiting sessions to the other nodes in turn."""
        waiting_ids = {each.id for each in waiting}
        self.offered = {name: at_s for name, at_s in self.offered.items() if name in waiting_ids}
        for session in waiting:
            if len(self.offered) >= OFFERED_MAX:
                return
            if (
                isinstance(session.moving, OutgoingMigration)
                or now_s - self.offered.get(session.id, -RETRY_S) < RETRY_S
            ):
                continue
            self.offered[session.id] = now_s
            self._migrations.remote_nodes.tell(
                "-", Target(OFFER, session.id, node=self._next(session)), Message(0), None, None
            )

    def _next(self, session: Session) -> int:
        """Return the next node to offer ``session`` to, as a bitmask of nodes with only that node's bit set.

        The other worker processes of this node are not chosen, because they are stopping too.

        Some clients, such as MQTT clients, find their session by device rather than by session ID. Only worker 0 of
        each node serves those clients, so their sessions are offered to worker 0 of another node.
        """
        remote_nodes, persistent = self._migrations.remote_nodes, session in self._migrations.dialects
        others = (
            sum(
                each.bit
                for each in remote_nodes.others()
                if node_of(each.node) != node_of(remote_nodes.node) and not (persistent and worker_of(each.node))
            )
            or self._migrations.others()
        )
        while self._next_nodes and not self._next_nodes[0] & others:
            self._next_nodes.popleft()
        if not self._next_nodes:
            self._next_nodes.extend(1 << at for at in range(others.bit_length()) if others >> at & 1)
        return self._next_nodes.popleft()
