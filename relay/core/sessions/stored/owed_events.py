"""Gives an adopted session the publications that it is owed from before the session journal covered its channels.

Stored by relay 1.1: a session has a position in each durable history, instead of one in the journal. It is migrated
once, by the node that adopts it:

    adopted ─▶ the journal covers its subscriptions ─▶ read each history ─▶ add the newer events ─▶ drop the positions

Its client waits meanwhile. The positions advance in the same writes as the messages that were read. The newer events
are only in memory, so the stored position in the journal stands still, and another node could continue the work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, DeferredSemaphore, gatherResults
from twisted.internet.task import deferLater

from relay import errors
from relay.core.authorization import pattern_reaches
from relay.core.channels.continuity import continue_from
from relay.core.channels.event_filters import is_from, is_subscribed_to
from relay.core.channels.histories import event_of
from relay.core.journal.cursor import gets_from_journal
from relay.core.journal.entries import Position
from relay.core.sessions.custody import CustodyEvent, change_custody
from relay.core.sessions.session import buffered_bytes
from relay.core.sessions.stored.persistence import CORE_PART, decode_core_state
from relay.interfaces.records import _JOURNAL_PART, POSITIONS_PART, HistoryQuery, HistoryResult
from relay.util.coroutines import defer_outcome
from relay.wire import kinds, names
from relay.wire.name_table import NameTable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.persistence import SessionPersistence
    from relay.interfaces.storage import IHistoryCatalog
    from relay.wire.message import Message

IMPORTED_PART: Final = "imported"
"""Stored by relay 1.1: when the session came from a standalone node. It had received all older publications."""
READS_MAX: Final = 32
"""The number of pages that a process reads at once, for all sessions."""
RETRY_S: Final = 1.0
RETRIES_MAX: Final = 60
"""How often a session's failed reads are repeated. After that, it continues without what cannot be read."""
INDEX_S: Final = 60.0
"""How long a realm's list of channels is kept."""

FindChannels = Callable[[str, str], Awaitable[list[str]]]
"""Given a realm and a pattern, returns the matching channels that have a history. Raises ``RelayError``."""

_decode_positions: Final = msgspec.msgpack.Decoder(dict[str, Position]).decode
_decode_start_times: Final = msgspec.msgpack.Decoder(tuple[dict[str, int], int]).decode


def find_owed_parts(session: Session, parts: Mapping[str, bytes]) -> Mapping[str, bytes] | None:
    """Return the ``parts`` of an adopted session for ``OwedEvents``, or None if it is owed nothing."""
    assert session.persistent is not None
    cursor = session.persistent.cursor
    in_memory = [name for name in (() if cursor is None else cursor.names) if _is_in_memory(session.hub, name)]
    if not in_memory or decode_core_state(parts[CORE_PART]).journals_histories:
        return parts if POSITIONS_PART in parts else None

    # Stored by relay 1.1: such a history has no position. The upgrade has emptied it, so all that it has is new.
    start_times, evicted_ms = _decode_start_times(parts[POSITIONS_PART]) if POSITIONS_PART in parts else ({}, 0)
    start_times = dict.fromkeys(in_memory, 1) | start_times
    return {**parts, POSITIONS_PART: msgspec.msgpack.encode((start_times, evicted_ms))}


def _is_in_memory(hub: Hub, name: str) -> bool:
    """Return whether ``name`` is a channel whose history does not outlast a stop of all nodes."""
    history = None if names.is_pattern(name) else hub.channel_rule(name).history
    return history is not None and history.kind == "memory" and not _is_durable(hub, history.kind)


def _is_durable(hub: Hub, kind: str) -> bool:
    """Return whether a kind of history is in the durable store, as all are with the Redis store."""
    return hub.stores.history(kind) is hub.stores.history("durable")


class HistoryIndex:
    """Finds the channels of a pattern. All sessions share one listing of the stores, which is expensive."""

    def __init__(self, hub: Hub, catalogs: Callable[[], Iterable[IHistoryCatalog]]) -> None:
        self._hub = hub
        self._catalogs = catalogs
        self._tables: dict[str, NameTable[str]] = {}
        self._listing = DeferredLock()

    async def find(self, realm: str, pattern: str) -> list[str]:
        """Implement ``FindChannels``."""
        async with self._listing:
            if realm not in self._tables:
                self._tables[realm] = await self._list_channels(realm)
                self._hub.wheel.call_later(INDEX_S, partial(self._tables.pop, realm))
            return self._tables[realm].find(pattern)

    async def _list_channels(self, realm: str) -> NameTable[str]:
        assert self._hub.migrations is not None
        if not await defer_outcome(partial(self._hub.migrations.catch_up, ["**"])):
            raise errors.Unavailable("this node lags behind the histories")

        table: NameTable[str] = NameTable()
        for catalog in list(self._catalogs()):
            after = ""
            while True:
                channels, after = await defer_outcome(partial(catalog.names, realm, after))
                for channel in channels:
                    table.put(channel, channel)
                if not after:
                    break
            if catalog.omission:
                raise errors.Unavailable(catalog.omission, temporary=False)
        return table


