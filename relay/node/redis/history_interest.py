"""Decides which publications of the histories a process receives from Redis.

Normally, those are the publications of the channels that its clients subscribe to. It needs all of them while:

- one of its clients subscribes to a pattern that can match a channel with a history;
- a persistent session on any node does, because whichever process adopts it must know the channels that it missed;
- a peer has other history rules, as during a rollout, or another ``store.kind``.
"""

from __future__ import annotations

import math
from typing import Final
from zlib import crc32

from twisted.internet.defer import Deferred

from relay.core.channels.pattern_gaps import can_match
from relay.core.hub import Hub
from relay.internode.interest import HERE, PROCESS
from relay.internode.lookups.exchange import LookupExchange
from relay.redis.history_feed import HistoryFeed
from relay.redis.history_subscriber import ChannelKey
from relay.wire.names import is_pattern

RULES_KEY: Final = (PROCESS, "", "history rules")
"""The announcement whose value is a checksum of the process's history rules."""
PERSISTENT_PATTERNS_KEY: Final = (PROCESS, "", "persistent patterns")
LINGER_S: Final = 30.0
"""How long all publications are received after the last reason has gone. Switching takes a command per partition."""


class HistoryInterest:
    """Keeps ``feed`` in line with the subscriptions of ``hub``. Call ``review`` at the start, and once a second."""

    def __init__(self, hub: Hub, exchange: LookupExchange, feed: HistoryFeed) -> None:
        self._hub = hub
        self._exchange = exchange
        self._feed = feed
        self._rules: list[tuple[str, bool]] = []
        self._rules_checksum = 0
        self._patterns: set[ChannelKey] = set()
        self._needs_all_until_s = -math.inf
        self._is_flush_scheduled = False
        exchange.announcer.channel_observers.append(self._channel_changed)
        exchange.directory.process_observers.append(self._review_peers)
        exchange.on_peers_changed.append(self._review_peers)

    def review(self) -> None:
        """Take note of new rules, and stop receiving all publications once that is no longer needed."""
        rules = [(rule.pattern, rule.history is not None) for rule in self._hub.config.channels]
        if rules != self._rules or not self._rules_checksum:
            self._apply_rules(rules)

        has_persistent_patterns = any(map(self._has_persistent_subscriber, self._patterns))
        self._exchange.announcer.set(PERSISTENT_PATTERNS_KEY, HERE, has_persistent_patterns)
        self._review_peers()
        if self._patterns:
            self._receive_all()
        elif self._hub.clock.seconds() >= self._needs_all_until_s:
            self._feed.set_receives_all(False)

    def _apply_rules(self, rules: list[tuple[str, bool]]) -> None:
        self._rules = rules
        self._rules_checksum = crc32(repr(rules).encode()) + 1  # An announced 0 would mean "absent".
        self._exchange.interest.put(RULES_KEY, self._rules_checksum)
        self._exchange.peers.batcher.flush_later()
        for realm in self._hub.realms.values():
            for name in realm.channels:
                self._channel_changed(realm.name, name, is_subscribed=True)

    def _review_peers(self) -> None:
        if self._exchange.hosts.announcing_mask:
            self._receive_all()
        for peer in self._exchange.peers.all:
            announced = peer.interest.flags_by_key
            if announced.get(PERSISTENT_PATTERNS_KEY) or announced.get(RULES_KEY) not in (0, self._rules_checksum):
                self._receive_all()

    def _channel_changed(self, realm: str, name: str, is_subscribed: bool) -> None:
        key = realm, name
        if not is_subscribed:
            self._patterns.discard(key)
            self._feed.unfollow(key)
        elif name.startswith("$"):
            return  # These are shared subscriptions and built-in channels.
        elif is_pattern(name):
            if self.can_match_history(name):
                self._patterns.add(key)
                self._receive_all()
                # The subscriber is added to the channel only after this call.
                self._hub.flusher.at_turn_end(lambda: self._announce_if_persistent(key))
        elif self._hub.channel_rule(name).history is not None:
            self._feed.follow(key)
            self._flush_soon()

    def can_match_history(self, pattern: str) -> bool:
        """Return whether a pattern can match any channel that has a history."""
        return can_match(pattern, [rule for rule, has_history in self._rules if has_history])

    def _has_persistent_subscriber(self, key: ChannelKey) -> bool:
        realm, pattern = key
        members = self._hub.realms[realm].channels[pattern].members
        return any(session.persistent is not None for session in members)

    def _announce_if_persistent(self, key: ChannelKey) -> None:
        if key in self._patterns and self._has_persistent_subscriber(key):
            self._exchange.announcer.set(PERSISTENT_PATTERNS_KEY, HERE, present=True)

    def _receive_all(self) -> None:
        self._needs_all_until_s = self._hub.clock.seconds() + LINGER_S
        if not self._feed.receives_all:
            self._feed.set_receives_all(True)
            self._flush_soon()

    def _flush_soon(self) -> None:
        """Subscribe at the end of this reactor iteration. Confirmations and outgoing messages wait for that."""

        def flush() -> None:
            self._is_flush_scheduled = False
            self._feed.shards.flush().chainDeferred(subscribed)

        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            subscribed: Deferred[object] = Deferred()
            self._exchange.rounds.wait_for(subscribed)
            self._hub.flusher.at_turn_end(flush)
