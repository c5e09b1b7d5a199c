"""Receives from Redis only those entries of a session journal that match this process's names and patterns.

The pub/sub subscriptions are the only record of who needs what, so a lost process leaves nothing to clean up. All
topics of a journal are in its slot, so they arrive on one connection, in order. After the journal's prefix, they are:

    devices.*.commands    the entries that match this name or pattern
    devices.*. NUL        no messages; it tells the script that longer patterns begin like this
    NUL RANDOM            the probes of one feed
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

from relay.core.journal.entries import BEGINNING, JOURNAL_REALM, Position, journal_channel
from relay.core.journal.feed import FeedReceiver, JournalEnd, MatchingEntries
from relay.errors import Unavailable
from relay.interfaces.records import Publication
from relay.redis import scripts
from relay.redis.history import RedisHistory, decode_broadcast
from relay.redis.history_feed import HistoryFeed
from relay.redis.lua_files import read_lua
from relay.util.cycles import weak_callback

PROBE_NAME_BYTES: Final = 9
PAGE_BYTES: Final = 262_144
"""How much one search examines. Redis serves no other client meanwhile."""

_FIND_END: Final = scripts.COMMON + scripts.JOURNAL_FUNCTIONS + read_lua("journal_feed/find_end")

_SEARCH: Final = scripts.COMMON + scripts.JOURNAL_FUNCTIONS + read_lua("journal_feed/search")


class RedisJournalFeed:
    """Implements ``JournalFeed`` on the connections of ``history_feed``."""

    def __init__(self, history: RedisHistory, history_feed: HistoryFeed, realm: str, receiver: FeedReceiver) -> None:
        self._history = history
        self._history_feed = history_feed
        # The receiver owns this feed.
        self._on_entry_stored = weak_callback(receiver.entry_stored)
        self._on_interrupted = weak_callback(receiver.feed_interrupted)
        self._journal = JOURNAL_REALM, journal_channel(realm)
        self._topic_prefix = history.channel_topic(*self._journal)
        self._use_counts: Counter[bytes] = Counter()
        self._missing_topics: set[bytes] = set()
        self._probe_name = f"\0{secrets.token_hex(PROBE_NAME_BYTES)}"
        self._probe_topic = self._topic_prefix + self._probe_name.encode()
        self._sent_probe = 0
        self._received_probe = 0
        history_feed.add_listener(self._probe_topic, self)

    @property
    def needs_confirmation(self) -> bool:
        """Whether Redis currently shows entries before they are durable."""
        return self._history.confirms_writes

    def follow(self, name: str) -> None:
        """Subscribe to the topics of a name or pattern."""
        for suffix in _topic_suffixes(name):
            topic = self._topic_prefix + suffix
            self._use_counts[topic] += 1
            if self._use_counts[topic] == 1:
                self._history_feed.add_listener(topic, self)

    def unfollow(self, name: str) -> None:
        """Unsubscribe from the topics that no other pattern needs."""
        for suffix in _topic_suffixes(name):
            topic = self._topic_prefix + suffix
            self._use_counts[topic] -= 1
            if not self._use_counts[topic]:
                del self._use_counts[topic]
                self._missing_topics.discard(topic)
                self._history_feed.remove_listener(topic)

    def close(self) -> None:
        """Unsubscribe from the probes."""
        self._history_feed.remove_listener(self._probe_topic)

    async def find_end(self) -> JournalEnd | None:
        """Return the journal's end, or None if the feed is not working.

        The script also publishes a probe. Its arrival shows that the subscriptions are on the server that now has the
        journal, and not on a former primary.
        """
        shards = self._history_feed.shards
        await shards.drain_shard_of(self._probe_topic)
        if self._missing_topics:
            return None

        self._sent_probe += 1
        reply = await self._history.run_script(_FIND_END, *self._journal, self._probe_name, self._sent_probe)
        if self._received_probe != self._sent_probe:
            await shards.drain_shard_of(self._probe_topic)
        if self._received_probe != self._sent_probe:
            return None

        epoch, offset, at_ms, written_bytes = reply
        position = Position(epoch.decode(), offset, at_ms) if offset else BEGINNING
        return JournalEnd(position, written_bytes)

    async def confirm(self, epoch: str) -> None:
        """Wait until the replicas or the append-only file have the entries so far, whichever process wrote them."""
        current_epoch = await self._history.confirm(*self._journal)
        if current_epoch != epoch:
            raise Unavailable("Redis got a new primary before the journal's entries were confirmed")

    async def search(self, names: Collection[str], after: int, last_offset: int) -> MatchingEntries | None:
        """Have Redis examine one page of stored entries."""
        suffixes = {suffix for name in names for suffix in _topic_suffixes(name)}
        reply = await self._history.run_script(_SEARCH, *self._journal, after, last_offset, PAGE_BYTES, *suffixes)
        if not reply:
            return None
        epoch, offset, at_ms, rows = reply
        return MatchingEntries([Publication(*row) for row in rows], Position(epoch.decode(), offset, at_ms))

    # --- TopicListener ------------------------------------------------------------------------------------------------

    def message_received(self, topic: bytes, content: bytes) -> None:
        """Handle a probe or an entry."""
        if topic == self._probe_topic:
            self._received_probe = int(content)
            return
        for _, _, epoch, entry in decode_broadcast(content):
            self._on_entry_stored(epoch, entry)

    def subscription_changed(self, topic: bytes, *, is_subscribed: bool) -> None:
        """Report an interruption when a topic is lost."""
        if is_subscribed:
            self._missing_topics.discard(topic)
        elif topic not in self._missing_topics:
            self._missing_topics.add(topic)
            self._on_interrupted()


def _topic_suffixes(name: str) -> Iterator[bytes]:
    """Yield a name or pattern, and each of its beginnings that has a wildcard."""
    yield name.encode()
    segments = name.encode().split(b".")
    for length in range(1, len(segments)):
        if b"*" in segments[:length]:
            yield b".".join(segments[:length]) + b".\0"
