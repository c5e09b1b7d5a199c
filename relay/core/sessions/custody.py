"""The state of a session with respect to the processes that can run it, and all transitions of that state.

    (a login, a restart or an adoption) ─▶ HELD ─▶ LEAVING ─▶ LEFT
                                           ▲ ▲ │
                              ARRIVING ────┘ └─┴─ FILLING                 any of these ─▶ LOST

``Session.migration`` follows from the state, and is what the per-message path reads: it is None while the session is
held, and otherwise intercepts its messages. Whether the session has ended is a separate fact. In a session that this
process holds, the end deletes the stored copy, and in a lost one it does not.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.core.sessions.session import MigrationBuffer, Session


class Custody(enum.Enum):
    """What this process may do with a session."""

    HELD = enum.auto()
    """It runs here, and its client can connect to it."""
    FILLING = enum.auto()
    """It has been adopted, and its client must wait until it has what histories owe it (``stored.owed_events``)."""
    ARRIVING = enum.auto()
    """It still belongs to its old node. This copy only buffers messages."""
    LEAVING = enum.auto()
    """It still belongs to this process, but has no client, and a new node is preparing for it."""
    LEFT = enum.auto()
    """It belongs to its new node. This process finishes its calls, and still answers for its stored copy."""
    LOST = enum.auto()
    """This copy is outdated or was never complete. It must never be written to the store, nor deleted from there."""


class CustodyEvent(enum.Enum):
    """Something that changes a session's ``Custody``."""

    START_FILLING = enum.auto()
    FINISH_FILLING = enum.auto()
    START_ARRIVING = enum.auto()
    ARRIVE = enum.auto()
    FAIL_TO_ARRIVE = enum.auto()
    START_LEAVING = enum.auto()
    STAY = enum.auto()
    """The migration has failed before the session left."""
    LEAVE = enum.auto()
    STOP_FORWARDING = enum.auto()
    """Nothing more will be passed on to the session's new node."""
    LOSE = enum.auto()
    """Another node has taken over the stored copy, or is going to."""


_TRANSITIONS: Final = {
    (Custody.HELD, CustodyEvent.START_FILLING): Custody.FILLING,
    (Custody.HELD, CustodyEvent.START_ARRIVING): Custody.ARRIVING,
    (Custody.HELD, CustodyEvent.START_LEAVING): Custody.LEAVING,
    (Custody.HELD, CustodyEvent.LOSE): Custody.LOST,
    (Custody.FILLING, CustodyEvent.FINISH_FILLING): Custody.HELD,
    (Custody.FILLING, CustodyEvent.LOSE): Custody.LOST,
    (Custody.ARRIVING, CustodyEvent.ARRIVE): Custody.HELD,
    (Custody.ARRIVING, CustodyEvent.FAIL_TO_ARRIVE): Custody.LOST,
    (Custody.LEAVING, CustodyEvent.STAY): Custody.HELD,
    (Custody.LEAVING, CustodyEvent.LEAVE): Custody.LEFT,
    (Custody.LEAVING, CustodyEvent.LOSE): Custody.LOST,
    (Custody.LEFT, CustodyEvent.STOP_FORWARDING): Custody.LEFT,
    (Custody.LEFT, CustodyEvent.LOSE): Custody.LOST,
    (Custody.LOST, CustodyEvent.STOP_FORWARDING): Custody.LOST,
    (Custody.LOST, CustodyEvent.LOSE): Custody.LOST,
}


def change_custody(session: Session, event: CustodyEvent, buffer: MigrationBuffer | None = None) -> None:
    """Apply ``event`` to a session. Nothing else sets ``Session.custody`` or ``Session.migration``.

    Args:
        buffer: Intercepts the session's messages from now on. Without one, the current buffer stays until the session
            is held again, or has failed to arrive.

    Raises:
        AssertionError: If the event cannot happen in the session's state, which is then unchanged.
    """
    custody = _TRANSITIONS.get((session.custody, event))
    if custody is None:
        raise AssertionError(f"{event.name} cannot happen to a session that is {session.custody.name}")

    session.custody = custody
    if custody is Custody.HELD or event is CustodyEvent.FAIL_TO_ARRIVE:
        session.migration = None
    elif buffer is not None:
        session.migration = buffer
