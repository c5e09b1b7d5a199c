"""Stores each channel's last value (retained message) in an in-memory table with a copy on disk.

    publish with the flag retained ─┬▶ table ─▶ subscribers and requests, by name or pattern
                                    └▶ unwritten ─▶ store

A value is written at the end of the reactor iteration if its publisher is waiting for a reply, and otherwise within
``WRITE_S``. Publishing an empty body deletes the last value. A value that is restricted to certain receivers is stored
with them (``relay.wire.restricted_frames``).

In a cluster, the value that reaches the log last wins. The publisher of a will cannot wait for that before it publishes
again, on another node. A will is therefore written at once, and so is any value that arrives during that write.

The table also holds the last values of channels with history, so that a lookup by pattern finds them. The history store
already persists the last value of such a channel, so the table does not write it to disk. If such a value does not fit
in the table, its publication still succeeds.

Every change is numbered. A new subscriber starts receiving live publications immediately. It is then sent the stored
values. Values that changed after it subscribed are skipped, because it has already received them live. Nothing is
missed or duplicated, and the table can keep changing while a slow reader consumes a million values.

Where a Raft log or worker 0 decides the order of the values, a live publication enters the table before it is
*committed*, which it may never be. The table then also remembers the channel's committed value, which copies and views
are made from.

With a ``LastValueSource``, the table stays empty. Values are written at once, and read when they are needed.

A pattern searches only the table. With a history of ``kind: redis`` and another store, it therefore finds a value only
on the nodes that were running when that was published. A history cannot restrict an event to some readers, so its
channel retains no restricted value.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.authorization import pattern_reaches
from relay.core.frame_order import LAST_VALUES
from relay.core.last_values.completeness import Completeness
from relay.core.last_values.pages import LastValueSource, RestrictedLastValue, ValuesRefused
from relay.core.sessions.session import buffered_bytes
from relay.interfaces.records import LastValue
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.audience import Audience
from relay.wire.binary import encode_frame
from relay.wire.internode import DeliveryTally, Done
from relay.wire.message import Message
from relay.wire.name_table import NameTable
from relay.wire.names import PatternTable
from relay.wire.restricted_frames import decode_stored_event, restrict_frame

if TYPE_CHECKING:
    from relay.config import ChannelRule
    from relay.core.frame_order import FrameSequencer
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import ILastValues

log = Logger()

WRITE_S: Final = 1.0
"""The delay before a value is written if no publisher is waiting for confirmation.

