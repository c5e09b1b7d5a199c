"""Announces that the subscribers of a pattern have missed publications of a history that several processes share.

A pattern has no position from which a gap could be filled, as ``continuity`` does for a channel. The gap is announced:

    an ordinary session     ends with ``unavailable``, once its client has been sent what was waiting for it
    a persistent session    continues, and the operator is told, because a new session would lose the stored messages

Most gaps are reported by the code that causes them, such as the rebuild of a replica. ``PatternGaps.advance`` finds the
others, by comparing each publication with the previous one of its channel. It reads no history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.channels.event_filters import is_subscribed_to
from relay.core.hub import PRIVATE
from relay.core.permissions import intersect
from relay.errors import Gone
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces.records import Publication

log = Logger()

RECENT_MAX: Final = 10_000
"""The number of channels whose latest publication is remembered. The table is cleared when it is full."""
POLL_S: Final = 0.25
"""The interval between checks of whether the client of a session that is to end has returned."""
LOG_PERIOD_S: Final = 10.0
MISSED: Final = "a subscription to a pattern may have missed publications; read the state again"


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
    """Finds and announces the gaps of this process's subscriptions to patterns.

    Attributes:
        unannounced: The sessions whose gaps have yet to be announced, each with the channel or pattern concerned.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.unannounced: dict[Session, str] = {}
        self._runs: dict[tuple[str, str], _Run] = {}
        self._log_throttle = LogThrottle(hub.clock, LOG_PERIOD_S)

    # --- finding gaps -------------------------------------------------------------------------------------------------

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
                self.announce([session for session, _ in self._subscribed_before(realm_name, name, since_ms)], name)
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
        self.announce([session for session, each in subscribed if not _sees_every_offset(session, each)], name)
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
                self.announce(channel.members, channel.name)

    def report_lagging_migration(self, session: Session) -> None:
        """Announce a gap to a session that has arrived from a node that may not have delivered everything."""
        rules = [rule.pattern for rule in self._hub.config.channels if rule.history is not None]
        for name, subscription in session.subscriptions.items():
            if subscription.channel.is_pattern and _can_match_history(name, rules):
                self.announce([session], name)

    # --- announcing them ----------------------------------------------------------------------------------------------

    def announce(self, sessions: Iterable[Session], name: str) -> None:
        """Announce that ``sessions`` may have missed publications of the channel or pattern ``name``."""
        for session in sessions:
            if session.persistent is not None and session.persistent.uses_journal:
                continue
            if not self.unannounced:
                self._hub.clock.callLater(0, self._announce_pending)  # not in the middle of a delivery or a migration
            self.unannounced[session] = name
            session.report_drop(Gone(MISSED), name)

    def _announce_pending(self) -> None:
        pending = self.unannounced
        self.unannounced = {}
        persistent = []
        connected = []
        for session, name in pending.items():
            if session.ended:
                continue
            if session.persistent is not None:
                persistent.append(session)
            elif session.peer is not None and session.migration is None:
                connected.append(session)
            else:
                self.unannounced[session] = name  # Its client must first get the messages that are waiting for it.

        if self.unannounced:
            self._hub.clock.callLater(POLL_S, self._announce_pending)
        if persistent:
            self._warn_operator(persistent, pending[persistent[0]])
        for session in connected:
            session.close(kinds.UNAVAILABLE, MISSED)

    def _warn_operator(self, sessions: list[Session], name: str) -> None:
        suppressed = self._log_throttle.check("missed")
        if suppressed is not None:
            log.warn(
                "{count} persistent session(s), such as that of {device!r}, may have missed publications of {name!r}; "
                "they keep their stored messages, and their clients cannot be told{more}",
                count=len(sessions),
                device=sessions[0].device,
                name=name,
                more=suppressed_suffix(suppressed),
            )


def _can_match_history(pattern: str, rule_patterns: list[str]) -> bool:
    return not pattern.startswith("$") and can_match(pattern, rule_patterns)  # Such names have no rule.


def _sees_every_offset(session: Session, subscription: Subscription) -> bool:
    """Return whether the client notices a jump by itself, as those of relay's protocol do unless they filter events."""
    peer = session.peer
    is_native = session.protocol_state is None and (peer is None or peer.machine is None)
    return is_native and subscription.selector is None and not subscription.options.tags
