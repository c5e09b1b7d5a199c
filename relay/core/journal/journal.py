"""Connects a node's persistent sessions to the session journals of their realms."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.config import ChannelRule
from relay.config.history import ChannelHistory
from relay.core.channels.histories import HistoryManager, HistoryPolicy
from relay.core.journal.cursor import JournalCursor
from relay.core.journal.entries import EntryId, journal_channel
from relay.core.journal.feed import OpenFeed
from relay.core.journal.filters import JournalFilters
from relay.core.journal.freshness import ROW_AGE_S
from relay.core.journal.reader import JournalReader
from relay.core.journal.selective_reader import SelectiveReader
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire.audience import Audience

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.persistence import PersistentSession
    from relay.wire.message import Message

SUBSCRIBE_WAIT_S: Final = 10.0 + ROW_AGE_S
"""The longest time for which the reply to a subscription waits for the journal."""


class SessionJournal:
    """Owns a node's journal filters, readers and cursors."""

    def __init__(self, hub: Hub, histories: HistoryManager) -> None:
        self.filters = JournalFilters(hub)
        self.open_feed: OpenFeed | None = None
        """This is set at start-up if the store can select the entries that a node needs."""
        self._hub = hub
        self._histories = histories
        self._readers: dict[str, JournalReader] = {}
        """The readers, by the channel of their journal."""
        self._policy = HistoryPolicy(ChannelRule(pattern="**"), ChannelHistory(kind="durable"), hub.stores)
        histories.on_journal_entry.append(self._entry_stored)
        histories.on_live_copy.append(self._live_copy_received)

    def open_policy(self) -> HistoryPolicy:
        """Return the history policy whose ``store`` holds the journals. Raises ``Unavailable``."""
        self._histories.store_for(self._policy)
        return self._policy

    def keeps_order(self) -> bool:
        """Return whether the journal's store honours ``FOLLOWS``."""
        return self._policy.keeps_order()

    def applies_to(self, realm: str, message: Message) -> bool:
        """Return whether a publication must go through the journal."""
        if message.flags & kinds.UNRELIABLE or not self.filters.matches(realm, message.name):
            return False
        # An audience that is a function selects among the clients of this process, so no other node could apply it.
        return isinstance(message.get(kinds.AUDIENCE), Audience | None)

    def find_reader(self, realm: str) -> JournalReader | None:
        """Return a realm's reader, or None if no local session needs one."""
        return self._readers.get(journal_channel(realm)) if self._readers else None

    def _entry_stored(self, channel: str, epoch: str, entry: Publication) -> None:
        reader = self._readers.get(channel)
        if reader is not None:
            reader.entry_stored(epoch, entry)

    def _live_copy_received(self, realm: str, entry_id: EntryId) -> None:
        reader = self.find_reader(realm)
        if reader is not None:
            reader.live_copy_received(*entry_id)

    def update_cursor(self, session: Session, parts: Mapping[str, bytes]) -> None:
        """Create, update or delete a replicated session's cursor, according to its subscriptions.

        A new cursor continues from the position in the stored ``parts``, if they have one.
        """
        stored = session.persistent
        if stored is None or self._hub.sessions.get(session.id) is not session:
            return  # The session has migrated to another node.

        subscriptions = self._journaled_subscriptions(session)
        if not subscriptions:
            self.close_cursor(session)
            stored.cursor = None
            return

        if stored.cursor is None:
            realm = session.realm.name
            reader = self.find_reader(realm) or self._create_reader(realm)
            stored.cursor = JournalCursor(session, reader, self.filters, parts)
            self._readers[journal_channel(realm)] = reader
            reader.add(stored.cursor)
        stored.cursor.set_subscriptions(subscriptions)

    def close_cursor(self, session: Session) -> None:
        """Stop delivering the journal to a session, if it has a cursor."""
        cursor = None if session.persistent is None else session.persistent.cursor
        if cursor is None or session not in cursor.reader.cursors:
            return
        cursor.close()
        if not cursor.reader.cursors:
            del self._readers[journal_channel(session.realm.name)]

    def _create_reader(self, realm: str) -> JournalReader:
        store = self._histories.store_for(self._policy)
        if self.open_feed is None:
            return JournalReader(self._hub, store, realm)
        return SelectiveReader(self._hub, store, realm, self.open_feed)

    def _journaled_subscriptions(self, session: Session) -> set[str]:
        hub = self._hub
        if hub.shared_tables is None:
            return set()
        subscribed = {name for name in session.subscriptions if not name.startswith("$")}
        # The method is optional, because the protocol of session states is public and does not include it.
        reliable_names = getattr(session.protocol_state, "reliable_names", None)
        return subscribed if reliable_names is None else subscribed.intersection(reliable_names())

    def when_subscribed(self, session: Session, name: str, callback: Callable[[], object]) -> None:
        """Call ``callback`` once a persistent session's new subscription would survive the loss of this node."""
        hub = self._hub
        stored = session.persistent
        if stored is None or not stored.uses_journal or hub.shared_tables is None:
            callback()
            return
        deadline_s = hub.clock.seconds() + SUBSCRIBE_WAIT_S
        # The cursor is updated when the session is written.
        stored.write_then(partial(self._wait_for_start, stored, name, deadline_s, callback))

    def _wait_for_start(
        self, stored: PersistentSession, name: str, deadline_s: float, callback: Callable[[], object]
    ) -> None:
        is_starting = stored.cursor is not None and stored.cursor.is_starting(name)
        if not is_starting and self.filters.is_in_effect((stored.session.realm.name, name)):
            callback()
        elif self._hub.clock.seconds() < deadline_s:
            self._hub.wheel.call_later(0, partial(self._wait_for_start, stored, name, deadline_s, callback))
        else:
            stored.session.report_loss(errors.Unavailable("the subscription could not be added to the journal"), name)
            callback()
