"""A node that is about to stop hands its sessions over.

goodbye ─▶ clients come back elsewhere, and fetch theirs ─▶ nobody has for a moment ─▶ the rest is offered to the
           other nodes in turn, where it waits for its clients ─▶ all have gone, or none goes any more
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

LOOK_S: Final = 0.1
QUIET_S: Final = 0.5
"""When no client has fetched its session for so long, those that are left are offered."""
OFFERED_MAX: Final = 200
"""Sessions that are offered and not taken yet."""
AGAIN_S: Final = 1.0
"""One that was not taken is offered to the next node after this."""
IDLE_ROUNDS: Final = 2
"""When nothing is left the others are asked so often: behind the first answer nothing comes for its sessions any more,
with the second they have what was passed on. What is on a link when it ends is lost."""


class ShutdownHandover:
    """``done`` fires with the number of sessions that are left: when none has gone for ``patience_s``, and after
    ``within_s`` at the latest."""

    def __init__(self, moves: MigrationManager, patience_s: float, within_s: float) -> None:
        self.done: Deferred[int] = Deferred()
        self.offered: dict[str, float] = {}
        """When each session was offered."""
        self._moves = moves
        self._clock = moves.hub.clock
        self._patience_s = patience_s
        self._until_s = self._clock.seconds() + within_s
        self._quiet_s = self._clock.seconds()
        self._left = len(moves.hub.sessions)
        self._turns: deque[int] = deque()
        self._alone = False
        """The others stop, too."""
        self._idle = 0
        """Answers of theirs that were asked for when nothing was left."""
        self._look()

    def _look(self) -> None:
        moves, now_s = self._moves, self._clock.seconds()
        waiting = [each for each in moves.hub.sessions.values() if moves.movable(each)]
        if len(waiting) < self._left:
            self._left, self._quiet_s = len(waiting), now_s
        gone = (each for known in moves.gone.values() for each in known.values())
        busy = waiting or moves.arriving or any(each.busy or not each.arrived for each in gone)
        self._idle = 0 if busy else self._idle
        late = now_s >= min(self._quiet_s + self._patience_s, self._until_s)
        if self._alone or self._idle >= IDLE_ROUNDS or late or not self._ask(not busy):
            if waiting:
                log.warn(
                    "{count} sessions could not be handed over (timing.handover_s, handover_max_s): their clients "
                    "begin new ones",
                    count=len(waiting),
                )
            self.done.callback(len(waiting))
            return
        if now_s - self._quiet_s >= QUIET_S or self.offered:
            self._offer(waiting, now_s)
        self._moves.hub.wheel.after(LOOK_S, self._look)

    def _ask(self, idle: bool) -> bool:
        """Have the other nodes say whether they go on; False: there are none."""

        def heard(tally: DeliveryTally) -> None:
            self._alone = not (tally.reached or tally.unsure)
            self._idle += idle

        return self._moves.elsewhere.tell("-", Target(OFFER, node=self._moves.others()), Message(0), None, heard) > 0

    def _offer(self, waiting: list[Session], now_s: float) -> None:
        """The next ones, each to another node."""
        here = {each.id for each in waiting}
        self.offered = {name: at_s for name, at_s in self.offered.items() if name in here}
        for session in waiting:
            if len(self.offered) >= OFFERED_MAX:
                return
            if (
                isinstance(session.moving, OutgoingMigration)
                or now_s - self.offered.get(session.id, -AGAIN_S) < AGAIN_S
            ):
                continue
            self.offered[session.id] = now_s
            self._moves.elsewhere.tell("-", Target(OFFER, session.id, node=self._next(session)), Message(0), None, None)

    def _next(self, session: Session) -> int:
        """The node whose turn it is, as a bit. Not this node's other workers, which stop, too; for a session that is
        found by its device a worker 0, which serves these."""
        elsewhere, lasts = self._moves.elsewhere, session in self._moves.dialects
        others = sum(
            each.bit for each in elsewhere.others()
            if node_of(each.node) != node_of(elsewhere.node) and not (lasts and worker_of(each.node))
        ) or self._moves.others()  # fmt: skip
        while self._turns and not self._turns[0] & others:
            self._turns.popleft()
        if not self._turns:
            self._turns.extend(1 << at for at in range(others.bit_length()) if others >> at & 1)
        return self._turns.popleft()
