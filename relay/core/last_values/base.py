"""The interface of a process's last values, and the records that its implementations share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.last_values.completeness import Completeness
from relay.interfaces.records import LastValue
from relay.wire import kinds
from relay.wire._originals import pack_original
from relay.wire.binary import encode_frame
from relay.wire.message import Message
from relay.wire.restricted_frames import decode_stored_event, restrict_frame

if TYPE_CHECKING:
    from relay.config import ChannelRule
    from relay.core.hub import Hub
    from relay.core.last_values.writes import ValueWriter

log = Logger()

TTL_MS_MAX: Final = 100 * 366 * 24 * 3600 * 1000
"""TTLs are capped at a century, so that the expiry time fits in 63 bits."""

ChannelKey = tuple[str, str]
"""A realm and a channel."""


class LastValueEntry:
    """One channel's last value.

    ``event`` is None once the value has been deleted. ``number`` identifies the latest change to the entry.
    """

    __slots__ = ("at_ms", "event", "expires_ms", "name", "number", "realm", "size")

    def __init__(self, realm: str, name: str) -> None:
        self.realm = realm
        self.name = name
        self.event: Message | None = None
        self.at_ms = 0
        self.expires_ms = 0
        self.number = 0
        self.size = 0

    def copy(self) -> LastValueEntry:
        """Return an entry with the present value, which later changes do not affect."""
        entry = LastValueEntry(self.realm, self.name)
        entry.event = self.event
        entry.at_ms = self.at_ms
        entry.expires_ms = self.expires_ms
        return entry


class BaseLastValues(ABC):
    """A process's last values. The deployment chooses the implementation, in ``Stores.last_values``.

    Attributes:
        writer: Stores the values of channels without a history. It is None if they exist only in memory.
        changes: The number of changes to this process's table so far.
        count, bytes: The number and size of the values.
        on_committed: Called with a realm and a channel whose committed value may have changed in this process's table.
    """

    is_in_memory: bool
    """Whether this process holds all values, instead of reading them on demand."""

    def __init__(self, hub: Hub, writer: ValueWriter | None) -> None:
        self._hub = hub
        self.writer = writer
        self.completeness = Completeness(hub)
        self.changes = 0
        self.count = 0
        self.bytes = 0
        self.on_committed: list[Callable[[str, str], None]] = []

    @abstractmethod
    def publish(self, realm: str, event: Message, arrived: bool = False, is_will: bool = False) -> None:
        """Make ``event`` the last value of its channel, which must not have a history. An empty body deletes that.

        Raises:
            Full, LimitExceeded: If the value exceeds the size limits. Not raised if ``arrived`` is true, which means
                that the event came from another process.
            BadBody, FilterError: If the event cannot be encoded, or its body filters cannot be reversed.
        """

    @abstractmethod
    def take_from_history(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        """Note the last value of a channel whose history has just stored it."""

    @abstractmethod
    async def fetch_page(
        self, realm: str, pattern: str, after: str, count: int = 1000
    ) -> tuple[Iterable[LastValueEntry], str]:
        """Return matching entries after the channel ``after``, sorted, and ``after`` for the next page or "".

        ``count`` says how many are wanted, but a page can have any size. Raises ``RelayError``.
        """

    @abstractmethod
    async def count_by_realm(self) -> dict[str, int]:
        """Return the number of values in each realm that has any. Raises ``RelayError``."""

    @abstractmethod
    async def read(self, realm: str, channels: Sequence[str]) -> list[LastValueEntry]:
        """Return the entries of those ``channels`` that have one, in the same order. Raises ``RelayError``."""

    @abstractmethod
    def read_committed(self, realm: str, pattern: str) -> AsyncIterator[list[LastValueEntry]]:
        """Yield the committed entries that match a name or pattern, in parts. Raises ``RelayError``."""

    def get_committed(self, realm: str, name: str) -> LastValueEntry:
        """Return the committed value that this process holds for a channel. The event is None if it holds none."""
        return LastValueEntry(realm, name)

    def require_room(self, realm: str, event: Message) -> None:  # noqa: B027 - Redis checks when it writes the value
        """Raise ``Full`` if making ``event`` the last value of its channel would exceed the limits."""

    def start(self) -> None:  # noqa: B027 - only a table has anything to do
        """Load the stored values. The node calls this before it accepts clients."""

    def sweep(self) -> None:  # noqa: B027
        """Remove expired values. The node calls this once a second."""

    async def catch_up(self) -> None:
        """Wait until the values that this process has missed in a gap can be read here. Raises ``RelayError``."""
        await self.completeness.confirm()

    def submit(self) -> None:
        """Write the pending changes to the store now."""
        if self.writer is not None:
            self.writer.submit()

    def applies_to(self, rule: ChannelRule, message: Message) -> bool:
        """Return whether ``message`` sets a last value on a channel without history."""
        return rule.history is None and (rule.retained or bool(message.flags & kinds.RETAINED))

    def history_kind(self, name: str) -> str:
        """Return the kind of a channel's history, or "" if it has none."""
        history = self._hub.channel_rule(name).history
        return "" if history is None else history.kind

    def fits_rule(self, value: LastValue) -> bool:
        """Return False if the channel has gained or lost a history, so that its value is now stored elsewhere."""
        return bool(value.epoch) == bool(self.history_kind(value.channel))

    def entry_of(self, value: LastValue) -> LastValueEntry:
        """Convert a stored value or deletion to an entry that is in no table."""
        entry = LastValueEntry(value.realm, value.channel)
        if value.frame and self.fits_rule(value):
            entry.event = decode_event(value)
            entry.at_ms = value.at_ms
            entry.expires_ms = value.expires_ms
        return entry

    def _encode(self, realm: str, event: Message) -> LastValue:
        """Mark a live event as kept, and return its record. The frame is empty if there is nothing to store."""
        now_ms = int(self._hub.unix_time() * 1000)
        if event.get(kinds.FILTERS) is not None:
            self._hub.undo_filters(event)
        event.fields = {**(event.fields or {}), kinds.KEPT: True}
        frame = _stored_frame_of(event) if event.body else b""
        ttl_ms = min(event.get(kinds.TTL_MS, 0), TTL_MS_MAX)
        return LastValue(realm, event.name, frame, now_ms, now_ms + ttl_ms if ttl_ms else 0)

    def event_of(self, value: LastValueEntry, now_ms: int, asked_by: str = "") -> Message | None:
        """Build the event for an entry's current value, or return None if it was deleted or has expired."""
        event = value.event
        if event is None or 0 < value.expires_ms <= now_ms:
            return None

        fields = {} if event.fields is None else dict(event.fields)
        fields.pop(kinds.KEPT, None)
        fields[kinds.ACCEPTED_AT] = value.at_ms
        if value.expires_ms:
            fields[kinds.TTL_MS] = value.expires_ms - now_ms
        if asked_by:
            fields[kinds.ASKED_BY] = asked_by
        return msgspec.structs.replace(event, flags=event.flags | kinds.RETAINED, fields=fields)


