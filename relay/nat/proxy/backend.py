"""One backend while the node runs: how it is, and its connections. It outlives changes of the table.

    up ──fall checks fail──▶ down ──rise checks pass──▶ starting ──slow_start_s──▶ up
     └──fails_max requests fail──▶ resting ──rest_s──────▲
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
    """Who has a link for now."""

    def received(self, data: bytes) -> None:
        """The backend has sent ``data``."""

    def closed(self, clean: bool) -> None:
        """The link has ended; ``clean``: because the backend closed it in order."""


class BackendConnection(protocol.Protocol):
    """A connection to a backend. Without a ``user`` it waits in ``Backend.idle``, as it has ``since``."""

    transport: Any

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.user: ConnectionUser | None = None
        self.since = 0.0
        self.used = False
        self.usable = True

    def drop(self) -> None:
        """End it now; its user hears no more."""
        self.user = None
        if self.usable and self.transport is not None:
            self.usable = False
            self.transport.abortConnection()

    def close(self) -> None:
        """End one that nobody uses."""
        self.usable = False
        self.transport.loseConnection()

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Small writes go out at once."""
        if hasattr(self.transport, "setTcpNoDelay") and hasattr(self.transport.getPeer(), "port"):
            self.transport.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        """What nobody has asked for must not pass for the answer to the next request."""
        if self.user is None:
            self.backend.forget(self)
            self.drop()
        else:
            self.user.received(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Tell who has it."""
        self.usable = False
        user, self.user = self.user, None
        if user is None:
            self.backend.forget(self)
        else:
            user.closed(reason.type is protocol.connectionDone.type)


class Backend:
    """``active``: requests under way. ``share``: its weight of the moment. ``mark``: what its cookie says, which is the
    same on all nodes and does not tell its address. ``since``: when it was added or came back."""

    def __init__(self, pool: str, way: DynamicBackend, since: float) -> None:
        self.way = way
        self.mark = blake2b(f"{pool} {way.name}".encode(), digest_size=8).hexdigest().encode()
        self.since = since
        self.draining = False
        self.removed = False
        self.down = False
        self.rests_until = 0.0
        self.share = 1.0
        self.starting = False
        self.credit = 0.0
        self.active = 0
        self.requests = 0
        self.failures = 0
        self.in_a_row = 0
        self.error = ""
        self.idle: list[BackendConnection] = []

    @property
    def state(self) -> State:
        """See the module."""
        if self.removed:
            return "removed"
        if self.draining:
            return "draining"
        return "down" if self.down else "resting" if self.rests_until else "starting" if self.starting else "up"

    def keep(self, link: BackendConnection, now: float, idle_max: int) -> None:
        """``link`` has served a request, and could serve another."""
        link.user = None
        if self.removed or not self.way.shared or len(self.idle) >= idle_max:
            link.close()
        else:
            link.used = True
            link.since = now
            self.idle.append(link)

    def forget(self, link: BackendConnection) -> None:
        """``link`` cannot be used any more."""
        if link in self.idle:
            self.idle.remove(link)

    def close_idle(self, before: float = float("inf")) -> None:
        """End the links that have not been used since ``before``."""
        old = [each for each in self.idle if each.since < before]
        del self.idle[: len(old)]
        for link in old:
            link.close()
