"""Remembers how each match ended, for members who return with their seat's key after the room has closed.

Connected members are included, because a room notices a silent network failure only after some seconds. The endings are
in memory, on the node where the room closed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.internet.interfaces import IReactorTime

from relay.core.rooms.messages import Ending
from relay.core.rooms.state_tables import encode_state

if TYPE_CHECKING:
    from relay.core.rooms.runner import RoomRunner

BYTES_MAX: Final = 32 * 1024 * 1024
"""The memory for all endings of a process. Beyond that, the oldest are forgotten early."""
SEAT_BYTES: Final = 600
"""The memory for one member's ending, without the state."""


class _SeatId(NamedTuple):
    realm: str
    room: str
    user: str
    key: str


class _Kept(NamedTuple):
    ending: Ending
    expires_at: float
    size: int


class Endings:
    """The endings of this node's recent matches, by seat."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._by_seat: OrderedDict[_SeatId, _Kept] = OrderedDict()
        self._size = 0

    def record(self, runner: RoomRunner) -> None:
        """Keep the ending of a closing room for as long as the room would have held its seats."""
        now = self._clock.seconds()
        expires_at = max(now + runner.settings.hold_s, runner.holds_seats_until)
        room_time = round(now - runner.started_at, 4)
        states_by_view: dict[int, bytes] = {}  # Members who see the same state share one copy.
        for occupant in runner.occupants.values():
            view = occupant.final_view
            size = SEAT_BYTES
            if id(view) not in states_by_view:
                states_by_view[id(view)] = b"" if view is None else encode_state(view)
                size += len(states_by_view[id(view)])
            ending = Ending(
                member=occupant.member.id,
                interruption=runner.interruption,
                tick=runner.wire_tick,
                time=room_time,
                input=occupant.applied_seq,
                state=states_by_view[id(view)],
                rollbacks=runner.unconfirmed_rollbacks(occupant),
            )
            seat = _SeatId(runner.realm, runner.name, occupant.member.user, occupant.key)
            if seat not in self._by_seat:  # A checkpointed room can be restored and dismissed again.
                self._by_seat[seat] = _Kept(ending, expires_at, size)
                self._size += size
        self.prune()

    def find(self, realm: str, room: str, user: str, key: str) -> Ending | None:
        """Return how the match ended for the user's seat with this key, if that is still known."""
        kept = self._by_seat.get(_SeatId(realm, room, user, key))
        return None if kept is None or kept.expires_at <= self._clock.seconds() else kept.ending

    def prune(self) -> None:
        """Forget the oldest endings for as long as they have expired, or there are too many."""
        now = self._clock.seconds()
        while self._by_seat:
            oldest = next(iter(self._by_seat.values()))
            if oldest.expires_at > now and self._size <= BYTES_MAX:
                return
            self._by_seat.popitem(last=False)
            self._size -= oldest.size
