"""Encodes the wills of a non-persistent session, so that another process can publish them if this one is lost."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

import msgspec

from relay.core.sessions.stored.persistence import (
    CORE_PART,
    WILLS_ONLY,
    PersistedState,
    credential_of,
    decode_core_state,
)
from relay.interfaces.records import StoredSession
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

WillCopy = tuple[str, str, str, bytes]
"""A session's realm, user, device and encoded wills."""


def encode_wills(sessions: SessionManager, session: Session) -> bytes:
    """Encode the wills of a non-persistent session, or return b"" if there is nothing to store."""
    if session.persistent is not None or session.hub.sessions.get(session.id) is not session:
        return b""

    wills = []
    restricted_wills = []
    for delay_s, due_at, will in sessions.wills.dump(session):
        frame = sessions.persistence.encode_for_storage(will)
        audience = will.get(kinds.AUDIENCE)
        if frame and audience is None:
            wills.append((delay_s, due_at, frame))
        elif frame:
            restricted_wills.append((delay_s, due_at, frame, audience))
    if not wills and not restricted_wills:
        return b""

    peer = session.peer
    away_s = session.hub.config.timing.resume_window_s if session.unacked is not None else 0.0
    if peer is not None and peer.machine is not None and peer.machine.window_s is not None:
        away_s = peer.machine.window_s
    tracked_window_s = sessions.local_wills.window_s(session)
    if tracked_window_s is not None:
        away_s = tracked_window_s  # A session that has lost its connection no longer knows its protocol's window.
    identity = session.identity
    state = PersistedState(
        identity.permissions.permit,
        away_s,
        subscriptions={},
        wills=tuple(wills),
        credential=credential_of(identity),
        restricted_wills=tuple(restricted_wills),
    )
    return msgspec.msgpack.encode(state)


def create_placeholder(sessions: SessionManager, record: StoredSession) -> Session:
    """Create a non-resumable session that publishes the wills in ``record`` when they are due."""
    state = decode_core_state(record.parts[CORE_PART])
    wills = list(state.decode_wills())
    # Any other record is that of a persistent session which has expired, and that ends the delay of its wills.
    lifetime_s = state.away_s if record.dialect == WILLS_ONLY else 0.0
    session = sessions.restore(state.identity(record), record.device, None, 0, deque(), lifetime_s)
    session.holds_only_wills = True
    now_s = session.hub.unix_time()
    waiting = [(due_at or now_s + delay_s, will) for delay_s, due_at, will in wills]
    sessions.wills.import_wills(session, None, waiting)
    sessions.wills.mark_restored(session)
    sessions.tokens.watch(session)
    return session
