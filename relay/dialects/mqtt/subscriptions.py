"""One client's subscriptions: which of them a topic belongs to, and how its messages are to be sent then.

The core knows names and patterns, each once for a session, and sends a message once, however many of them take it. What
the client said beside them is here. Where several filters take a message, it goes out once: with the highest QoS that
they grant and the identifiers of all.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

import msgspec

from relay.dialects.mqtt.codec import SUBSCRIPTION, entries
from relay.dialects.mqtt.packets import SubscriptionRequest
from relay.dialects.mqtt.topics import HIDDEN, SYSTEM, TopicFilter
from relay.wire import names
from relay.wire.names import PatternTable

GRANTS_KNOWN_MAX: Final = 100
"""Names whose grant is remembered for each client; the memory is emptied when it is full, and when a subscription comes
or goes."""


class MqttSubscription(msgspec.Struct, frozen=True):
    """A subscription; ``number``: its identifier, 0 for none."""

    filter: TopicFilter
    wish: SubscriptionRequest
    number: int = 0


class DeliveryOptions(msgspec.Struct, frozen=True):
    """How a message is sent. ``numbers``: the identifiers, as properties. ``others``: only what others have published;
    ``own``: how the client's own is sent then, None: not at all."""

    qos: int
    numbers: bytes
    as_published: bool
    others: bool = False
    own: DeliveryOptions | None = None


@lru_cache(10_000)
def _grant(
    qos: int, numbers: tuple[int, ...], as_published: bool, others: bool, own: DeliveryOptions | None
) -> DeliveryOptions:
    """Sessions with equal ones share them."""
    return DeliveryOptions(qos, b"".join(entries({SUBSCRIPTION: each}) for each in numbers), as_published, others, own)


def grant_of(found: list[MqttSubscription]) -> DeliveryOptions | None:
    """What these entries say together."""
    if not found:
        return None
    for_own = [each for each in found if not each.wish.no_local]
    others = len(for_own) < len(found)
    return _grant(
        max(each.wish.qos for each in found),
        tuple(sorted({each.number for each in found if each.number})),
        any(each.wish.as_published for each in found),
        others,
        grant_of(for_own) if others else None,
    )


class Subscriptions:
    """By filter. ``len`` is their number. ``ready``: as ``Machine`` has it, emptied with what is known of names."""

    __slots__ = ("_asked", "_entries", "_exact", "_grants", "_patterns", "_used", "ready")

    def __init__(self) -> None:
        self._entries: dict[str, MqttSubscription] = {}
        self._exact: dict[str, MqttSubscription] = {}
        self._patterns: PatternTable[MqttSubscription] | None = None
        self._used: dict[str, int] = {}
        """How many entries there are for what the core was asked for."""
        self._asked: dict[str, MqttSubscription] = {}
        """By what the core was asked for: the entry that did so last."""
        self._grants: dict[str, DeliveryOptions | None] = {}
        self.ready: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[MqttSubscription]:
        return iter(self._entries.values())

    def __contains__(self, text: str) -> bool:
        return text in self._entries

    def add(self, entry: MqttSubscription) -> None:
        """One more, or another in the place of one with the same filter."""
        self._drop(entry.filter.text)
        self._entries[entry.filter.text] = entry
        for name in entry.filter.asks:
            self._used[name] = self._used.get(name, 0) + 1
            self._asked[name] = entry
        if entry.filter.shared:
            return
        if len(entry.filter.names) == 1 and not names.is_pattern(entry.filter.names[0]):
            self._exact[entry.filter.names[0]] = entry
        else:
            if self._patterns is None:
                self._patterns = PatternTable(0)  # what comes of it is remembered here
            for name in entry.filter.names:
                self._patterns.add(name, entry)
        self._forget()

    def remove(self, text: str) -> list[str] | None:
        """One less: the names that the core need not have for this client any more; None: there was none."""
        old = self._drop(text)
        return None if old is None else [name for name in old.filter.asks if name not in self._used]

    def join(self, others: Subscriptions) -> None:
        """Have those of ``others``, too."""
        for each in others:
            self.add(each)

    def grant(self, name: str) -> DeliveryOptions | None:
        """How a publication to the channel ``name`` is sent; None: nobody wants it any more."""
        try:
            return self._grants[name]
        except KeyError:
            pass
        found = list(self._patterns.match(name)) if self._patterns is not None else []
        if name.startswith(HIDDEN):
            found = [each for each in found if not each.filter.wild]
        exact = self._exact.get(name)
        if exact is not None:
            found.append(exact)
        if len(self._grants) >= GRANTS_KNOWN_MAX:
            self._forget()
        grant = self._grants[name] = grant_of(found)
        return grant

    def grant_for(self, asked_by: str, name: str) -> DeliveryOptions | None:
        """How a message to ``name`` is sent that comes for one subscription alone: a last value, or one that others do
        not get. ``asked_by``: what the core was asked for."""
        if asked_by == SYSTEM:
            return self.grant(name)  # it stands for all filters of such topics
        entry = self._asked.get(asked_by)
        return None if entry is None else grant_of([entry])

    def _forget(self) -> None:
        self._grants.clear()
        self.ready.clear()

    def _drop(self, text: str) -> MqttSubscription | None:
        old = self._entries.pop(text, None)
        if old is None:
            return None
        for name in old.filter.asks:
            self._used[name] -= 1
            if not self._used[name]:
                del self._used[name]
            if self._asked.get(name) is old:
                del self._asked[name]
        for name in () if old.filter.shared else old.filter.names:
            if self._exact.get(name) is old:
                del self._exact[name]
            elif self._patterns is not None:
                self._patterns.remove(name, old)
        self._forget()
        return old
