"""A proxy backend's health state and idle connections, which persist across changes to the routing table.

The state changes as follows. The names in backquotes are settings of the pool.

    up ─▶ down            ``fall`` consecutive health checks fail
    down ─▶ starting      ``rise`` consecutive health checks pass
    up ─▶ resting         ``fails_max`` consecutive requests fail
    resting ─▶ starting   ``rest_s`` seconds pass
    starting ─▶ up        ``slow_start_s`` seconds pass

The states ``draining`` and ``removed`` take precedence over all of these.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Literal, Protocol

from twisted.internet import protocol
from twisted.python.failure import Failure

from relay.nat.proxy.connectors import DynamicBackend

if TYPE_CHECKING:
    from typing import Any

State = Literal["up", "starting", "resting", "down", "draining", "removed"]


class ConnectionUser(Protocol):
    """The request, health check or other object that is currently using a backend connection."""

    def received(self, data: bytes) -> None:
        """Handle data from the backend."""

    def closed(self, clean: bool) -> None:
        """Handle the connection closing. ``clean`` is True for an orderly close by the backend."""


class BackendConnection(protocol.Protocol):
    """A connection to a backend.

    While it has no ``user``, it waits in ``Backend.idle``, and ``since`` is the time at which it became idle.
    """

    transport: Any

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.user: ConnectionUser | None = None
        self.idle_since = 0.0
        self.is_reused = False
        self.usable = True

    def abort(self) -> None:
        """Abort the connection without notifying its ``ConnectionUser``."""
        self.user = None
        if self.usable and self.transport is not None:
            self.usable = False
            self.transport.abortConnection()

    def close(self) -> None:
        """Close an idle connection."""
        self.usable = False
        self.transport.loseConnection()

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Disable Nagle's algorithm."""
        if hasattr(self.transport, "setTcpNoDelay") and hasattr(self.transport.getPeer(), "port"):
            self.transport.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        """Pass data to the object that is using the connection.

        Data that arrives on an idle connection could be mistaken for the response to the next request, so in that case
        the connection is aborted.
        """
        if self.user is None:
            self.backend.remove_idle(self)
            self.abort()
        else:
            self.user.received(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Notify the ``ConnectionUser``, or remove the connection from the idle list if it was not in use."""
        self.usable = False
        user, self.user = self.user, None
        if user is None:
            self.backend.remove_idle(self)
        else:
            user.closed(reason.type is protocol.connectionDone.type)


class Backend:
    """The runtime state of one backend in a pool.

    Attributes:
        active_requests: The number of requests in flight.
        effective_weight: The weight that load balancing currently uses. It is reduced during slow start.
        sticky_id: The cookie value that identifies this backend in sticky sessions. It is the same on all nodes and
            does not reveal the address.
        available_since: When the backend was added or recovered.
    """

    def __init__(self, pool: str, target: DynamicBackend, since: float) -> None:
        self.target = target
        self.sticky_id = blake2b(f"{pool} {target.name}".encode(), digest_size=8).hexdigest().encode()
        self.available_since = since
        self.draining = False
        self.removed = False
        self.down = False
        self.ejected_until = 0.0
        self.effective_weight = 1.0
        self.starting = False
        self.credit = 0.0
        self.active_requests = 0
        self.requests = 0
        self.failures = 0
        self.consecutive_failures = 0
        self.error = ""
        self.idle: list[BackendConnection] = []

    @property
    def state(self) -> State:
        """The backend's health state.

        ``resting`` means that it is suspended after failed requests. ``starting`` means that its weight is still being
        increased gradually (slow start).
        """
        if self.removed:
            return "removed"
        if self.draining:
            return "draining"
        if self.down:
            return "down"
        if self.ejected_until:
            return "resting"
        return "starting" if self.starting else "up"

    def add_idle(self, connection: BackendConnection, now: float, idle_max: int) -> None:
        """Add a reusable connection to the idle list, or close it if it cannot be kept."""
        connection.user = None
        if self.removed or not self.target.reuses_connections or len(self.idle) >= idle_max:
            connection.close()
        else:
            connection.is_reused = True
            connection.idle_since = now
            self.idle.append(connection)

    def remove_idle(self, connection: BackendConnection) -> None:
        """Remove a connection from the idle list."""
        if connection in self.idle:
            self.idle.remove(connection)

    def close_idle(self, before: float = float("inf")) -> None:
        """Close the connections that became idle earlier than the timestamp ``before``."""
        stale = [connection for connection in self.idle if connection.idle_since < before]
        del self.idle[: len(stale)]
        for connection in stale:
            connection.close()