class OwedEvents:
    """Migrates one session, given the result of ``find_owed_parts``. Implements ``MigrationBuffer``."""

    def __init__(
        self,
        session: Session,
        parts: Mapping[str, bytes],
        persistence: SessionPersistence,
        find_channels: FindChannels,
        reads: DeferredSemaphore,
    ) -> None:
        self._session = session
        self._hub = session.hub
        self._persistence = persistence
        self._find_channels = find_channels
        self._reads = reads
        self._retries = 0
        self._newer_events: deque[Message] = deque()
        self._newer_bytes = 0

        kept = (POSITIONS_PART, IMPORTED_PART)
        self._fixed_parts = {
            name: part for name, part in parts.items() if name in kept or name.startswith(_JOURNAL_PART)
        }
        self._imported_ms = int(parts.get(IMPORTED_PART, 0))
        # A channel of a pattern may have lost its position, if it had no publications after ``evicted_ms``.
        self._start_times, self._evicted_ms = _decode_start_times(parts[POSITIONS_PART])
        self._positions: dict[str, Position] = {}
        for name, part in parts.items():
            if name.startswith(f"{POSITIONS_PART}."):
                self._positions |= _decode_positions(part)

    def dump(self) -> dict[str, bytes]:
        """Return the parts to store instead of the session's current position in the journal."""
        return {**self._fixed_parts, f"{POSITIONS_PART}.0": msgspec.msgpack.encode(self._positions)}

    # --- MigrationBuffer ----------------------------------------------------------------------------------------------

    def intercept_send(self, message: Message) -> bool:
        """Let the session buffer the message."""
        return False

    def intercept_delivery(self, message: Message) -> bool | None:
        """Set an event aside, because it must follow those that are owed. A shared subscription has no order."""
        if message.kind != kinds.EVENT or message.flags & kinds.UNRELIABLE or message.get(kinds.GROUP) is not None:
            return None
        self._newer_events.append(message)
        self._newer_bytes += buffered_bytes(message)
        while self._newer_bytes > self._persistence.session_bytes_max:
            dropped = self._newer_events.popleft()
            self._newer_bytes -= buffered_bytes(dropped)
            self._hub.losses.report_for(self._session, "session_full", dropped.name)
        return True

    def intercept_close(self, reason: int, text: str) -> bool:
        """Let the session be closed."""
        return False

    # --- reading ------------------------------------------------------------------------------------------------------

    async def deliver(self) -> None:
        """Migrate the session. Call this in the reactor iteration in which it was restored."""
        session = self._session
        change_custody(session, CustodyEvent.START_FILLING, self)
        try:
            # From then on, a publication is either in the journal, or in a history by the time that is read.
            await gatherResults([self._when_in_journal(name) for name in self._start_times])

            for channel, since_ms in (await self._list_channels()).items():
                if session.ended:
                    return
                try:
                    await self._read_history(channel, since_ms)
                except errors.RelayError as error:
                    self._report_loss(channel, error)
        finally:
            if not session.ended:
                self._finish()

    def _when_in_journal(self, name: str) -> Deferred[None]:
        covered: Deferred[None] = Deferred()
        self._persistence.journal.when_subscribed(self._session, name, partial(covered.callback, None))
        return covered

    async def _list_channels(self) -> dict[str, int]:
        """Return the channels to read, each with the time from which it is owed unless it has a position."""
        start_times = dict.fromkeys(self._positions, 0)
        for name, since_ms in self._start_times.items():
            channels = [name]
            if names.is_pattern(name):
                since_ms = max(since_ms, self._evicted_ms + 1)
                channels = await self._match(name)
            for channel in channels:
                start_times[channel] = min(since_ms, start_times.get(channel, since_ms))
        return {channel: since_ms for channel, since_ms in start_times.items() if self._is_owed(channel)}

    async def _match(self, pattern: str) -> list[str]:
        try:
            channels = await self._retry(partial(self._find_channels, self._session.realm.name, pattern))
        except errors.RelayError as error:
            self._report_loss(pattern, error)
            return []
        return [channel for channel in channels if pattern_reaches(pattern, channel)]

    def _is_owed(self, channel: str) -> bool:
        """Return whether the session still subscribes to a channel, and has not received it without a position."""
        if channel.startswith("$") or not is_subscribed_to(self._session, channel):
            return False
        history = self._hub.channel_rule(channel).history
        return history is not None and (channel in self._start_times or _is_durable(self._hub, history.kind))

    async def _read_history(self, channel: str, since_ms: int) -> None:
        position = await self._find_start(channel, since_ms)
        while True:
            page = await self._read_page(channel, after=position.offset)
            if self._session.ended:
                return
            is_trimmed = position.offset < page.last and page.first > position.offset + 1
            # If the oldest publication that is left was imported, then so were those that have been trimmed.
            starts_with_import = bool(page.publications) and page.publications[0].at_ms < self._imported_ms
            if is_trimmed and not starts_with_import:
                self._report_loss(channel, errors.Gone("its history has been trimmed"))

            now_ms = int(self._hub.unix_time() * 1000)
            for publication in page.publications:
                if publication.at_ms >= self._imported_ms:
                    self._add_owed_event(event_of(publication, page.epoch, now_ms))
                position = Position(page.epoch, publication.offset, publication.at_ms)
            self._positions[channel] = position
            if not page.publications or position.offset >= page.last:  # The rest of an empty page has expired.
                return

    async def _find_start(self, channel: str, since_ms: int) -> Position:
        """Return the position in the history's current epoch after which the session is owed its publications."""
        stored = self._positions.get(channel)
        if stored is not None:
            since_ms = stored.at_ms + 1
        newer = await self._read_page(channel, since_ms=since_ms, limit=1)
        if stored is not None and (stored.epoch == newer.epoch or not stored.offset):
            return stored

        # After a purge, a restore or a failover of Redis, only its time shows whether a publication is new.
        offset = newer.publications[0].offset - 1 if newer.publications else newer.last
        if stored is not None:
            return Position(newer.epoch, min(offset, stored.offset), stored.at_ms)
        if newer.publications and offset < newer.first:
            offset = 0  # No older publication is left to show that those which have been trimmed were not owed.
        return Position(newer.epoch, offset, since_ms - 1)

    async def _read_page(self, channel: str, *, after: int = 0, since_ms: int = 0, limit: int = 0) -> HistoryResult:
        limits = self._hub.config.history
        query = HistoryQuery(
            self._session.realm.name,
            channel,
            after=after,
            since_ms=since_ms,
            limit=limit or limits.page_messages_max,
            bytes_max=limits.page_bytes_max,
        )
        return await self._retry(partial(self._read_once, query))

    async def _read_once(self, query: HistoryQuery) -> HistoryResult:
        histories = self._persistence.histories
        policy = histories.policy_for(query.channel)
        if policy is None:
            raise errors.Unsupported("the channel no longer has a history")
        async with self._reads:
            # This also keeps a store that answers at once from blocking the reactor, or from nesting these calls.
            await deferLater(self._hub.clock, 0)
            page: HistoryResult = await defer_outcome(partial(histories.store_for(policy).read, query))
        if page.error is not None:
            raise page.error
        if page.stale:
            raise errors.Unavailable("this node cannot reach a majority of the cluster")
        return page

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await attempt()
            except errors.RelayError as error:
                if not error.temporary or self._retries >= RETRIES_MAX or self._session.ended:
                    raise
            self._retries += 1
            await deferLater(self._hub.clock, RETRY_S)

    def _report_loss(self, name: str, cause: errors.RelayError) -> None:
        if not self._session.ended:
            error = errors.Gone(f"what the session was owed cannot be read: {cause}")
            self._session.report_loss(error, name, may_discard=False)

    # --- delivering ---------------------------------------------------------------------------------------------------

    def _add_owed_event(self, event: Message) -> None:
        session = self._session
        is_echo = event.flags & kinds.NO_ECHO and is_from(event, session)
        if is_echo or event.flags & kinds.UNRELIABLE or gets_from_journal(session, event):
            return
        try:
            session.buffer_for_resume(self._hub.adapt_filters(event, session))
        except errors.FilterError as error:  # This is possible only if the limits were lowered after it was stored.
            self._report_loss(event.name, error)
        else:
            session.sent += 1

    def _finish(self) -> None:
        session = self._session
        change_custody(session, CustodyEvent.FINISH_FILLING)
        for event in self._newer_events:
            if not self._was_read(event):
                session.buffer_while_detached(event, needs_validation=False)

        # A history can be ahead of its live events, which must not repeat what was read.
        for channel, position in self._positions.items():
            subscription = session.subscriptions.get(channel)
            if subscription is not None and position.offset:
                continue_from(session, subscription, (position.epoch, position.offset))
        assert session.persistent is not None
        session.persistent.mark_changed()

    def _was_read(self, event: Message) -> bool:
        position = self._positions.get(event.name)
        if position is None or event.get(kinds.EPOCH) != position.epoch:
            return False
        return bool(event.get(kinds.OFFSET) <= position.offset)
