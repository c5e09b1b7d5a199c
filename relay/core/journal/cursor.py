"""Tracks which entries of the session journal one persistent session has yet to receive."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from relay.core.journal.entries import Position
from relay.interfaces.records import _JOURNAL_PART
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.journal.filters import JournalFilters
    from relay.core.journal.reader import JournalReader
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

POSITION_PART: Final = _JOURNAL_PART
STARTS_PART: Final = f"{_JOURNAL_PART}.starts"

_decode_position: Final = msgspec.msgpack.Decoder(Position).decode
_decode_starts: Final = msgspec.msgpack.Decoder(dict[str, int]).decode


class JournalCursor:
    """One session's position in the journal, and the subscriptions that it receives from there.

    Attributes:
        names: The names and patterns that the session receives from the journal.
        own_position: The last entry that the session has read, or None if it shares the position of its reader.
        start_offsets: For each subscription, the offset after which its events come from the journal. Earlier events
            arrive as live copies. A subscription has no offset until the reader is following it.
        is_verified: Whether it is known if the journal still has everything that the session missed.
    """

    __slots__ = (
        "_dumped_starts",
        "_filters",
        "is_verified",
        "names",
        "own_position",
        "reader",
        "session",
        "start_offsets",
    )

    def __init__(
        self, session: Session, reader: JournalReader, filters: JournalFilters, parts: Mapping[str, bytes]
    ) -> None:
        self.session = session
        self.reader = reader
        self._filters = filters
        self.names: set[str] = set()
        self.own_position: Position | None = None
        self.start_offsets: dict[str, int] = {}
        self._dumped_starts = b""
        """The encoding of ``start_offsets``, or b"" if they have changed since the last ``dump``."""
        if POSITION_PART in parts:
            self.own_position = _decode_position(parts[POSITION_PART])
            self.start_offsets = _decode_starts(parts[STARTS_PART])
        self.is_verified = self.own_position is None

    @property
    def position(self) -> Position | None:
        """The last entry that the session has read, or None if the reader has not found the end of the journal yet."""
        return self.own_position or self.reader.position

    def set_subscriptions(self, names: set[str]) -> None:
        """Set the names and patterns that the session receives from the journal."""
        realm = self.session.realm.name
        for name in names - self.names:
            self._filters.acquire((realm, name))
            self.reader.follow(name)
        for name in self.names - names:
            self._filters.release((realm, name))
            self.reader.unfollow(name)
        self.names = names

        previous_offsets = self.start_offsets
        self.start_offsets = {}
        self._dumped_starts = b""
        for name in sorted(names):
            if name in previous_offsets:
                self.start_offsets[name] = previous_offsets[name]
            elif self.reader.is_following(name):
                self.start_offsets[name] = self.reader.end_offset()
            else:
                self.reader.start_later(self)

    def limit_start_offsets(self, offset_max: int) -> None:
        """Lower the start offsets, because the journal has lost its entries after ``offset_max``."""
        self.start_offsets = {name: min(start, offset_max) for name, start in self.start_offsets.items()}
        self._dumped_starts = b""

    def is_starting(self, name: str) -> bool:
        """Return whether a subscription needs the journal, but cannot rely on it yet."""
        if name not in self.names:
            return False
        return name not in self.start_offsets or not self._filters.is_registered((self.session.realm.name, name))

    def covers(self, channel: str, epoch: str, offset: int) -> bool:
        """Return whether the session receives an entry from the journal, rather than as a live copy."""
        position = self.position
        return position is not None and _covers(
            self.session.realm, position, self.start_offsets, channel, epoch, offset
        )

    def dump(self) -> dict[str, bytes]:
        """Serialize the cursor as parts of a stored session."""
        if self.position is None:
            return {}
        if not self._dumped_starts:
            self._dumped_starts = msgspec.msgpack.encode(self.start_offsets)
        return {POSITION_PART: msgspec.msgpack.encode(self.position), STARTS_PART: self._dumped_starts}

    def close(self) -> None:
        """Stop reading. The position stays as it is, because the session may still be written once more."""
        self.own_position = self.position
        for name in self.names:
            self._filters.release((self.session.realm.name, name))
            self.reader.unfollow(name)
        self.names = set()
        self.reader.remove(self)


def parts_starting_at(position: Position, names: Iterable[str]) -> dict[str, bytes]:
    """Return the parts of a stored session that is owed the entries of ``names`` after ``position``."""
    start_offsets = dict.fromkeys(names, position.offset)
    return {POSITION_PART: msgspec.msgpack.encode(position), STARTS_PART: msgspec.msgpack.encode(start_offsets)}


def gets_from_journal(session: Session, event: Message) -> bool:
    """Return whether ``event`` is a live copy that the session must not receive, because it reads the entry."""
    cursor = None if session.persistent is None else session.persistent.cursor
    if cursor is None:
        return False
    entry_id = event.get(kinds._JOURNAL_ENTRY)
    return entry_id is not None and cursor.covers(event.name, *entry_id)


def covered_by_journal(realm: Realm, parts: Mapping[str, bytes]) -> Callable[[Message], bool]:
    """Return a function that recognizes the live copies which a session with the stored ``parts`` must not receive."""
    if POSITION_PART not in parts:
        return lambda message: False
    position = _decode_position(parts[POSITION_PART])
    start_offsets = _decode_starts(parts[STARTS_PART])

    def is_covered(message: Message) -> bool:
        entry = message.get(kinds._JOURNAL_ENTRY)
        return entry is not None and _covers(realm, position, start_offsets, message.name, *entry)

    return is_covered


def _covers(
    realm: Realm, position: Position, start_offsets: dict[str, int], channel: str, epoch: str, offset: int
) -> bool:
    is_other_epoch = position.epoch not in ("", epoch)  # Offsets of different epochs cannot be compared.
    for name in (channel, *(pattern.name for pattern in realm.patterns.match(channel))):
        if name in start_offsets and (is_other_epoch or start_offsets[name] < offset):
            return True
    return False
