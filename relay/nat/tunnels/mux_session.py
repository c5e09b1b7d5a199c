"""The node's side of a carrier: the multiplexed connection that carries a client's tunnel data.

A carrier outlives its network connection. When the client reconnects, it resumes the carrier by presenting a secret
ticket.

::

    created ── handshake ──▶ attached ── connection lost ──▶ disconnected ── tunnels.away_s ──▶ closed
                                ▲────────────── handshake ────────┘

Each carrier belongs to a relay session, and data flows only while that session exists. When the session ends, the
carrier's connection is closed. The carrier then rejects connections until another session of the same user claims the
carrier by presenting the ticket. As a result, a client that an administrator disconnects loses access immediately, but
a client that merely reconnects loses no data.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Protocol

from relay.errors import RemoteProtocolError
from relay.wire.tunnels.frames import WELCOME, StreamOpenInfo
from relay.wire.tunnels.messages import Lease
from relay.wire.tunnels.mux import PING_S, SILENCE_S, Mux
from relay.wire.tunnels.resumable_pipe import Soon
from relay.wire.tunnels.stream import Stream

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import Tunnel
    from relay.nat.tunnels.remote_sessions import CarrierSession


class MuxConnection(Protocol):
    """A tunnel connection that has completed its handshake."""

    def write(self, data: bytes) -> None:
        """Send ``data``."""

    def cut(self, graceful: bool) -> None:
        """Close the connection, flushing it first if ``graceful`` is set. The carrier gets no further callbacks."""


class ServerMuxSession:
    """A client's tunnels and streams, and the connection that currently carries them.

    This object is also called a carrier. ``ended(carrier)`` is called once, when it closes.

    Attributes:
        label: An identifier that is safe to display, unlike the secret ticket with which the client resumes the
            carrier.
        owner: The realm and the user name. For an anonymous client, a unique placeholder replaces the user name.
        lost_at: When the latest connection was lost, or else when the carrier was created.
    """

    def __init__(
        self,
        lease: Lease,
        session: CarrierSession,
        now: Callable[[], float],
        call_soon: Soon,
        ended: Callable[[ServerMuxSession], None],
    ) -> None:
        self.lease = lease
        self.session: CarrierSession | None = session
        self.identity = session.identity
        self.label = blake2b(lease.ticket.encode(), digest_size=6).hexdigest()
        self.owner = (session.identity.realm, session.user or f"\0{self.label}")
        self.tunnels: dict[int, Tunnel] = {}
        self.mux = Mux(self, lease.windows, now, call_soon)
        self._now = now
        self._ended = ended
        self._connection: MuxConnection | None = None
        self.lost_at = self._pinged_at = now()

    @property
    def attached(self) -> bool:
        """Whether a connection is attached."""
        return self._connection is not None

    def attach(self, connection: MuxConnection, received: int) -> None:
        """Attach a connection that presented the ticket, replacing any previous one."""
        self.cut()
        self._connection = connection
        connection.write(WELCOME.pack(True, self.mux.received))
        try:
            self.mux.attach(connection.write, received)
        except RemoteProtocolError as error:
            self.close(str(error))
        self._notify_ingresses()

    def receive(self, *chunks: bytes) -> None:
        """Process bytes from the connection."""
        try:
            self.mux.receive(*chunks)
        except RemoteProtocolError as error:
            self.close(str(error))

    def writable(self, is_writable: bool) -> None:
        """Record whether the connection can accept more data."""
        self.mux.writable(is_writable)

    def cut(self, graceful: bool = False) -> None:
        """Close the current connection but keep the streams."""
        connection, self._connection = self._connection, None
        if connection is not None:
            self.lost_at = self._now()
            self.mux.pipe.detach()
            connection.cut(graceful)
            self._notify_ingresses()

    def close(self, reason: str) -> None:
        """Close the carrier and all its streams, and notify the client."""
        if not self.mux.over:
            self.mux.close(reason)
            self.left(reason)

    def tick(self) -> None:
        """Send keep-alives, and enforce the idle and reconnect timeouts."""
        now = self._now()
        if self._connection is None:
            if now - self.lost_at > self.lease.away_s:
                self.close("the client was disconnected for too long (tunnels.away_s)")
        elif now - self.mux.heard_at > SILENCE_S:
            self.cut()
        elif now - self._pinged_at >= PING_S:
            self._pinged_at = now
            self.mux.ping()

    def _notify_ingresses(self) -> None:
        for tunnel in self.tunnels.values():
            tunnel.endpoint.local_tunnels_changed()

    # --- StreamAcceptor ---------------------------------------------------------------------------------------------

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        """Reject the stream, because clients may not open streams through the node."""
        raise RemoteProtocolError("only the node opens streams")

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        """Forward a datagram to an external client."""
        tunnel = self.tunnels.get(number)
        if tunnel is not None:
            tunnel.endpoint.ingress.send_datagram(tunnel, flow, data)

    def left(self, reason: str) -> None:
        """Close the connection and report that the carrier has ended."""
        self.cut(graceful=True)
        self._ended(self)