If a channel's value changes several times during the delay, only the newest value is written.
"""
VALUE_BYTES: Final = 384
"""The estimated memory cost of an entry, excluding its message and name."""
SWEPT_MAX: Final = 10_000
"""The maximum number of expired values removed by one sweep."""
STALE_EXPIRIES_MAX: Final = 1000
"""Obsolete entries are purged from the expiry heap once it has this many more entries than there are values."""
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


class Uncommitted(NamedTuple):
    """Says that a live value or deletion arrived at ``arrived_ms``, and is ahead of the ``committed`` one.

    ``frame`` is the stored form of the live value, if that is at hand.
    """

    arrived_ms: int
    committed: LastValueEntry
    frame: bytes = b""


class LastValueCache:
    """A node's table of last values.

    The values are lost on restart unless ``load`` has attached a store. ``sequencer`` is the frame sequencer, which
    delays a session's later frames while its value is being written.
    """

    def __init__(self, hub: Hub, sequencer: FrameSequencer) -> None:
        self._hub = hub
        self._sequencer = sequencer
        self._realms: dict[str, NameTable[LastValueEntry]] = {}
        self._expiries: list[tuple[int, int, LastValueEntry]] = []
        """A heap of (expiry time, change number, entry)."""
        self._unwritten: dict[tuple[str, str], LastValue] = {}
        self._write_callbacks: list[Callable[[errors.RelayError | None], None]] = []
        self._write_scheduled = False
        self._urgent_writes: dict[tuple[str, str], LastValue] = {}
        """The latest unfinished write of each channel's will, or of a value that has to follow the will."""
        self._log_throttle = LogThrottle(hub.clock, 60.0)
        self.store: ILastValues | None = None
        self.source: LastValueSource | None = None
        self.change_observers: PatternTable[Callable[[str, str], None]] = PatternTable()
        """With a ``source``, these are called with the realm and channel of each value that is delivered live."""
        self._shared_bytes_max = 0
        self._time_trusted: Callable[[], bool] = lambda: True
        self.unconfirmed: dict[tuple[str, str], float] | None = None
        """The publication time of each value that has not yet appeared in the cluster's Raft log, by realm and channel.

        It is None unless this process checks its values against that log (see ``replicated``).
        """
        self.uncommitted: dict[ChannelKey, Uncommitted] | None = None
        """The channels whose live value is not committed yet. It is None if this process commits its values itself."""
        self.on_committed: list[Callable[[str, str], None]] = []
        """These are called with a realm and a channel when the result of ``get_committed`` may have changed."""
        self.completeness = Completeness(hub)
        self.has_overflowed = False
        """Whether the table has ever had to leave out a value that is stored elsewhere."""
        self._commit_records: dict[object, set[ChannelKey]] = {}
        self._observers: list[Callable[[LastValue, bool], None]] = []
        self.changes = 0
        """The number of changes so far."""
        self.count = 0
        self.bytes = 0

    def applies_to(self, rule: ChannelRule, message: Message) -> bool:
        """Return whether ``message`` sets a last value on a channel without history."""
        return rule.history is None and (rule.retained or bool(message.flags & kinds.RETAINED))

    def history_kind(self, name: str) -> str:
        """Return the kind of a channel's history, or "" if it has none."""
        history = self._hub.channel_rule(name).history
        return "" if history is None else history.kind

    def observe(self, observer: Callable[[LastValue, bool], None]) -> None:
        """Call ``observer`` with each value that ``publish`` accepts, and whether it came from another process."""
        self._observers.append(observer)

    # --- changes --------------------------------------------------------------------------------------------------

    def publish(self, realm: str, event: Message, arrived: bool = False, is_will: bool = False) -> None:
        """Make ``event`` the last value of its channel, which must not have a history.

        Raises:
            Full, LimitExceeded: If the value exceeds the size limits. Not raised if ``arrived`` is true, which means
                that the event came from another node.
            BadBody, FilterError: If the event cannot be encoded, or its body filters cannot be reversed.
        """
        now_ms = int(self._hub.unix_time() * 1000)
        if event.get(kinds.FILTERS) is not None:
            self._hub.undo_filters(event)
        event.fields = {**(event.fields or {}), kinds.KEPT: True}
        frame = encode_frame(event) if event.body else b""
        audience = event.get(kinds.AUDIENCE)
        stored_frame = restrict_frame(frame, audience)
        ttl_ms = min(event.get(kinds.TTL_MS, 0), TTL_MS_MAX)
        expires_ms = now_ms + ttl_ms if ttl_ms else 0

        limit = self._shared_bytes_max
        is_accepted_elsewhere = arrived or self.source is not None
        if not is_accepted_elsewhere and limit and len(stored_frame) + len(event.name) > limit:
            raise errors.LimitExceeded(
                f"the last value has {len(stored_frame)} bytes; the cluster stores at most {limit} "
                "(cluster.proposal_bytes_max)"
            )

        previous = None if self.uncommitted is None else self._mark_uncommitted(realm, event.name, now_ms, stored_frame)
        if is_accepted_elsewhere:
            self.cache(realm, event, now_ms, expires_ms)
        elif not event.body:
            self.remove(realm, event.name)
        elif error := self._set(realm, event, now_ms, expires_ms):
            self._restore_mark(realm, event.name, previous)
            raise errors.Full(error)

        for observer in self._observers:
            observer(LastValue(realm, event.name, stored_frame, now_ms, expires_ms), arrived)
        if self.unconfirmed is not None:
            self.unconfirmed[realm, event.name] = self._hub.clock.seconds()
        is_replicated = bool(self._shared_bytes_max) and self.source is None
        # A write that waits for a leader can be overtaken by the other node's, so this node repeats the newer value.
        is_urgent = is_replicated and (is_will or (realm, event.name) in self._urgent_writes)
        if self.store is not None and (is_urgent or not (arrived and self._shared_bytes_max)):
            if self.source is not None and isinstance(audience, Audience):
                value = RestrictedLastValue(realm, event.name, frame, now_ms, expires_ms, audience=audience)
                self._schedule_write(value)
                return
            write = self._write_urgently if is_urgent else self._schedule_write
            write(LastValue(realm, event.name, stored_frame, now_ms, expires_ms if stored_frame else 0))

    def _mark_uncommitted(self, realm: str, name: str, now_ms: int, frame: bytes) -> Uncommitted | None:
        """Set aside the committed value of a channel that is about to change. Return the channel's previous mark."""
        assert self.uncommitted is not None
        previous = self.uncommitted.get((realm, name))
        committed = self.get_committed(realm, name).copy() if previous is None else previous.committed
        self.uncommitted[realm, name] = Uncommitted(now_ms, committed, frame)
        return previous

    def _restore_mark(self, realm: str, name: str, previous: Uncommitted | None) -> None:
        if self.uncommitted is not None:
            self.uncommitted.pop((realm, name), None)
            if previous is not None:
                self.uncommitted[realm, name] = previous

    def cache(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> None:
        """Cache a last value that is stored elsewhere, such as in a history.

        If there is no space for it, the channel's previous value is removed, because it is now out of date.
        """
        if self.source is not None:
            for observer in self.change_observers.match(event.name):
                observer(realm, event.name)
            return

        error = self._set(realm, event, at_ms, expires_ms) if event.body else ""
        if error:
            self.has_overflowed = True
            if self._log_throttle.check("full") is not None:
                log.warn("this node has no space for a last value that is stored elsewhere: {refused}", refused=error)
        if error or not event.body:
            self.remove(realm, event.name)

    def load(
        self,
        store: ILastValues,
        shared_bytes_max: int = 0,
        time_trusted: Callable[[], bool] = lambda: True,
        source: LastValueSource | None = None,
    ) -> None:
        """Load the values in ``store`` and use it from now on. Call this before accepting clients.

        Args:
            shared_bytes_max: For a store that a cluster shares, the maximum size of a value. Otherwise 0. With a shared
                store, each node writes only the values that its own clients publish.
            time_trusted: Returns whether the hub's clock can be trusted. Until it can, values that appear to have
                expired are hidden from clients but not removed.
            source: Reads values from the store, so that they need not be cached.
        """
        self.source = source
        self.store = store
        self._shared_bytes_max = shared_bytes_max
        self._time_trusted = time_trusted

        now_ms = int(self._hub.unix_time() * 1000)
        for value in store.take():
            self.load_value(value, now_ms)

    def correct(self, value: LastValue) -> None:
        """Adopt a value or deletion from another table of this node, unless this table already agrees."""
        entry = self.get(value.realm, value.channel)
        cached = None if entry is None else entry.event
        event = _decode_event(value) if value.frame else None
        has_same_expiry = entry is None or entry.expires_ms == value.expires_ms
        if has_same_expiry and content_of(event) == content_of(cached):
            return

        if event is None:
            self.remove(value.realm, value.channel)
        else:
            self.cache(value.realm, event, value.at_ms, value.expires_ms)
        self.store_again(value)

    def store_again(self, value: LastValue) -> None:
        """Write a corrected value or deletion, because the outdated one may be on its way to the store."""
        if self.store is not None and not self.history_kind(value.channel):
            self._schedule_write(value if value.frame else LastValue(value.realm, value.channel, b"", value.at_ms))

    def load_value(self, value: LastValue, now_ms: int) -> None:
        """Load a stored value or deletion into the table."""
        history = self._hub.channel_rule(value.channel).history
        # Ignore the value if the channel's rule has changed and its last value is now stored elsewhere.
        is_from_history = value.epoch != ""
        if is_from_history != (history is not None):
            return
        if history is not None and history.kind != "durable":
            return

        has_expired = 0 < value.expires_ms <= now_ms
        if not value.frame:
            self.remove(value.realm, value.channel)
        elif not has_expired or not self._time_trusted():
            event = _decode_event(value)
            if event is not None:
                self.cache(value.realm, event, value.at_ms, value.expires_ms)
        else:
            self.remove(value.realm, value.channel)
            if not value.epoch:
                self._schedule_write(LastValue(value.realm, value.channel, b"", now_ms, value.expires_ms))

    def _set(self, realm: str, event: Message, at_ms: int, expires_ms: int) -> str:
        """Put a value in the table. Return "" on success, or an error message if it does not fit."""
        name = event.name
        table = self._realms.get(realm)
        value = None if table is None else table.get(name)
        size = buffered_bytes(event) + len(name) + VALUE_BYTES
        if self._capacity_error(value, size):
            self.sweep()
            table = self._realms.get(realm)
            value = None if table is None else table.get(name)
            error = self._capacity_error(value, size)
            if error:
                return error

        if table is None:
            table = self._realms[realm] = NameTable()
        if value is None:
            value = LastValueEntry(realm, name)
            table.put(name, value)
            self.count += 1

        self.changes += 1
        self.bytes += size - value.size
        value.event = event
        value.at_ms = at_ms
        value.expires_ms = expires_ms
        value.number = self.changes
        value.size = size

        if expires_ms:
            if len(self._expiries) > self.count + STALE_EXPIRIES_MAX:
                self._expiries = [
                    (due, number, entry) for due, number, entry in self._expiries if entry.number == number
                ]
                heapify(self._expiries)
            heappush(self._expiries, (expires_ms, value.number, value))
        if self.on_committed:
            self.report_committed(realm, name)
        return ""

    def _capacity_error(self, value: LastValueEntry | None, size: int) -> str:
        limits = self._hub.config.last_values
        if value is None and self.count >= limits.values_max:
            return f"{self.count} channels have a last value, their limit (last_values.values_max)"
        if self.bytes + size - (0 if value is None else value.size) > limits.bytes_max:
            return f"all last values take {self.bytes} of {limits.bytes_max} bytes (last_values.bytes_max)"
        return ""

    def remove(self, realm: str, name: str) -> None:
        """Remove a channel's value from the table, but not from the store."""
        table = self._realms.get(realm)
        value = None if table is None else table.remove(name)
        if table is not None and value is not None:
            self.count -= 1
            self.bytes -= value.size
            value.event = None
            value.number = 0
            if not len(table):
                del self._realms[realm]

        # The table limits the values, but not the deletions of values that were never committed.
        has_many_uncommitted = self.uncommitted and len(self.uncommitted) > self._hub.config.last_values.values_max
        if self.uncommitted and has_many_uncommitted and self.get_committed(realm, name).event is None:
            self.uncommitted.pop((realm, name), None)
        self.report_committed(realm, name)

    def sweep(self) -> None:
        """Remove expired values. The node calls this once a second."""
        if not self._time_trusted():
            return

        now_ms = int(self._hub.unix_time() * 1000)
        expiries = self._expiries
        for _ in range(SWEPT_MAX):
            if not expiries or expiries[0][0] > now_ms:
                return
            _, number, value = heappop(expiries)
            if value.number != number or value.event is None:
                continue

            is_in_store = self.store is not None and value.event.get(kinds.EPOCH) is None
            self.remove(value.realm, value.name)
            if is_in_store:
                # If this value was never written, the store has an older one that may not have expired.
                expires_ms = 0 if (value.realm, value.name) in self._unwritten else value.expires_ms
                self._schedule_write(LastValue(value.realm, value.name, b"", now_ms, expires_ms))

    # --- committed values -----------------------------------------------------------------------------------------

    def get_committed(self, realm: str, name: str) -> LastValueEntry:
        """Return a channel's committed value. The entry's event is None if there is none."""
        if self.uncommitted and (realm, name) in self.uncommitted:
            return self.uncommitted[realm, name].committed
        return self.get(realm, name) or LastValueEntry(realm, name)

    def list_channels(self) -> list[ChannelKey]:
        """Return each channel that has a live or a committed value. A channel can appear twice."""
        channels = [(realm, name) for realm, table in self._realms.items() for name in table.names()]
        return [*channels, *(self.uncommitted or ())]

    def report_committed(self, realm: str, name: str) -> None:
        """Call the functions in ``on_committed``."""
        for observer in self.on_committed:
            observer(realm, name)

    @contextmanager
    def recording_commits(self) -> Iterator[Collection[ChannelKey]]:
        """Collect the channels that are passed to ``note_commit``, which an older copy must not overwrite."""
        key = object()
        self._commit_records[key] = set()
        try:
            yield self._commit_records[key]
        finally:
            del self._commit_records[key]

    def note_commit(self, realm: str, name: str) -> None:
        """Record that a log, a history or worker 0 has just committed a change."""
        for channels in self._commit_records.values():
            channels.add((realm, name))

    # --- persistence ----------------------------------------------------------------------------------------------

    def _schedule_write(self, value: LastValue) -> None:
        self._unwritten[value.realm, value.channel] = value
        if not self._write_scheduled:
            self._write_scheduled = True
            if self.source is None:
                self._hub.clock.callLater(WRITE_S, self._write_pending)
            else:
                self._hub.flusher.at_turn_end(self._write_pending)

    def _write_urgently(self, value: LastValue) -> None:
        key = value.realm, value.channel

        def finished(error: errors.RelayError | None) -> None:
            if self._urgent_writes.get(key) is value:
                del self._urgent_writes[key]

        self._urgent_writes[key] = self._unwritten[key] = value
        self._submit_at_turn_end(finished)

    def _submit_at_turn_end(self, done: Callable[[errors.RelayError | None], None]) -> None:
        if not self._write_callbacks:
            self._hub.flusher.at_turn_end(self.submit)
        self._write_callbacks.append(done)

    def _write_pending(self) -> None:
        self._write_scheduled = False
        self.submit()

    def submit(self) -> None:
        """Write the pending changes to the store. This is also called at shutdown."""
        if self.store is None or not self._unwritten:
            return

        batch = list(self._unwritten.values())
        callbacks = self._write_callbacks
        self._unwritten = {}
        self._write_callbacks = []

        def done(error: errors.RelayError | None) -> None:
            if error is not None and self._log_throttle.check("store") is not None:
                effect = "exist only in memory" if self.source is None else "reach only current subscribers"
                log.warn("last values could not be stored and {effect}: {error}", effect=effect, error=error)
            for callback in callbacks:
                callback(error)

        self.store.keep(batch, done)

    def when_stored(self, session: Session, message: Message, answer: Done) -> Done:
        """Wrap the callback ``answer`` so that it is not called until the value that was just published is on disk."""
        tallies: list[DeliveryTally] = []
        write_results: list[errors.RelayError | None] = []

        def finish() -> None:
            if not tallies or not write_results:
                return
            error = write_results[0]
            if isinstance(error, ValuesRefused):
                error = error.error_for(session.realm.name, message.name)
            if error is None:
                answer(tallies[0])
            else:
                # The value was delivered and is in memory, so the outcome is not a clean failure.
                self._hub.send_error(session, message, type(error)(str(error), outcome="unknown"))

        def on_stored(error: errors.RelayError | None) -> None:
            write_results.append(error)
            finish()
            self._sequencer.end_writes(session)

        def on_delivered(tally: DeliveryTally) -> None:
            tallies.append(tally)
            finish()

        self._submit_at_turn_end(on_stored)
        self._sequencer.begin_writes(session, LAST_VALUES)
        return on_delivered

    # --- look-ups -------------------------------------------------------------------------------------------------

    def find(self, realm: str, pattern: str) -> list[LastValueEntry]:
        """Return the entries that match a name or pattern, in no particular order.

        The entries can still change or expire, so use ``event_of`` to read their current values.
        """
        return [entry for entries in self.find_in_steps(realm, pattern) for entry in entries]

    def find_in_steps(self, realm: str, pattern: str) -> Iterator[list[LastValueEntry]]:
        """Yield the result of ``find`` in parts that are quick to compute. A part may be empty."""
        table = self._realms.get(realm)
        if table is not None:
            for entries in table.find_in_steps(pattern):
                yield [entry for entry in entries if pattern_reaches(pattern, entry.name)]

    async def fetch_page(self, realm: str, pattern: str, after: str) -> tuple[list[LastValueEntry], str]:
        """Read entries from ``source``. Also return ``after`` for the next page, or "". Raises ``RelayError``."""
        assert self.source is not None
        page = await self.source.read_page(realm, pattern, after)
        entries = [self.entry_of(value) for value in page.values if pattern_reaches(pattern, value.channel)]
        return [entry for entry in entries if entry.event is not None], page.continue_after

    def entry_of(self, value: LastValue) -> LastValueEntry:
        """Convert a stored value or deletion to an entry that is not in the table."""
        entry = LastValueEntry(value.realm, value.channel)
        # If the channel's rule has changed, its last value is now stored elsewhere.
        if value.frame and bool(value.epoch) == bool(self.history_kind(value.channel)):
            entry.event = _decode_event(value)
            entry.at_ms = value.at_ms
            entry.expires_ms = value.expires_ms
        return entry

    def get(self, realm: str, name: str) -> LastValueEntry | None:
        """Return a channel's entry, or None."""
        table = self._realms.get(realm)
        return None if table is None else table.get(name)

    def names(self, realm: str) -> Collection[str]:
        """Return the channels that have an entry, in no particular order."""
        table = self._realms.get(realm)
        return () if table is None else table.names()

    def entries(self) -> Iterator[LastValueEntry]:
        """Yield the entries of all realms."""
        for table in self._realms.values():
            yield from table.find("**")

    def records(self) -> Iterator[LastValue]:
        """Yield every storable value as a store record."""
        return (record for record in map(record_of, self.entries()) if record.frame)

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


def record_of(entry: LastValueEntry) -> LastValue:
    """Convert an entry to a store record, which is a deletion if the entry has no storable value."""
    event = entry.event
    if event is None:
        return LastValue(entry.realm, entry.name, b"", entry.at_ms)
    frame = restrict_frame(encode_frame(event), event.get(kinds.AUDIENCE))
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


def _decode_event(value: LastValue) -> Message | None:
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
    if isinstance(value, RestrictedLastValue):
        event.fields = {**(event.fields or {}), kinds.AUDIENCE: value.audience}
    return event