def _stored_frame_of(event: Message) -> bytes:
    return restrict_frame(encode_frame(pack_original(event)), event.get(kinds.AUDIENCE))


def record_of(entry: LastValueEntry) -> LastValue:
    """Convert an entry to a store record, which is a deletion if the entry has no storable value."""
    event = entry.event
    if event is None:
        return LastValue(entry.realm, entry.name, b"", entry.at_ms)
    frame = _stored_frame_of(event)
    offset = event.get(kinds.OFFSET, 0)
    return LastValue(entry.realm, entry.name, frame, entry.at_ms, entry.expires_ms, offset, event.get(kinds.EPOCH, ""))


def content_of(event: Message | None) -> object:
    """Return what tells publications apart. Their other fields can differ from one process to the next."""
    if event is None:
        return None
    get = (event.fields or {}).get
    # A live event has its publisher in ``sender``, and a stored one in its fields.
    session = get(kinds.FROM_SESSION) if event.sender is None else event.sender.session
    position = get(kinds.EPOCH), get(kinds.OFFSET)
    return event.body, event.codec, session, position, get(kinds.AUDIENCE), get(kinds.METADATA)


def decode_event(value: LastValue) -> Message | None:
    """Return the event of a stored value, or log that it is damaged and return None."""
    try:
        event = decode_stored_event(value.frame)
    except errors.RemoteProtocolError as error:
        log.error(
            "the last value of {channel!r} is damaged and was skipped: {error}", channel=value.channel, error=error
        )
        return None
    if value.epoch:
        event.fields = {**(event.fields or {}), kinds.OFFSET: value.offset, kinds.EPOCH: value.epoch}
    return event
