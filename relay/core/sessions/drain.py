"""Disconnects clients gradually when the node stops or drains, or when a listener is stopped.

``GradualDisconnect`` spreads the disconnects of a fixed set of connections over a period. ``Drain`` also rejects new
clients until an operator cancels it.

Operator sessions are exempt, so that an operator can watch the drain and cancel it. An operator session is one that
requests the ``operate`` feature in its hello and has admin access.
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
"""The hello feature that marks an operator session."""
OPERATOR_NAMESPACES: Final = ("$admin", "$raft")
"""Access to either of these procedure namespaces qualifies a client as an operator."""
BATCH_MAX: Final = 100
"""The maximum number of connections closed in one reactor iteration."""
STEP_S_MIN: Final = 0.01
DRAINING: Final = "the node is draining; connect to another node"


class GradualDisconnect:
    """Disconnects a set of connections at an even rate over ``duration_s`` seconds.

    Args:
        disconnect: Disconnects one connection. It is called with the connection and the number of seconds left.

    Attributes:
        disconnected: The number of connections disconnected so far.
    """

    def __init__(
        self,
        clock: IReactorTime,
        connections: Iterable[Connection],
        duration_s: float,
        disconnect: Callable[[Connection, float], None],
    ) -> None:
        self._clock = clock
        self._connections = list(connections)
        self._duration_s = duration_s
        self._disconnect = disconnect
        self._started_s = clock.seconds()
        self._timer: IDelayedCall | None = None
        self._is_congested: Callable[[], bool] = lambda: False
        self._pause_budget_s = 0.0
        self.disconnected = 0
        self._disconnect_due()

    def pause_while(self, is_congested: Callable[[], bool], budget_s: float) -> None:
        """Pause whenever ``is_congested()`` is true, for at most ``budget_s`` seconds in total."""
        self._is_congested = is_congested
        self._pause_budget_s = budget_s

    def cancel(self) -> None:
        """Stop, leaving the remaining connections open."""
        self._connections = []
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _disconnect_due(self) -> None:
        if self._pause_budget_s > 0 and self._is_congested():
            self._timer = self._clock.callLater(STEP_S_MIN, self._resume_after_pause, self._clock.seconds())
            return

        connections = self._connections
        duration_s = self._duration_s
        step_s = duration_s / len(connections) if connections else 0.0
        elapsed_s = self._clock.seconds() - self._started_s
        batch_end = min(len(connections), self.disconnected + BATCH_MAX)
        while self.disconnected < batch_end and self.disconnected * step_s <= elapsed_s:
            connection = connections[self.disconnected]
            remaining_s = duration_s - self.disconnected * step_s
            self.disconnected += 1
            self._disconnect(connection, remaining_s)

        if self.disconnected < len(self._connections):
            due_s = self.disconnected * step_s - elapsed_s
            self._timer = self._clock.callLater(max(due_s, STEP_S_MIN) if due_s > 0 else 0, self._disconnect_due)

    def _resume_after_pause(self, since_s: float) -> None:
        paused_s = self._clock.seconds() - since_s
        self._started_s += paused_s
        self._pause_budget_s -= paused_s
        self._disconnect_due()


class Drain:
    """Drains a node: rejects new clients and sends connected ones to other nodes.

    Attributes:
        total: The number of connections when the drain started.
        began_at: When the drain started, in Unix seconds.
        ends_at: When it is expected to finish, in Unix seconds.
    """

    def __init__(self, admission: ConnectionAdmission) -> None:
        self._admission = admission
        self._disconnects: GradualDisconnect | None = None
        self.exempt: set[Connection] = set()
        """The operator connections, which the drain leaves open.

        This includes connections that have requested the ``operate`` feature but are not authenticated yet.
        """
        self.is_active = False
        self.total = 0
        self.began_at = self.ends_at = 0.0

    def start(self, duration_s: float, to: str = "") -> None:
        """Start draining over ``duration_s`` seconds, or reschedule a running drain.

        Clients are asked to reconnect to the address ``to``, if one is given.
        """
        admission = self._admission
        remaining = self._remaining()
        now = admission.hub.unix_time()
        if not self.is_active:
            self.is_active = True
            self.total = len(remaining)
            self.began_at = now
        self.ends_at = now + (duration_s if remaining else 0.0)

        if self._disconnects is not None:
            self._disconnects.cancel()
        self._disconnects = GradualDisconnect(
            admission.hub.clock,
            remaining,
            duration_s,
            lambda connection, _: admission.disconnect(connection, DRAINING, to),
        )

    def disconnect_clients(self, duration_s: float, text: str) -> None:
        """Ask the connected clients to reconnect, but keep admitting new ones. Do nothing during a drain."""
        if not self.is_active:
            admission = self._admission
            self.cancel()
            self._disconnects = GradualDisconnect(
                admission.hub.clock,
                self._remaining(),
                duration_s,
                lambda connection, _: admission.disconnect(connection, text),
            )

    def cancel(self) -> None:
        """Admit clients again and keep those that are still connected."""
        if self._disconnects is not None:
            self._disconnects.cancel()
        self._disconnects = None
        self.is_active = False
        self.total = 0
        self.began_at = self.ends_at = 0.0

    @property
    def remaining_count(self) -> int:
        """The number of clients still to be disconnected."""
        return len(self._remaining())

    def check_hello(self, connection: Connection, hello: Hello) -> None:
        """Check a new hello. Raises ``Unavailable`` during a drain, unless the client claims to be an operator."""
        if OPERATE in hello.features:
            self.exempt.add(connection)
        elif self.is_active:
            raise Unavailable(DRAINING)

    def reject_false_operator(self, connection: Connection, identity: Identity) -> bool:
        """Check that a client which requested the ``operate`` feature really has admin access.

        If it does not, it is treated as an ordinary client, and is rejected during a drain. Return True if it was
        rejected.
        """
        if connection not in self.exempt:
            return False

        for namespace in OPERATOR_NAMESPACES:
            guard = self._admission.hub.system_procedure_guards.get(namespace)
            if isinstance(guard, SystemProcedureGuard) and guard.admits(identity, connection.peer):
                return False

        self.exempt.remove(connection)
        if self.is_active:
            connection.refuse(Unavailable(DRAINING))
        return self.is_active

    def _remaining(self) -> list[Connection]:
        return [connection for connection in self._admission.active_connections() if connection not in self.exempt]
