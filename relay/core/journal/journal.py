"""Connects a node's persistent sessions to the session journals of their realms."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.config import ChannelRule
from relay.config.history import ChannelHistory
from relay.core.channels.histories import HistoryManager, HistoryPolicy
from relay.core.journal.cursor import JournalCursor
from relay.core.journal.entries import journal_channel
from relay.core.journal.feed import OpenFeed
from relay.core.journal.filters import JournalFilters
from relay.core.journal.reader import JournalReader
from relay.core.journal.selective_reader import SelectiveReader
from relay.core.permissions import intersect
from relay.interfaces.records import Publication
from relay.wire import kinds, names

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.persistence import PersistentSession
    from relay.wire.message import Message

SUBSCRIBE_WAIT_S: Final = 10.0
"""The longest time for which the reply to a subscription waits for the journal."""
MEMORY_HISTORY_EFFECT: Final = (
    "so persistent MQTT sessions can miss its QoS 1 and 2 messages when a node fails; if they must not, "
    "use kind: durable, or no history"
)

log = Logger()


def memory_history_patterns(rules: Iterable[ChannelRule]) -> list[str]:
    """Return the patterns of the channels that a cluster keeps neither in the journal nor in a durable history."""
    return [rule.pattern for rule in rules if rule.history is not None and rule.history.kind == "memory"]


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
        self.warns_of_memory_histories = False
        """Set where a node's failure can lose a memory history, although the sessions survive it."""
        self._warned_patterns: set[str] = set()
        histories.on_journal_entry.append(self._entry_stored)

    def open_policy(self) -> HistoryPolicy:
        """Return the history policy whose ``store`` holds the journals. Raises ``Unavailable``."""
        self._histories.store_for(self._policy)
        return self._policy

    def applies_to(self, realm: str, message: Message) -> bool:
        """Return whether a publication on a channel without a history must go through the journal."""
        return (
            not message.flags & kinds.UNRELIABLE
            and self.filters.matches(realm, message.name)
            and message.get(kinds.AUDIENCE) is None
            and self._hub.config.stored_sessions.journal_bytes_max > 0
        )

    def find_reader(self, realm: str) -> JournalReader | None:
        """Return a realm's reader, or None if no local session needs one."""
        return self._readers.get(journal_channel(realm)) if self._readers else None

    def _entry_stored(self, channel: str, epoch: str, entry: Publication) -> None:
        reader = self._readers.get(channel)
        if reader is not None:
            reader.entry_stored(epoch, entry)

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
        # The method is optional, because the protocol of session states is public and does not include it.
        reliable_names = getattr(session.protocol_state, "reliable_names", None)
        if reliable_names is None or hub.shared_tables is None or not hub.config.stored_sessions.journal_bytes_max:
            return set()
        reliable = {name for name in session.subscriptions.keys() & reliable_names() if not name.startswith("$")}
        if self.warns_of_memory_histories:
            self._warn_of_memory_histories(reliable)
        return {name for name in reliable if names.is_pattern(name) or hub.channel_rule(name).history is None}

    def _warn_of_memory_histories(self, subscriptions: set[str]) -> None:
        """Warn once for each channel rule whose history keeps one of these subscriptions out of the journal."""
        patterns = set(memory_history_patterns(self._hub.config.channels)) - self._warned_patterns
        if not patterns:
            return
        for pattern in patterns & {pattern for name in subscriptions for pattern in self._find_rule_patterns(name)}:
            self._warned_patterns.add(pattern)
            log.warn(
                "the history of {pattern} has kind: memory, {effect}", pattern=pattern, effect=MEMORY_HISTORY_EFFECT
            )

    def _find_rule_patterns(self, subscription: str) -> Iterator[str]:
        """Yield the pattern of each channel rule that applies to some channel of a subscription."""
        if not names.is_pattern(subscription):
            yield self._hub.channel_rule(subscription).pattern
            return
        earlier_patterns: list[str] = []
        for rule in self._hub.config.channels:
            overlap = intersect(rule.pattern, subscription)
            # Only the first rule that matches a channel applies to it.
            if overlap and all(intersect(earlier, overlap) != overlap for earlier in earlier_patterns):
                yield rule.pattern
                earlier_patterns.append(rule.pattern)

    def when_subscribed(self, session: Session, name: str, callback: Callable[[], object]) -> None:
        """Call ``callback`` once a persistent session's new subscription would survive the loss of this node."""
        hub = self._hub
        stored = session.persistent
        if stored is None or stored.positions is None or hub.shared_tables is None:
            callback()
            return
        deadline_s = hub.clock.seconds() + SUBSCRIBE_WAIT_S
        # The cursor is updated when the session is written.
        stored.write_then(partial(self._wait_for_start, stored, name, deadline_s, callback))

    def _wait_for_start(
        self, stored: PersistentSession, name: str, deadline_s: float, callback: Callable[[], object]
    ) -> None:
        if stored.cursor is None or not stored.cursor.is_starting(name):
            callback()
        elif self._hub.clock.seconds() < deadline_s:
            self._hub.wheel.call_later(0, partial(self._wait_for_start, stored, name, deadline_s, callback))
        else:
            stored.session.report_loss(errors.Unavailable("the subscription could not be added to the journal"), name)
            callback()
