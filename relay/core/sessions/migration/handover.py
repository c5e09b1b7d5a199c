"""Hands a stopping node's sessions over to the other nodes.

The stopping node first disconnects its clients. Each client reconnects to another node, which then fetches the client's
session. Some clients do not reconnect promptly. After a short wait, the remaining sessions are therefore offered to
the other nodes in turn, and wait for their clients there. The handover ends when all sessions have left and their
calls have finished, or when it makes no more progress.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.internode.round_trips import ask_peers
from relay.core.sessions.migration.outgoing import OutgoingMigration
from relay.wire.internode import worker_of

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session

log = Logger()

OFFER: Final = "migration.offer"
"""A notification that asks the receiver to take over the session with the given ID, unless it is stopping too."""
IS_STOPPING: Final = "migration.is_stopping"
"""A request that returns whether the receiver is handing over its own sessions."""
POLL_S: Final = 0.1
QUIET_S: Final = 0.5
"""If no session has been fetched for this long, the remaining sessions are offered to other nodes."""
CLIENTS_FIRST_S: Final = 2.0
"""The longest wait before sessions are offered, so that slow clients do not use up the time for the handover."""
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
        self._offer_from_s = self._clock.seconds() + CLIENTS_FIRST_S
        self._progressed_at_s = self._clock.seconds()
        self._remaining_counts = math.inf, math.inf
        """The sessions that are still here, and those that have left but whose calls still pass through this node."""
        self._next_nodes: deque[int] = deque()
        self._is_last_node = False
        """Whether all other nodes are stopping too."""
        self._idle_rounds = 0
        """The number of round trips to the other nodes that have completed since the last session left."""
        self._poll()

    def _poll(self) -> None:
        migrations = self._migrations
        now_s = self._clock.seconds()
        waiting = [session for session in migrations.hub.sessions.values() if migrations.can_migrate(session)]
        departed = [move for by_name in migrations.departed.values() for move in by_name.values()]
        forwarding_count = sum(move.busy or not move.arrived for move in departed)
        if (len(waiting), forwarding_count) < self._remaining_counts:
            self._remaining_counts = len(waiting), forwarding_count
            self._progressed_at_s = now_s

        is_busy = waiting or migrations.arriving or forwarding_count
        if is_busy:
            self._idle_rounds = 0

        # A call shows no progress until it is answered.
        is_stalled = now_s >= self._progressed_at_s + self._timeout_s and not any(map(_has_running_call, departed))
        has_timed_out = is_stalled or now_s >= self._until_s
        is_over = self._is_last_node or self._idle_rounds >= IDLE_ROUNDS or has_timed_out
        if is_over or not self._query_nodes(idle=not is_busy):
            self._warn_of_lost_sessions(waiting)
            self.done.callback(len(waiting))
            return

        if now_s - self._progressed_at_s >= QUIET_S:
            self._offer_from_s = now_s
        if now_s >= self._offer_from_s:
            self._offer(waiting, now_s)
        self._migrations.hub.wheel.call_later(POLL_S, self._poll)

    def _warn_of_lost_sessions(self, remaining: list[Session]) -> None:
        if self._is_last_node or not self._migrations.has_successors():
            # No node is left at which their clients could miss them, and the next start restores them.
            remaining = [session for session in remaining if session.persistent is None]
        if remaining:
            log.warn(
                "{count} sessions could not be handed over (timing.handover_s, handover_max_s): their clients "
                "must start new ones",
                count=len(remaining),
            )

    def _query_nodes(self, idle: bool) -> bool:
        """Ask the other nodes whether they will keep running. Return False if there are none."""
        requests = self._migrations.requests
        if not requests.peers():
            return False

        def answered(results: list[object]) -> None:
            self._is_last_node = all(result is True for result in results)  # One that does not answer may stay.
            if idle:
                self._idle_rounds += 1

        ask_peers(requests, IS_STOPPING, None, bool).addCallback(answered)
        return True

    def _offer(self, waiting: list[Session], now_s: float) -> None:
        """Offer the next waiting sessions to the other nodes in turn."""
        waiting_ids = {session.id for session in waiting}
        self.offered = {name: at_s for name, at_s in self.offered.items() if name in waiting_ids}
        for session in waiting:
            if len(self.offered) >= OFFERED_MAX and session.id not in self.offered:
                continue
            was_just_offered = now_s - self.offered.get(session.id, -RETRY_S) < RETRY_S
            if was_just_offered or isinstance(session.migration, OutgoingMigration):
                continue

            successor = self._choose_successor(session)
            if not successor:
                continue

            self.offered[session.id] = now_s
            self._migrations.notify(successor, OFFER, session.id)

    def _choose_successor(self, session: Session) -> int:
        """Return the next node to offer ``session`` to, as a bitmask of nodes with only that node's bit set.

        The other worker processes of this node are not chosen, because they are stopping too.

        Some clients, such as MQTT clients, find their session by device rather than by session ID. Only worker 0 of
        each node serves those clients, so their sessions are offered to worker 0 of another node. If there is none, the
        result is 0, and the session stays in the store. Any other worker would take it out of there, and lose it.
        """
        is_persistent = session in self._migrations.dialects
        eligible_mask = 0
        for peer in self._migrations.find_successors():
            if not (is_persistent and worker_of(peer.node)):
                eligible_mask |= peer.bit
        if not eligible_mask:
            if is_persistent:
                return 0
            eligible_mask = self._migrations.others_mask()

        while self._next_nodes and not self._next_nodes[0] & eligible_mask:
            self._next_nodes.popleft()
        if not self._next_nodes:
            self._next_nodes.extend(1 << bit for bit in range(eligible_mask.bit_length()) if eligible_mask >> bit & 1)
        return self._next_nodes.popleft()


def _has_running_call(move: OutgoingMigration) -> bool:
    """Return whether a call from or to a session that has left still passes through this node. Streams do not count."""
    session = move.session
    return any(
        call.awaits_single_reply for call in (*session.outgoing_calls.values(), *session.incoming_calls.values())
    )
