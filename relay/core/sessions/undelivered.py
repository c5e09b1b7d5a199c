"""Deals with the buffered events that a client will never get: it may not receive them, or its session ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.core.sessions.session import PLACEHOLDER_BYTES, Session, buffered_bytes
from relay.core.sessions.spill import SpilledMessage
from relay.core.sessions.stale_messages import PLACEHOLDER
from relay.dialects.base import PersistentSessionState
from relay.wire import kinds
from relay.wire.message import Message

FILLER: Final = Message(kinds.REPLY)
"""A placeholder for a frame that was dropped or not stored. No protocol adapter sends anything for it."""
CHANNEL_EVENT_KINDS: Final = frozenset((kinds.EVENT, kinds.JOINED, kinds.LEFT, kinds.UPDATED))


def discard_events(session: Session, is_forbidden: Callable[[str], bool]) -> None:
    """Drop the buffered events of the channels for which ``is_forbidden`` is true. Other frames keep their numbers.

    A persistent session keeps the messages that are in flight, because the client may have partly acknowledged them.
    """
    session.load_spilled()
    buffered = session.unacked
    if not buffered:
        return

    state = session.protocol_state
    last_in_flight = state.seen if isinstance(state, PersistentSessionState) else 0
    replacement = PLACEHOLDER if state is None else FILLER
    replacement_bytes = PLACEHOLDER_BYTES if state is None else buffered_bytes(FILLER)
    for number in range(session.sent - len(buffered) + 1, session.sent + 1):
        message = buffered.popleft()
        if number > last_in_flight and message.kind in CHANNEL_EVENT_KINDS and is_forbidden(message.name):
            session.unacked_bytes += replacement_bytes - buffered_bytes(message)
            if message.kind == kinds.EVENT:
                session.hub.losses.report_for(session, "forbidden", message.name)
            message = replacement
        buffered.append(message)


def report_undelivered(session: Session) -> None:
    """Report the events that are dropped with a stored session, apart from those that its groups give to others."""
    session.release_acknowledged()
    count = 0
    for message in session.unacked or ():
        is_own_event = message.kind == kinds.EVENT and message.get(kinds.GROUP) is None
        if is_own_event or isinstance(message, SpilledMessage):
            count += 1
    session.hub.losses.report_for(session, "session_ended", count=count)
