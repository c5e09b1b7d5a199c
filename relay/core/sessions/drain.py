"""Clients are asked to leave, one after the other over some time: when the node stops, when it drains, when a listener
is stopped.

    Farewell   one such time, for the connections that were there at its beginning; can be taken back
    Drain      the node lets nobody in and sends everybody elsewhere, until an operator says otherwise

Sessions that were begun to operate the node (the feature ``operate`` of their hello) are let in and left alone, if
they may do so: who drains a node wants to see how far it is, and may want to take it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from relay.core.rpc.system_access import SystemProcedureGuard
from relay.errors import Unavailable

if TYPE_CHECKING:
    from twisted.internet.interfaces import IDelayedCall, IReactorTime

    from relay.core.identity import Identity
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.core.sessions.connection import Connection
    from relay.wire.handshake import Hello

OPERATE: Final = "operate"
"""The feature of a hello."""
OPERATORS_DOORS: Final = ("$admin", "$raft")
"""Who may call a procedure behind one of them may operate."""
TURN_MAX: Final = 100
"""Connections that are asked before others have their turn."""
STEP_S_MIN: Final = 0.01
ELSEWHERE: Final = "the node is draining; connect to another node"


class GradualDisconnect:
    """``leave(connection, left_s)`` is called for each of ``connections``, evenly over ``over_s``;
    ``left_s``: until all had their turn. ``asked``: how many had."""

    def __init__(
        self,
        clock: IReactorTime,
        connections: Iterable[Connection],
        over_s: float,
        leave: Callable[[Connection, float], None],
    ) -> None:
        self._clock = clock
        self._waiting = list(connections)
        self._over_s = over_s
        self._leave = leave
        self._began_s = clock.seconds()
        self._next: IDelayedCall | None = None
        self._jammed: Callable[[], bool] = lambda: False
        self._spare_s = 0.0
        self.asked = 0
        self._go_on()

    def pause_while(self, jammed: Callable[[], bool], spare_s: float) -> None:
        """Ask nobody while ``jammed()``, which may make it longer by ``spare_s`` in all."""
        self._jammed, self._spare_s = jammed, spare_s

    def cancel(self) -> None:
        """Ask no more of them."""
        self._waiting = []
        if self._next is not None and self._next.active():
            self._next.cancel()

    def _go_on(self) -> None:
        if self._spare_s > 0 and self._jammed():
            self._next = self._clock.callLater(STEP_S_MIN, self._paused, self._clock.seconds())
            return
        waiting, over_s = self._waiting, self._over_s
        step_s = over_s / len(waiting) if waiting else 0.0
        now_s = self._clock.seconds() - self._began_s
        until = min(len(waiting), self.asked + TURN_MAX)
        while self.asked < until and self.asked * step_s <= now_s:
            connection = waiting[self.asked]
            self.asked += 1
            self._leave(connection, over_s - (self.asked - 1) * step_s)
        if self.asked < len(self._waiting):
            due_s = self.asked * step_s - now_s
            self._next = self._clock.callLater(max(due_s, STEP_S_MIN) if due_s > 0 else 0, self._go_on)

    def _paused(self, since_s: float) -> None:
        paused_s = self._clock.seconds() - since_s
        self._began_s += paused_s
        self._spare_s -= paused_s
        self._go_on()


class Drain:
    """See the module. One per ``ConnectionAdmission``. ``total``: connections at the start; ``ends_at`` and
    ``began_at`` are Unix times."""

    def __init__(self, gate: ConnectionAdmission) -> None:
        self._gate = gate
        self._farewell: GradualDisconnect | None = None
        self.spared: set[Connection] = set()
        """Those that operate the node, or say so and are not identified yet."""
        self.on = False
        self.total = 0
        self.began_at = self.ends_at = 0.0

    def start(self, over_s: float, to: str = "") -> None:
        """Begin, or go on with another time for those that are left. ``to``: the address that they are to prefer."""
        gate = self._gate
        staying = self._staying()
        now = gate.hub.wall()
        if not self.on:
            self.on, self.total, self.began_at = True, len(staying), now
        self.ends_at = now + (over_s if staying else 0.0)
        if self._farewell is not None:
            self._farewell.cancel()
        self._farewell = GradualDisconnect(
            gate.hub.clock, staying, over_s, lambda each, _: gate.send_away(each, ELSEWHERE, to)
        )

    def cancel(self) -> None:
        """Let clients in again; who was not asked to leave stays."""
        if self._farewell is not None:
            self._farewell.cancel()
        self._farewell = None
        self.on = False
        self.total = 0
        self.began_at = self.ends_at = 0.0

    @property
    def left(self) -> int:
        """Clients that are still connected."""
        return len(self._staying())

    def greet(self, connection: Connection, hello: Hello) -> None:
        """Somebody says hello. Raises ``Unavailable`` when it must go elsewhere."""
        if OPERATE in hello.features:
            self.spared.add(connection)
        elif self.on:
            raise Unavailable(ELSEWHERE)

    def turns_away(self, connection: Connection, identity: Identity) -> bool:
        """It is known who has said hello. True: it may not operate as it said, and was refused."""
        if connection not in self.spared:
            return False
        doors = map(self._gate.hub.doors.get, OPERATORS_DOORS)
        if any(isinstance(door, SystemProcedureGuard) and door.opens_to(identity, connection.peer) for door in doors):
            return False
        self.spared.remove(connection)
        if self.on:
            connection.refuse(Unavailable(ELSEWHERE))
        return self.on

    def _staying(self) -> list[Connection]:
        return [each for each in self._gate.greeted() if each not in self.spared]
