"""Matches topics against one MQTT client's subscriptions, to decide how each message is delivered.

Each topic filter is translated to relay names or patterns, to which the session subscribes in the core. The core knows
nothing about MQTT, and passes a message to the session only once, even if several patterns match. This module therefore
keeps the MQTT-specific options of each subscription. A message that matches several topic filters is sent once, with
the highest QoS among them and all their subscription identifiers.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

A hook or authorizer is asked about the parent level of ``a/#`` separately. SUBACK waits for both answers, and for all
permitted parts of a filter, and retained messages follow it. If subscribing to a filter again is refused, the earlier
subscription continues.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.dialects.mqtt.delivery_options import DeliveryOptions, MqttSubscription, combine_options
from relay.dialects.mqtt.topics import HIDDEN, SYSTEM, topic_of
from relay.util.bounded_table import BoundedTable
from relay.wire import kinds, names
from relay.wire.message import Message
from relay.wire.names import PatternTable

AMBIGUOUS_TOPICS_MAX: Final = 100
GRANTS_KNOWN_MAX: Final = 100
"""The size of each client's cache of delivery options. It is cleared when full, and when subscriptions change."""


class Subscriptions:
    """A client's subscriptions, keyed by topic filter.

    ``ready`` holds the channels whose events the core may write directly to the connection (see
    ``DialectProtocol.ready``). It is cleared together with the cache of delivery options.
    """

    __slots__ = (
        "_by_core_name",
        "_entries",
        "_exact",
        "_options_cache",
        "_patterns",
        "_use_counts",
        "ambiguous_topics",
        "dumped",
        "ready",
    )

    def __init__(self) -> None:
        self._entries: dict[str, MqttSubscription] = {}
        self._exact: dict[str, MqttSubscription] = {}
        self._patterns: PatternTable[MqttSubscription] | None = None
        self._use_counts: dict[str, int] = {}
        """The number of subscriptions that use each of the core's names and patterns."""
        self._by_core_name: dict[str, MqttSubscription] = {}
        """The most recent subscription for each of the core's names and patterns."""
        self._options_cache: dict[str, DeliveryOptions | None] = {}
        self.ready: dict[str, int] = {}
        self.ambiguous_topics: BoundedTable[str, str] | None = None
        """The channel of each topic that the client was shown, and that would lead it to another channel."""
        self.dumped: dict[str, bytes] | None = None
        """The subscriptions' parts of the stored session, or None if they have changed since they were encoded."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[MqttSubscription]:
        return iter(self._entries.values())

    def __contains__(self, text: str) -> bool:
        return text in self._entries

    def get(self, text: str) -> MqttSubscription | None:
        """Return the subscription with this topic filter, if there is one."""
        return self._entries.get(text)

    def uses(self, core_name: str) -> bool:
        """Return whether a subscription needs this name or pattern of the core."""
        return core_name in self._use_counts

    def add(self, entry: MqttSubscription) -> None:
        """Add a subscription, replacing any that has the same filter."""
        is_unchanged = self._entries.get(entry.filter.text) == entry  # Many clients subscribe on every connection.
        if not is_unchanged:
            self.dumped = None
        self._drop(entry.filter.text)
        self._entries[entry.filter.text] = entry
        for name in entry.filter.core_names:
            self._use_counts[name] = self._use_counts.get(name, 0) + 1
            self._by_core_name[name] = entry
        if entry.filter.shared or entry.filter.is_procedure:
            return

        if len(entry.filter.names) == 1 and not names.is_pattern(entry.filter.names[0]):
            self._exact[entry.filter.names[0]] = entry
        else:
            if self._patterns is None:
                self._patterns = PatternTable(0)  # No cache: results are cached in ``_options_cache``.
            for name in entry.filter.names:
                self._patterns.add(name, entry)
        self._clear_cache()

    def remove(self, text: str) -> list[str] | None:
        """Remove a subscription.

        Returns:
            The core's names and patterns that are no longer needed, or None if there was no such subscription.
        """
        self.dumped = None
        removed = self._drop(text)
        return None if removed is None else [name for name in removed.filter.core_names if name not in self._use_counts]

    def join(self, others: Subscriptions) -> None:
        """Add all subscriptions from ``others``."""
        for subscription in others:
            self.add(subscription)

    def options_for_event(self, event: Message) -> DeliveryOptions | None:
        """Return the delivery options for any kind of event, or None if no subscription matches it."""
        if event.flags & kinds.RETAINED:
            return self.options_for_subscription(event.get(kinds.ASKED_BY, event.name), event.name)
        if event.fields is not None and kinds.GROUP in event.fields:
            return self.options_for_subscription(event.fields[kinds.GROUP], event.name)
        return self.options_for_channel(event.name)

    def options_for_channel(self, name: str) -> DeliveryOptions | None:
        """Return the delivery options for the channel ``name``, or None if no subscription matches it."""
        if name in self._options_cache:
            return self._options_cache[name]

        matching = list(self._patterns.match(name)) if self._patterns is not None else []
        if name.startswith(HIDDEN):
            matching = [entry for entry in matching if not entry.filter.starts_with_wildcard]
        exact = self._exact.get(name)
        if exact is not None:
            matching.append(exact)

        if len(self._options_cache) >= GRANTS_KNOWN_MAX:
            self._clear_cache()
        options = self._options_cache[name] = combine_options(matching)
        if options is not None:
            self._note_shown(name)
        return options

    def options_for_subscription(self, core_name: str, name: str) -> DeliveryOptions | None:
        """Return the delivery options for a retained message, a message of a shared subscription, or a call.

        Unlike other messages, such a message belongs to a single subscription.

        Args:
            core_name: The core's name or pattern for that subscription.
            name: The message's channel.
        """
        if core_name == SYSTEM:
            return self.options_for_channel(name)  # One core subscription covers all $SYS filters.
        entry = self._by_core_name.get(core_name)
        if entry is None or (entry.filter.starts_with_wildcard and name.startswith(HIDDEN)):
            return None

        core_names = entry.filter.core_names
        if entry.filter.narrowed:
            earlier_parts = core_names[: core_names.index(core_name)]
            if any(names.matches(part, name) for part in earlier_parts):
                return None  # The parts of a narrowed filter may overlap, and an earlier one delivers this message.
        self._note_shown(name)
        return combine_options([entry])

    def _note_shown(self, name: str) -> None:
        topic = topic_of(name)
        if "%" in topic and names.to_name(topic, "/") != name:
            if self.ambiguous_topics is None:
                self.ambiguous_topics = BoundedTable(AMBIGUOUS_TOPICS_MAX)
            self.ambiguous_topics.put_newest(topic, name)

    def _clear_cache(self) -> None:
        self._options_cache.clear()
        self.ready.clear()

    def _drop(self, text: str) -> MqttSubscription | None:
        removed = self._entries.pop(text, None)
        if removed is None:
            return None

        for name in removed.filter.core_names:
            self._use_counts[name] -= 1
            if not self._use_counts[name]:
                del self._use_counts[name]
            if self._by_core_name.get(name) is removed:
                del self._by_core_name[name]

        if not removed.filter.shared and not removed.filter.is_procedure:
            for name in removed.filter.names:
                if self._exact.get(name) is removed:
                    del self._exact[name]
                elif self._patterns is not None:
                    self._patterns.remove(name, removed)
        self._clear_cache()
        return removed
