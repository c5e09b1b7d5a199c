"""Reserves seats for the sessions that a room's asynchronous ``admit`` has yet to accept."""

from __future__ import annotations

from typing import NamedTuple

from twisted.internet.interfaces import IReactorTime


class Reservation(NamedTuple):
    """One reserved seat."""

    is_spectator: bool
    expires_at: float
    join_id: str


class SeatReservations:
    """A room's reserved seats, by session ID. They expire, because the node that asked for one may crash."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._by_session: dict[str, Reservation] = {}

    def __contains__(self, session: str) -> bool:
        self._expire()
        return session in self._by_session

    def add(self, session: str, is_spectator: bool, duration_s: float, join_id: str) -> None:
        """Reserve a seat for a session."""
        self._by_session[session] = Reservation(is_spectator, self._clock.seconds() + duration_s, join_id)

    def has_join(self, session: str, join_id: str) -> bool:
        """Return whether the session has a reservation that was made for this join."""
        return session in self and self._by_session[session].join_id == join_id

    def discard(self, session: str) -> None:
        """Cancel the session's reservation, if it has one."""
        self._by_session.pop(session, None)

    def count(self, is_spectator: bool) -> int:
        """Return the number of seats that are reserved for spectators, or for players."""
        self._expire()
        return sum(reservation.is_spectator == is_spectator for reservation in self._by_session.values())

    def remaining_s(self) -> float:
        """Return the time until the last reservation expires, or 0 if there is none."""
        self._expire()
        now = self._clock.seconds()
        return max((reservation.expires_at - now for reservation in self._by_session.values()), default=0.0)

    def _expire(self) -> None:
        for session, reservation in list(self._by_session.items()):
            if reservation.expires_at <= self._clock.seconds():
                del self._by_session[session]
