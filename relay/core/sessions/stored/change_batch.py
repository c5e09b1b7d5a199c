"""Collects the changes of persistent sessions for one atomic write."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from relay.core.sessions.stored.persistence import PersistentSession
    from relay.interfaces.records import SessionChange
    from relay.wire.message import Message


class ChangeBatch:
    """Holds one change for each session. A session that changes again before the write can be collected again.

    Attributes:
        number: The batch's place in the order of this process's batches, from 1.
        uncollected: The sessions that have changed since they were last collected.
        callbacks: The functions to call once the write has succeeded or failed.
    """

    def __init__(self, number: int, encode: Callable[[Message], bytes]) -> None:
        self.number = number
        self.uncollected: dict[PersistentSession, None] = {}
        self.callbacks: list[Callable[[], object]] = []
        self.changes: dict[PersistentSession, SessionChange] = {}
        self._encode = encode
        self._frames: dict[int, bytes] = {}
        self._messages: list[Message] = []
        """Keeps the encoded messages alive, so that no other object gets the ``id`` that is their key."""

    def collect(self, stored: PersistentSession) -> None:
        """Add the changes that ``stored`` has had since it was last collected."""
        change = stored.collect_changes(self._frame_of)
        earlier = self.changes.get(stored)
        replaces_everything = change.ended or change.owner is not None
        if earlier is not None and not replaces_everything:
            undelivered = [(position, frame) for position, frame in earlier.messages if position > change.done]
            change.owner = earlier.owner
            change.parts = earlier.parts | change.parts
            change.messages = undelivered + change.messages
        self.changes[stored] = change

    def _frame_of(self, message: Message) -> bytes:
        """Encode a message once for all sessions, so that the store keeps one copy."""
        frame = self._frames.get(id(message))
        if frame is None:
            frame = self._frames[id(message)] = self._encode(message)
            self._messages.append(message)
        return frame
