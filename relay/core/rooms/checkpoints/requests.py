"""The format of a checkpoint, and the requests that a host sends to the store of checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, Literal

import msgspec

HEARTBEAT_S: Final = 1.0
SILENT_S: Final = 5.0
"""A host is deposed after this long without a heartbeat. All versions in a cluster must agree on it."""
OWNED_S: Final = 0.9 * SILENT_S
"""How long a confirmed owner may play. The margin allows for clocks that run at different rates."""
RESUMABLE_S: Final = 600.0
"""A match whose checkpoint is older than this, plus its ``drain_s``, is closed instead of resumed."""
HOST_ID_BYTES: Final = 12
FORMAT: Final = 1

RoomKey = tuple[str, str]
"""A room's realm and name."""


class Checkpoint(msgspec.Struct, frozen=True):
    """A stored room. A later format must keep these fields.

    Attributes:
        saved_at: The Unix time.
        sessions: The members' sessions.
        room: The encoded ``PrepareMigration``.
        rollbacks: How often play had gone back when it was saved.
        unaware: The IDs of the members that may not know of the latest rollback.
        interruption: None unless this is the final state.
        users: The users who can regain a seat without its key.
        recent_crashes: Added to the rollbacks since this checkpoint, it gives the number of crashes in a row. It is
            negative if an operator has forgiven some of those rollbacks.
        needs_start_after: Only a process that has started after this Unix time may resume the room.
        is_last_attempt: Whether the room was closed while it was held, and is deleted if it fails again.
        drain_s: How long the stopping node that saved it may wait for other matches. The room expires that much later.
    """

    format: int
    saved_at: float
    sessions: list[str]
    room: bytes
    creator: str
    rollbacks: int
    unaware: set[str]
    interruption: str | None
    users: list[str] = []
    recent_crashes: int = 0
    needs_start_after: float = 0.0
    is_last_attempt: bool = False
    drain_s: float = 0.0

    def __repr__(self) -> str:
        return f"<Checkpoint of {len(self.room)} bytes>"  # It contains the keys of the seats.


class Stamp(msgspec.Struct, frozen=True):
    """Says who owns a room. ``serial`` increases with each write of that host, and ``rollbacks`` with each crash."""

    host: str
    serial: int
    rollbacks: int = 0
    is_finished: bool = False


class Heartbeat(msgspec.Struct, frozen=True, tag=True):
    """Shows that a host is alive. The response is a ``Survey``."""

    host: str


class Survey(msgspec.Struct, frozen=True):
    """The rooms that a host owns after its heartbeat, and those that nobody owns."""

    owned: set[RoomKey]
    orphans: set[RoomKey]


class Claim(msgspec.Struct, frozen=True, tag=True):
    """Takes over an orphan, and counts as a heartbeat. The response is ``Claimed``, or None if it is too late."""

    room: RoomKey
    host: str
    serial: int


class Claimed(msgspec.Struct, frozen=True):
    """A room that has been taken over."""

    stamp: Stamp
    checkpoint: Checkpoint


Action = Literal["create", "save", "release", "delete"]


class Write(msgspec.Struct, frozen=True, tag=True):
    """Changes a stored room. The response is False if the host does not own it. A creation counts as a heartbeat.

    ``owned_since`` is the serial at which the ownership began. The host may have had an earlier room of that name.
    """

    room: RoomKey
    action: Action
    stamp: Stamp
    owned_since: int
    checkpoint: Checkpoint | None = None


class Lookup(msgspec.Struct, frozen=True, tag=True):
    """Asks about rooms. The response has a ``Summary`` of each one that is stored."""

    rooms: list[RoomKey]


class SeatLookup(msgspec.Struct, frozen=True, tag=True):
    """Asks for the names of the rooms of a pattern in which ``user`` has a seat, but ``session`` has none."""

    realm: str
    pattern: str
    user: str
    session: str


class Summary(msgspec.Struct, frozen=True):
    """What other nodes need to know of a stored room."""

    room: RoomKey
    saved_at: float
    sessions: list[str]
    is_finished: bool
    drain_s: float = 0.0


StoreRequest = Heartbeat | Claim | Write | Lookup | SeatLookup
RESPONSE_TYPES: Final[dict[type, Any]] = {
    Heartbeat: Survey,
    Claim: Claimed | None,
    Write: bool,
    Lookup: list[Summary],
    SeatLookup: list[str],
}

SendRequest = Callable[[StoreRequest], Coroutine[Any, Any, Any]]
"""Returns the store's response to a request, or raises ``RelayError``."""
