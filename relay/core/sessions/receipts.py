"""Asks clients for a *receipt*, which proves that they have all the frames that they were sent so far.

    frames ─▶ ping with a seq ─▶ the pong with that seq            the receipt
                      │ no pong in time
                      ▼
              the connection is closed, and its session stays resumable

A connection can die in silence, and the heartbeat notices that only after a minute. Closing it spares later senders the
wait. Other protocols do not tie a pong to its ping, so their clients give receipts only over WebSocket, if at all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, succeed

from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.connection import Connection
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry

RECEIPT_S: Final = 3
"""How long a client has for its receipt."""
RECEIPT_S_MAX: Final = 6
"""The longest wait, including the seconds in which the node does not read from the client."""
SEQ_MAX: Final = 0xFFFF_FFFF
NOT_CONFIRMED: Final = "the client has not confirmed a message in time"


class _Ping:
    """An unanswered ping. It counts checks instead of reading the clock, so that a stall of the node is one second."""

    def __init__(self, timer: TimerEntry) -> None:
        self.timer = timer
        self.receipt: Deferred[bool] = Deferred()
        self.waited_s = 0
        self.silent_s = 0


class Receipts:
    """The receipts that this process is waiting for."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._last_seq = 0
        self._pings: dict[Connection, dict[int, _Ping]] = {}
        """Each connection's unanswered pings by their seq, oldest first."""

    def ask(self, session: Session) -> Deferred[bool]:
        """Find out whether the client has all the frames that it was sent so far."""
        connection = self._hub.connections.get(session)
        if connection is None or connection.is_closed:
            return succeed(False)

        seq = self._last_seq = self._last_seq % SEQ_MAX + 1
        if connection.peer.machine is None:
            session.send_ack(kinds.PING, seq)
        elif not connection.peer.ping_for_receipt(seq):
            return succeed(False)
        ping = _Ping(self._check_later(connection, seq))
        self._pings.setdefault(connection, {})[seq] = ping
        return ping.receipt

    def pong_received(self, connection: Connection, seq: int) -> None:
        """Confirm the ping with this ``seq``, and all earlier ones."""
        while seq in self._pings.get(connection, ()):
            oldest = next(iter(self._pings[connection]))
            self._finish(connection, oldest, is_confirmed=True)

    def connection_closed(self, connection: Connection) -> None:
        """Stop waiting for the receipts of a connection."""
        while connection in self._pings:
            oldest = next(iter(self._pings[connection]))
            self._finish(connection, oldest, is_confirmed=False)

    def _check_later(self, connection: Connection, seq: int) -> TimerEntry:
        return self._hub.wheel.call_later(1, lambda: self._check(connection, seq))

    def _check(self, connection: Connection, seq: int) -> None:
        ping = self._pings[connection][seq]
        ping.waited_s += 1
        may_be_unread = connection.peer.is_reading_paused() or self._hub.overload.is_delaying_input
        if not may_be_unread:
            ping.silent_s += 1

        if ping.silent_s >= RECEIPT_S:
            connection.close(kinds.IDLE, NOT_CONFIRMED)
        elif ping.waited_s >= RECEIPT_S_MAX:
            self._finish(connection, seq, is_confirmed=False)
        else:
            ping.timer = self._check_later(connection, seq)

    def _finish(self, connection: Connection, seq: int, *, is_confirmed: bool) -> None:
        pings = self._pings[connection]
        ping = pings.pop(seq)
        if not pings:
            del self._pings[connection]
        ping.timer.cancel()
        ping.receipt.callback(is_confirmed)
