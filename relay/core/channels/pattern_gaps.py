"""Announces that the subscribers of a pattern have missed publications of a history that several processes share.

A pattern has no position from which a gap could be filled, as ``continuity`` does for a channel. Its subscribers get a
notice instead (``relay.core.sessions.gap_notices``).

Most gaps are reported by the code that causes them, such as the rebuild of a replica. ``PatternGaps.advance`` finds the
others, by comparing each publication with the previous one of its channel. It reads no history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from relay.core.channels.event_filters import is_subscribed_to
from relay.core.hub import PRIVATE
from relay.core.permissions import intersect

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces.records import Publication

RECENT_MAX: Final = 10_000
"""The number of channels whose latest publication is remembered. The table is cleared when it is full."""


def can_match(pattern: str, rule_patterns: Iterable[str]) -> bool:
    """Return whether a subscription's pattern can match a channel to which any of some rules applies."""
    # A private channel can use the rule of its name without the prefix.
    variants = {pattern, pattern.removeprefix(PRIVATE)}
    return any(intersect(rule, variant) for rule in rule_patterns for variant in variants)


class _Run:
    """The publications of one channel that this process has seen, and the local Unix time of the last one."""

    __slots__ = ("epoch", "first_offset", "last_offset", "seen_s")

    def __init__(self, epoch: str, offset: int, seen_s: float) -> None:
        self.epoch = epoch
        self.first_offset = self.last_offset = offset
        self.seen_s = seen_s


class PatternGaps:
    """Finds and announces the gaps of this process's subscriptions to patterns."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._runs: dict[tuple[str, str], _Run] = {}

    def advance(self, realm_name: str, name: str, epoch: str, publication: Publication) -> bool:
        """Record a publication that is about to be delivered. Return False if it is late and must be dropped."""
        offset = publication.offset
        run = self._runs.get((realm_name, name))
        if run is None:
            if len(self._runs) >= RECENT_MAX:
                self._runs.clear()
        elif epoch == run.epoch and offset == run.last_offset + 1:
            run.last_offset = offset
            run.seen_s = self._hub.unix_time()
            return True
        elif epoch == run.epoch and offset <= run.last_offset:
            if offset < run.first_offset:  # It was overtaken, and no earlier offset has shown that to the clients.
                since_ms = min(publication.at_ms, int(run.seen_s * 1000))
                self._hub.gap_notices.add(session for session, _ in self._subscribed_before(realm_name, name, since_ms))
            return False
        elif offset > 1 and self._announce_jump(realm_name, name, run) and epoch == run.epoch:
            run.last_offset = offset
            run.seen_s = self._hub.unix_time()
            return True

        self._runs[realm_name, name] = _Run(epoch, offset, self._hub.unix_time())
        return True

    def _announce_jump(self, realm_name: str, name: str, run: _Run) -> bool:
        """Announce that the publications after ``run`` are missing. Return whether anybody was subscribed to them.

        Offsets also jump because a process gets no publications while it has no subscribers. The jump therefore
        concerns only those who had subscribed before the end of the run.
        """
        subscribed = list(self._subscribed_before(realm_name, name, int(run.seen_s * 1000)))
        self._hub.gap_notices.add(session for session, each in subscribed if not _sees_every_offset(session, each))
        return bool(subscribed)

    def _subscribed_before(self, realm_name: str, name: str, time_ms: int) -> Iterator[tuple[Session, Subscription]]:
        """Yield the older subscriptions of the sessions that receive the channel ``name`` only through patterns."""
        realm = self._hub.realms.get(realm_name)
        for pattern in () if realm is None else realm.patterns.match(name):
            for session, subscription in pattern.members.items():
                is_indirect = name not in session.subscriptions and is_subscribed_to(session, name)
                if is_indirect and subscription.since < time_ms:
                    yield session, subscription

    def report_missed_histories(self, realm: Realm, kind: str) -> None:
        """Announce a gap to the subscribers of all patterns that can match a history of this kind."""
        rules = [rule.pattern for rule in self._hub.config.channels if rule.history and rule.history.kind == kind]
        for channel in realm.channels.values():
            if channel.is_pattern and _can_match_history(channel.name, rules):
                self._hub.gap_notices.add(channel.members)

    def report_lagging_migration(self, session: Session) -> None:
        """Announce a gap to a session that has arrived from a node that may not have delivered everything."""
        rules = [rule.pattern for rule in self._hub.config.channels if rule.history is not None]
        for name, subscription in session.subscriptions.items():
            if subscription.channel.is_pattern and _can_match_history(name, rules):
                self._hub.gap_notices.add([session])


def _can_match_history(pattern: str, rule_patterns: list[str]) -> bool:
    return not pattern.startswith("$") and can_match(pattern, rule_patterns)  # Such names have no rule.


def _sees_every_offset(session: Session, subscription: Subscription) -> bool:
    """Return whether the client notices a jump by itself, as those of relay's protocol do unless they filter events."""
    peer = session.peer
    is_native = session.protocol_state is None and (peer is None or peer.machine is None)
    return is_native and subscription.selector is None and not subscription.options.tags
