"""Repairs the view of a session that watches the presence of a pattern, after the session has migrated.

Presence events follow a migrating session, unless its old node was missing some. The old node therefore sends its view
of the matching channels if it has not heard from every node. The new node waits until it can ask every node for those
channels, and sends the session the differences. It leaves out whatever an event has reported since the migration.

A node that has just begun to watch a pattern asks in any case, so that it can report the members of a node that fails.

Listing the matches of a pattern takes time in proportion to all channels, so both nodes limit how often they do it.

Each node answers in one message, so beyond about 2,000 channels or 1,000 members, changes can go unreported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from relay.core.channel_access import is_excluded
from relay.core.presence.matches import LISTED_BYTES_MAX, MatchingChannels, list_matches
from relay.util.token_bucket import TokenBucket
from relay.wire import internode, kinds
from relay.wire.handshake import Member, Members, read, write
from relay.wire.internode import PresenceQuery
from relay.wire.message import Message
from relay.wire.names import matches
from relay.wire.senders import sender_of

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session

QUERY_INTERVAL_S: Final = 0.1
WAIT_S_MAX: Final = 120.0
"""How long a pattern waits for its turn and for the answers of all nodes."""
WAITING_PATTERNS_MAX: Final = 1000
LISTED_PER_S_MAX: Final = 100_000
"""How many channels and members a node examines per second for its departing sessions."""
SEEN_BYTES_MAX: Final = 2 * LISTED_BYTES_MAX
NO_MEMBERS: Final = Members(0)

PatternKey = tuple[str, str]
"""Realm and pattern."""


class _View:
    """What one session knew about a pattern when it left its old node, and what events have told it since."""

    def __init__(self, session: Session, pattern: str, seen: MatchingChannels) -> None:
        self.session = session
        self._pattern = pattern
        self._seen = seen
        self._reported: set[tuple[str, str]] = set()
        """The channel and member ID of each later event. The ID is "" for ``occupied`` and ``vacated``."""

    def record(self, event: Message) -> None:
        """Take note of a message that the session has received."""
        if event.kind in (kinds.JOINED, kinds.LEFT) and matches(self._pattern, event.name):
            self._reported.add((event.name, read(event, Member).key))
        elif event.kind in (kinds.OCCUPIED, kinds.VACATED) and matches(self._pattern, event.name):
            self._reported.add((event.name, ""))

    def differences(self, current: MatchingChannels) -> Iterator[tuple[int, str, Member | None]]:
        """Yield the kind, channel and member of each event that the session has missed."""
        subscription = self.session.subscriptions.get(self._pattern)
        if subscription is None or not subscription.options.presence:
            return
        for name in self._seen | current:
            if is_excluded(self.session, name):
                continue
            for kind, member in self._compare(name, current.get(name), subscription.since):
                if (name, "" if member is None else member.key) not in self._reported:
                    yield kind, name, member

    def _compare(self, name: str, now: Members | None, since_ms: int) -> Iterator[tuple[int, Member | None]]:
        before = self._seen.get(name, NO_MEMBERS)
        members = (now or NO_MEMBERS).members
        # A watcher is not told about the channels and members that were there before it subscribed.
        new_members = [member for member in members if member.since >= since_ms]
        if name not in self._seen and len(new_members) == len(members):
            yield kinds.OCCUPIED, None

        # A truncated list cannot show that a member is absent from it.
        if before.count == len(before.members):
            known_keys = {member.key for member in before.members}
            yield from ((kinds.JOINED, member) for member in new_members if member.key not in known_keys)
        if now is None or now.count == len(members):
            current_keys = {member.key for member in members}
            yield from ((kinds.LEFT, member) for member in before.members if member.key not in current_keys)

        if now is None:
            yield kinds.VACATED, None


class _WaitingPattern:
    """The sessions that share the next query about a pattern. ``is_new`` says whether to cache its answers."""

    def __init__(self) -> None:
        self.until_s = 0.0
        self.views: list[_View] = []
        self.is_new = False


class PatternRepairs:
    """Lists the views of departing sessions, and repairs those of arriving ones. There is one per node."""

    def __init__(self, migrations: MigrationManager) -> None:
        self._migrations = migrations
        self._hub = migrations.hub
        self._presence = migrations.router.presence
        self._budget = TokenBucket(LISTED_PER_S_MAX, LISTED_PER_S_MAX, self._hub.clock.seconds())
        self._waiting: dict[PatternKey, _WaitingPattern] = {}

    def has_lost_peer(self) -> bool:
        """Return whether a node is unreachable, although its members are still listed."""
        return not all(peer.bit for peer in self._migrations.remote_nodes.describe_peers())

    # --- the old node -----------------------------------------------------------------------------------------------

    def seen_by(self, session: Session) -> dict[str, MatchingChannels]:
        """Return this node's view of each pattern that a session watches, unless that is too much work."""
        peers = self._migrations.remote_nodes
        realm = session.realm
        now_s = self._hub.clock.seconds()
        views: dict[str, MatchingChannels] = {}
        bytes_left = SEEN_BYTES_MAX
        for pattern in _watched_patterns(session):
            if self._budget.take(0, now_s):
                break
            remote_names = peers.occupied_channels(realm.name)
            view = list_matches(self._presence, realm, pattern, remote_names, partial(peers.cached_members, realm.name))
            member_count = sum(len(listing.members) for listing in (view or {}).values())
            self._budget.take(len(realm.channels) + len(remote_names) + member_count, now_s)
            if view is not None:
                bytes_left -= len(msgspec.json.encode(view))
                if bytes_left < 0:
                    break
                views[pattern] = view
        return views

    # --- the new node -----------------------------------------------------------------------------------------------

    def start(self, session: Session, seen: dict[str, MatchingChannels], buffered: Iterable[Message]) -> None:
        """Plan the repair for a session that has arrived. ``buffered`` are its messages from this node so far."""
        views = {pattern: _View(session, pattern, channels) for pattern, channels in seen.items()}
        for message in buffered if views else ():
            for view in views.values():
                view.record(message)

        for pattern in _watched_patterns(session):
            watchers = session.subscriptions[pattern].channel.presence_watchers or ()
            is_new = all(watcher is session or watcher.migration is not None for watcher in watchers)
            waiting = self._enqueue((session.realm.name, pattern)) if is_new or pattern in views else None
            if waiting is not None:
                waiting.is_new |= is_new
                if pattern in views:
                    waiting.views.append(views[pattern])

    def _enqueue(self, key: PatternKey) -> _WaitingPattern | None:
        if not self._waiting:
            self._presence.event_observers.append(self._record)
            self._hub.wheel.call_later(QUERY_INTERVAL_S, self._query_next)
        if key not in self._waiting and len(self._waiting) >= WAITING_PATTERNS_MAX:
            return None
        waiting = self._waiting.setdefault(key, _WaitingPattern())
        waiting.until_s = self._hub.clock.seconds() + WAIT_S_MAX
        return waiting

    def _record(self, realm: str, event: Message) -> None:
        local_realm = self._hub.realms.get(realm)
        for pattern in () if local_realm is None else local_realm.patterns.match(event.name):
            waiting = self._waiting.get((realm, pattern.name))
            for view in () if waiting is None else waiting.views:
                view.record(event)

    def _query_next(self) -> None:
        key, waiting = next(iter(self._waiting.items()))
        peers = self._migrations.remote_nodes
        if self._hub.clock.seconds() >= waiting.until_s:
            self._continue(key, is_finished=True)
        elif waiting.views and self.has_lost_peer():
            self._continue(key, is_finished=False)
        else:
            query = PresenceQuery(internode.MATCHES, *key, watch=waiting.is_new)
            waiting.is_new = False
            peers.query_presence(query, partial(self._answered, key, len(waiting.views)))

    def _answered(
        self,
        key: PatternKey,
        view_count: int,
        answers: Callable[[], Sequence[MatchingChannels | None]],
        unanswered: int,
    ) -> None:
        waiting = self._waiting[key]
        if not unanswered and not self.has_lost_peer():
            # The answers may be older than the views of the sessions that arrived during the query.
            views = waiting.views[:view_count]
            del waiting.views[:view_count]
            self._repair(key, views, answers())
        self._continue(key, is_finished=not waiting.views and not waiting.is_new)

    def _continue(self, key: PatternKey, *, is_finished: bool) -> None:
        waiting = self._waiting.pop(key)
        if not is_finished:
            self._waiting[key] = waiting  # Other patterns come first.
        if self._waiting:
            self._hub.wheel.call_later(QUERY_INTERVAL_S, self._query_next)
        else:
            self._presence.event_observers.remove(self._record)

    def _repair(self, key: PatternKey, views: list[_View], answers: Sequence[MatchingChannels | None]) -> None:
        realm_name, pattern = key
        realm = self._hub.realms.get(realm_name)
        if realm is None or not views:
            return
        current = _merge([list_matches(self._presence, realm, pattern), *answers])
        if current is None:
            return

        for view in views:
            session = view.session
            if session.ended or session.migration is not None:
                continue
            for kind, name, member in list(view.differences(current)):
                if member is None:
                    at_ms = int(self._hub.unix_time() * 1000)
                    self._hub.deliver(Message(kind, name, fields={kinds.ACCEPTED_AT: at_ms}), (session,))
                elif member.session != session.id and self._hub.channel_rule(name).joined_left:
                    event = write(kind, member, 0, name)
                    event.sender = sender_of(realm_name, member.user, member.session, member.device)
                    self._hub.deliver(event, (session,))


def _merge(answers: Sequence[MatchingChannels | None]) -> MatchingChannels | None:
    """Combine the channels of all nodes. Return None if a node has too many to list."""
    merged: MatchingChannels = {}
    for channels in answers:
        if channels is None:
            return None
        for name, listing in channels.items():
            earlier = merged.get(name, NO_MEMBERS)
            merged[name] = Members(earlier.count + listing.count, tuple(chain(earlier.members, listing.members)))
    return merged


def _watched_patterns(session: Session) -> list[str]:
    return [
        name
        for name, subscription in session.subscriptions.items()
        if subscription.options.presence and subscription.channel.is_pattern
    ]
