"""One client's carrier at the node: its streams, and the connection that has them for now.

::

    made ── greeted ──▶ attached ── connection lost ──▶ away ── tunnels.away_s ──▶ over
                           ▲───────────── greeted ───────┘

Bytes flow only while a session answers for the carrier. When that session ends, the connection is cut and none is let
in, until a session of the same user shows the ticket: so who was thrown out is out at once, and who was only away
loses nothing.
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
    from relay.core.sessions.session import Session
    from relay.nat.tunnels.endpoints import Tunnel


class MuxConnection(Protocol):
    """A connection that has greeted."""

    def write(self, data: bytes) -> None:
        """Send ``data``."""

    def cut(self, gently: bool) -> None:
        """Close it, ``gently``: after what was written. The carrier hears nothing more of it."""


class ServerMuxSession:
    """``label``: a name that may be shown. ``owner``: realm and user, or what stands for a client without one.
    ``ended(carrier)`` is called once."""

    def __init__(
        self,
        lease: Lease,
        session: Session,
        now: Callable[[], float],
        soon: Soon,
        ended: Callable[[ServerMuxSession], None],
    ) -> None:
        self.lease = lease
        self.session: Session | None = session
        self.identity = session.identity
        self.label = blake2b(lease.ticket.encode(), digest_size=6).hexdigest()
        self.owner = (session.realm.name, session.user or f"\0{self.label}")
        self.tunnels: dict[int, Tunnel] = {}
        self.mux = Mux(self, lease.windows, now, soon)
        self._now = now
        self._ended = ended
        self._line: MuxConnection | None = None
        self._lost_at = self._pinged_at = now()

    @property
    def attached(self) -> bool:
        """Whether it has a connection."""
        return self._line is not None

    def attach(self, line: MuxConnection, received: int) -> None:
        """``line`` has shown the ticket, and takes the place of the one before."""
        self.cut()
        self._line = line
        line.write(WELCOME.pack(True, self.mux.received))
        try:
            self.mux.attach(line.write, received)
        except RemoteProtocolError as error:
            self.close(str(error))
        self._changed()

    def receive(self, data: bytes) -> None:
        """Bytes of its connection."""
        try:
            self.mux.receive(data)
        except RemoteProtocolError as error:
            self.close(str(error))

    def writable(self, yes: bool) -> None:
        """Its connection takes more, or not."""
        self.mux.writable(yes)

    def cut(self, gently: bool = False) -> None:
        """Be without a connection."""
        line, self._line = self._line, None
        if line is not None:
            self._lost_at = self._now()
            self.mux.pipe.detach()
            line.cut(gently)
            self._changed()

    def close(self, why: str) -> None:
        """End it with all its streams, and tell the client."""
        if not self.mux.over:
            self.mux.close(why)
            self.left(why)

    def tick(self) -> None:
        """Look at the time."""
        now = self._now()
        if self._line is None:
            if now - self._lost_at > self.lease.away_s:
                self.close("the client was away for too long (tunnels.away_s)")
        elif now - self.mux.heard_at > SILENCE_S:
            self.cut()
        elif now - self._pinged_at >= PING_S:
            self._pinged_at = now
            self.mux.ping()

    def _changed(self) -> None:
        for tunnel in self.tunnels.values():
            tunnel.name.door.changed()

    # --- Listening --------------------------------------------------------------------------------------------------

    def opened(self, stream: Stream, opening: StreamOpenInfo) -> None:
        """A client reaches nothing through the node."""
        raise RemoteProtocolError("only the node opens streams")

    def datagram(self, number: int, flow: int, data: bytes) -> None:
        """An answer for a visitor."""
        tunnel = self.tunnels.get(number)
        if tunnel is not None:
            tunnel.name.door.answer(tunnel, flow, data)

    def left(self, why: str) -> None:
        """It is over."""
        self.cut(gently=True)
        self._ended(self)
