"""Finds the channels that pattern subscribers have missed in an interruption, and reports what cannot be fetched.

Redis has no index of its active channels, so the search scans its keys. It runs only while a client of this process
subscribes to a pattern that can match a history in Redis. A purged channel has no keys, but is listed in Redis.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.core.channels.event_filters import is_subscribed_to, subscribers_of
from relay.core.channels.pattern_gaps import can_match
from relay.core.hub import Hub
from relay.core.realm import Channel
from relay.errors import Denied
from relay.interfaces.records import HistoryResult
from relay.redis.history_catalog import RedisHistoryCatalog
from relay.redis.history_subscriber import RETRY_S, ChannelKey, RedisHistorySubscriber
from relay.redis.scripts import PURGED_MAX
from relay.redis.state.poller import Poller

log = Logger()

BACKLOG_MAX: Final = 10_000
POLLS_TO_NOTICE_OUTAGE: Final = 300
"""An outage is noticed well within this many polls. Unlike a number of seconds, that also holds across a pause."""


class MissedChannels:
    """Implements ``Subscribers`` for the object that ``subscriber`` returns."""

    def __init__(
        self, hub: Hub, catalog: RedisHistoryCatalog, subscriber: Callable[[], RedisHistorySubscriber]
    ) -> None:
        self.poller = Poller(self._search, hub.clock)
        self._hub = hub
        self._catalog = catalog
        self._subscriber = subscriber
        self._connected_at_ms: deque[int] = deque(maxlen=POLLS_TO_NOTICE_OUTAGE)
        """The times of the latest polls at which this process seemed to receive all publications."""
        self._is_scan_denied = False

    def subscribed_since_ms(self, key: ChannelKey) -> int | None:
        """Return when the oldest subscription that matches a channel began, or None if there is none."""
        realm_name, name = key
        realm = self._hub.realms.get(realm_name)
        if realm is None:
            return None
        channels = [realm.channels.get(name), *realm.patterns.match(name)]
        oldest = [next(iter(channel.members.values())) for channel in channels if channel and channel.members]
        return min((subscription.since for subscription in oldest), default=None)

    def search_channels(self) -> None:
        """Start a search soon."""
        self._is_scan_denied = False
        self.poller.wake()

    async def _search(self) -> None:
        subscriber = self._subscriber()
        if subscriber.is_live and not subscriber.open_gaps:
            self._connected_at_ms.append(int(self._hub.unix_time() * 1000))
        if not subscriber.open_gaps or self._is_scan_denied:
            return
        gaps = dict(subscriber.open_gaps)
        if self._history_patterns():
            try:
                async for key in self._catalog.find_active(subscriber.unseen_since_ms):
                    subscriber.catch_up_unseen(key)
                    while subscriber.backlog >= BACKLOG_MAX:
                        await deferLater(self._hub.clock, RETRY_S)
            except Denied as error:
                # The gaps stay open until Redis permits SCAN.
                self._is_scan_denied = True
                log.warn("new channels under a pattern catch up only with their next event: {error}", error=str(error))
                return
        for partition in gaps:
            purged = await self._catalog.find_purged(partition, subscriber.gap_start_ms(partition))
            for key, published_ms in purged.items():
                if subscriber.has_missed(key, published_ms):
                    self.report_trimmed(key)
            if len(purged) >= PURGED_MAX:
                self._report_forgotten_purges(until_ms=min(purged.values()))
        subscriber.close_gaps(gaps)

    def _history_patterns(self) -> list[Channel]:
        hub = self._hub
        rules = [rule.pattern for rule in hub.config.channels if rule.history is not None]
        realms = [realm for realm in hub.realms.values() if len(realm.patterns)]
        patterns = [channel for realm in realms for channel in realm.channels.values() if channel.is_pattern]
        return [pattern for pattern in patterns if can_match(pattern.name, rules)]

    # --- losses -------------------------------------------------------------------------------------------------------

    def report_trimmed(self, key: ChannelKey) -> None:
        """Tell the subscribers of a channel that its history no longer has what they have missed."""
        realm_name, name = key
        realm = self._hub.realms.get(realm_name)
        if realm is not None:
            sessions = subscribers_of(realm, name)
            self._hub.gap_notices.add(session for session in sessions if is_subscribed_to(session, name))

    def _report_forgotten_purges(self, until_ms: int) -> None:
        """Report that unknown channels may have been purged, with publications up to the time ``until_ms``."""
        if self._connected_at_ms and until_ms < self._connected_at_ms[0]:
            return  # Those publications are from before the outage.
        sessions = {
            session
            for pattern in self._history_patterns()
            for session, subscription in pattern.members.items()
            if subscription.since <= until_ms
        }
        self._hub.gap_notices.add(sessions)

    def check_first_page(self, key: ChannelKey, page: HistoryResult) -> None:
        """Report a loss if the channel's limits have removed publications that were missed."""
        _, name = key
        history = self._hub.channel_rule(name).history
        subscribed_ms = self.subscribed_since_ms(key)
        if history is None or subscribed_ms is None:
            return
        if history.messages_max == 1 and page.publications:
            return  # A history of one publication is always full, and its subscribers need only the latest.

        if page.trimmed_ms >= subscribed_ms:
            self.report_trimmed(key)

    def report_abandoned_search(self) -> None:
        """Report a loss to all subscribers of the patterns that were being searched for."""
        if not self._is_scan_denied:
            patterns = self._history_patterns()
            self._hub.gap_notices.add(session for pattern in patterns for session in pattern.members)
