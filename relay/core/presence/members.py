"""Channel presence: member lists, and events when members join or leave.

A channel's members are the sessions that subscribed to it by name. A pattern subscriber is not a member of the matching
channels. Any subscriber that sets the ``presence`` option is a watcher and receives these events:

    joined, left       sent to watchers of the channel and of matching patterns, except the member itself
    updated            a member's info or role changed; sent like joined, if the watcher set ``updates``
    occupied, vacated  the first member joined or the last one left; sent to pattern watchers only, since a
                       watcher of the channel is itself a member

A member that returns within the grace period (``grace``) is treated as never having left. Applying the events
to the initial member list always gives the current list. Large channels batch their events (``batches``).

In a cluster, member lists include the members on all nodes, and each node notifies its own watchers. ``joined`` and
``left`` come from the member's node, while each node detects ``occupied`` and ``vacated`` itself
(``Peers.set_occupied``).

A member that watches its own channel receives the whole member list again when it changes its info.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice, starmap
from typing import TYPE_CHECKING, Final, Literal, NamedTuple
from weakref import WeakValueDictionary

import attrs
import msgspec

from relay import errors
from relay.config import ChannelRule
from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.core.channel_access import authorize_read, is_excluded
from relay.core.internode.outbound import count_unreachable, reports_shared_events
from relay.core.lifecycle_events import LifecycleEvent, with_current_trace
from relay.core.presence.batches import PresenceBatcher
from relay.core.presence.counts import UserCounter
from relay.core.presence.grace import AbsentMember, PresenceGrace
from relay.core.presence.handover import AbsenceHandover
from relay.core.presence.shared_queries import SharedQueries
from relay.core.presence.users import UserPresenceTracker
from relay.core.sessions.pacing import when_ready
from relay.wire import internode, kinds
from relay.wire.handshake import Member, Members, PresenceOptions, read, write
from relay.wire.internode import MEMBERS, WATCHERS, PresenceQuery, Target
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Channel, Realm, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces import IPresence

RemoteMembers = Callable[[], Sequence[Members]]
"""Returns the current members on other nodes."""
OnMembers = Callable[[RemoteMembers, int], object]
Purpose = Literal["count", "list", "watch"]
"""Why the other nodes were asked for a channel's members."""
CACHED_MEMBERS_MIN = 50
"""A channel with at least this many local members keeps their encoded list entries."""
MEMBER_OVERHEAD_BYTES = 100
NO_PRESENCE_RULE = ChannelRule(pattern="**", presence=False)
"""The rule for relay's built-in ``$`` channels, which have no presence."""
MOVED: Final = Target(internode.WATCHERS, migrated=True)


class _MembersQuery(NamedTuple):
    """The parts of a request for a channel's members that its reply needs."""

    session: Session
    name: str
    is_listed: bool
    seq: int
    wants_user_count: bool


@attrs.define
class PeerAnswers:
    """The members on the other nodes, and the number of nodes that have not answered."""

    members: RemoteMembers = tuple
    unanswered: int = 0


class Presence:
    """Answers presence requests and notifies watchers. ``Channels`` reports joins and leaves to it."""

    def __init__(self, hub: Hub, seen: IPresence | None = None) -> None:
        self._hub = hub
        self.absences = PresenceGrace(hub, self._grace_expired)
        self.handover = AbsenceHandover(hub, self)
        self.batcher = PresenceBatcher(hub)
        self.user_counter = UserCounter(hub, self.absences)
        self.users = UserPresenceTracker(hub, seen)
        self.event_observers: list[Callable[[str, Message], object]] = []
        """Functions to call with the realm and each event for local watchers."""
        self._member_queries = SharedQueries(hub, self._members_found)
        self._waiting_answers: WeakValueDictionary[tuple[Session, str, Purpose], PeerAnswers] = WeakValueDictionary()

    # --- requests -------------------------------------------------------------------------------------------------

    def handle_query(self, session: Session, message: Message) -> None:
        """Handle a request for a channel's members or a user's online status."""
        user = message.get(kinds.USER)
        if user is not None:
            self.users.check(session, user)
            self.users.send_status(session, user, message)
            return

        name = message.name
        authorize_read(session, "presence", name)
        if not self._hub.channel_rule(name).presence:
            raise errors.Unsupported(f"presence is off for {name} (presence: false in its rule)")
        is_listed = not read(message, PresenceOptions).count_only

        # A slow reader can have thousands of requests waiting, so they must not keep their messages.
        query = _MembersQuery(session, name, is_listed, message.seq, bool(message.get(kinds.COUNT_USERS)))
        self.query_other_nodes(session.realm, name, is_listed, partial(self._queue_reply, query))

    def _queue_reply(self, query: _MembersQuery, others: RemoteMembers, unanswered: int) -> None:
        purpose: Purpose = "list" if query.is_listed else "count"
        answers = self.share_answers(query.session, query.name, purpose, others, unanswered)
        when_ready(query.session, partial(self._send_members, query, answers))

    def share_answers(
        self, session: Session, name: str, purpose: Purpose, others: RemoteMembers, unanswered: int
    ) -> PeerAnswers:
        """Return the one object through which a session's waiting requests of a kind read the peers' newest answers.

        Otherwise each of them would keep its own list of the same members.
        """
        answers = self._waiting_answers.setdefault((session, name, purpose), PeerAnswers())
        answers.members = others
        answers.unanswered = unanswered
        return answers

    def _send_members(self, query: _MembersQuery, answers: PeerAnswers) -> None:
        session = query.session
        self.batcher.catch_up(session, query.name)
        members = self.members(session.realm, query.name, query.is_listed, answers.members())
        members = msgspec.structs.replace(members, unsure=max(answers.unanswered, count_unreachable(self._hub)))

        def reply(body: object) -> None:
            session.send(write(kinds.REPLY, body, query.seq), ahead=True)

        if query.wants_user_count and len(members.members) < members.count:
            self._add_user_count(session.realm, query.name, members, reply)
        else:
            reply(members)

    def _add_user_count(self, realm: Realm, name: str, members: Members, done: Callable[[object], None]) -> None:
        """Call ``done`` with the fields of ``members`` and the number of distinct users in the whole channel."""

        def counted(user_count: int) -> None:
            done({**msgspec.structs.asdict(members), "user_count": user_count})

        listed_users = [member.user for member in members.members]
        self.user_counter.count(realm.name, name, members.count, listed_users, counted)

    def query_other_nodes(self, realm: Realm, name: str, listed: bool, done: OnMembers, watch: bool = False) -> None:
        """Query the other nodes for a channel's members.

        Args:
            listed: Whether to fetch the members or only count them.
            done: Called with the result and the number of nodes that did not respond.
            watch: Whether the query is for a watcher, which also receives later changes.
        """
        limit = self._hub.config.limits.presence_list_max if listed else 0
        self._member_queries.ask(PresenceQuery(MEMBERS, realm.name, name, limit, watch), done)

    def _members_found(
        self, query: PresenceQuery, requests: list[OnMembers], others: RemoteMembers, unanswered: int
    ) -> None:
        def answer_in_turn() -> Iterator[None]:
            for done in requests:
                done(others, unanswered)
                yield

        if len(requests) == 1:
            requests[0](others, unanswered)  # This may be within the client's request, which must get any error.
        else:
            self._hub.scheduler.run(answer_in_turn())  # Each builds a member list, and there can be thousands.

    def members(self, realm: Realm, name: str, listed: bool = True, others: Sequence[Members] = ()) -> Members:
        """Count a channel's members across the cluster. ``others`` holds the results from the other nodes.

        If ``listed`` is true, also list the members. The list is truncated to ``presence_list_max`` entries and to the
        frame size limit.
        """
        channel = realm.channels.get(name)
        count = self.absences.count(realm.name, name) + sum(remote.count for remote in others)
        if channel is not None:
            count += len(channel.members) - channel.offline_count
        if not listed:
            return Members(count)

        limits = self._hub.config.limits
        local_members: Iterable[tuple[Session, Subscription]] = channel.members.items() if channel is not None else ()
        if channel is not None and channel.offline_count:
            local_members = [
                (session, subscription) for session, subscription in local_members if not session.is_offline
            ]

        bytes_left = limits.frame_bytes_max
        members: list[Member] = []
        absent = self.absences.members(realm.name, name)
        for member in chain(starmap(member_of, local_members), absent, *(remote.members for remote in others)):
            bytes_left -= _member_bytes(member)
            if len(members) >= limits.presence_list_max or bytes_left < 0:
                break
            members.append(member)
        return Members(count, tuple(members))

    def list_for_client(self, session: Session, name: str, others: Sequence[Members]) -> tuple[int, msgspec.Raw]:
        """Return the count and the JSON list of ``members``, after sending ``session`` the events that they include."""
        self.batcher.catch_up(session, name)
        realm = session.realm
        channel = realm.channels.get(name)
        encoded = None
        if channel is not None and len(channel.members) >= CACHED_MEMBERS_MIN:
            encoded = self._join_cached_entries(realm, channel, others)

        listing = self.members(realm, name, listed=encoded is None, others=others)
        return listing.count, msgspec.Raw(encoded or msgspec.json.encode(listing.members))

    def _join_cached_entries(self, realm: Realm, channel: Channel, others: Sequence[Members]) -> bytes | None:
        """Return a channel's encoded member list, or None if it may have to be truncated to fit in a frame."""
        limits = self._hub.config.limits
        local: Iterable[tuple[Session, Subscription]] = channel.members.items()
        if channel.offline_count:
            local = ((session, subscription) for session, subscription in local if not session.is_offline)
        entries = [
            subscription.encoded_member or _cache_entry(session, subscription)
            for session, subscription in islice(local, limits.presence_list_max)
        ]
        uncached = chain(self.absences.members(realm.name, channel.name), *(remote.members for remote in others))
        entries += map(msgspec.json.encode, islice(uncached, limits.presence_list_max - len(entries)))

        encoded = b"[%b]" % b",".join(entries)
        if len(encoded) + MEMBER_OVERHEAD_BYTES * len(entries) > limits.frame_bytes_max:
            return None
        return encoded

    def watch(self, channel: Channel, session: Session, enabled: bool) -> None:
        """Start or stop sending the channel's presence events to ``session``."""
        remote_nodes = self._hub.remote_nodes
        if enabled:
            if channel.presence_watchers is None:
                channel.presence_watchers = {}
                if remote_nodes is not None:
                    remote_nodes.set_watched(session.realm.name, channel.name, True)
            channel.presence_watchers[session] = None
            self.batcher.add_watcher(channel, session)
        elif channel.presence_watchers is not None:
            channel.presence_watchers.pop(session, None)
            self.batcher.remove_watcher(channel, session)
            if not channel.presence_watchers:
                channel.presence_watchers = None
                if remote_nodes is not None:
                    remote_nodes.set_watched(session.realm.name, channel.name, False)

    # --- joins and leaves -----------------------------------------------------------------------------------------

    def joined(self, session: Session, subscription: Subscription) -> None:
        """Announce a new member, which must already be in the channel's table."""
        if session.is_offline:
            return

        channel = subscription.channel
        name = channel.name
        realm = session.realm.name
        absent_count = 0
        if self.absences:
            absent_count = self.absences.count(realm, name)
            absence = self.absences.rejoin(name, session)
            if absence is not None:
                subscription.id = absence.member.key
                subscription.since = absence.member.since
                self.announce_update(session, subscription, absence.member)
                return

        # Fast path: there are no watchers.
        if self._is_unwatched(channel, session.realm) or not self._rule(name).presence:
            return
        # If a member was in its grace period, the channel was never empty. That is so even if the member has since been
        # bound to another user.
        if len(channel.members) - channel.offline_count == 1 and not absent_count:
            self.occupied(realm, name)
        self._announce(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def left(self, session: Session, subscription: Subscription, away_s: float) -> None:
        """Announce that a member left, after any grace period.

        Args:
            away_s: How long the member has already been disconnected, or infinity if it will not return.
        """
        if session.is_offline:
            return
        name = subscription.channel.name
        rule = self._rule(name)
        if not rule.presence:
            return

        grace_s = rule.presence_grace_s
        if grace_s is None:
            grace_s = self._hub.config.timing.presence_grace_s
        if grace_s > away_s and len(self.absences) < self._hub.config.limits.absent_members_max:
            self.absences.add(name, session, member_of(session, subscription), session.sender, grace_s - away_s)
        elif not self._is_unwatched(subscription.channel, session.realm):
            self.announce_left(name, session, member_of(session, subscription), session.sender)

    def announce_update(self, session: Session, subscription: Subscription, previous: Member) -> None:
        """Announce a member's info and role, if they differ from those in its ``previous`` entry."""
        subscription.encoded_member = b""
        if session.is_offline or subscription.channel.is_pattern:
            return
        member = member_of(session, subscription)
        if not member._has_same_info(previous):
            self._announce(kinds.UPDATED, subscription.channel.name, session, member, session.sender)

    def hide(self, session: Session, away_s: float) -> None:
        """Remove a long-disconnected session from presence. It stays subscribed and keeps buffering messages."""
        subscriptions = [
            subscription for subscription in session.subscriptions.values() if not subscription.channel.is_pattern
        ]
        for subscription in subscriptions:
            subscription.channel.offline_count += 1
        for subscription in subscriptions:
            self.left(session, subscription, away_s)

        session.is_offline = True
        if session.user and not session.realm.count_online(session.user):
            self.users.user_disconnected(session.realm, session.user)

    def unhide(self, session: Session) -> None:
        """Restore the presence of a session whose client has returned."""
        session.is_offline = False
        for subscription in session.subscriptions.values():
            if not subscription.channel.is_pattern:
                subscription.channel.offline_count -= 1
                subscription.since = int(self._hub.unix_time() * 1000)
                subscription.encoded_member = b""
                self.joined(session, subscription)
        if session.user and session.realm.count_online(session.user) == 1:
            self.users.user_connected(session.realm, session.user)

    def announce_user_change(self, session: Session, before: list[tuple[Subscription, Member]], sender: Sender) -> None:
        """Announce a change of user as the old user leaving and the new one joining.

        Args:
            before: The result of ``member_entries`` before the change.
            sender: The value of ``session.sender`` before the change, which identifies the old user.
        """
        for subscription in session.subscriptions.values():
            subscription.encoded_member = b""
        for subscription, member in before:
            name = subscription.channel.name
            self._announce(kinds.LEFT, name, session, member, sender)
            subscription.since = int(self._hub.unix_time() * 1000)
            self._announce(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def member_entries(self, session: Session) -> list[tuple[Subscription, Member]]:
        """Return the session's entry in each channel's member list, together with the corresponding subscription."""
        return [
            (subscription, member_of(session, subscription))
            for subscription in session.subscriptions.values()
            if not subscription.channel.is_pattern and self._rule(subscription.channel.name).presence
        ]

    def occupied(self, realm: str, name: str) -> None:
        """Handle a channel gaining its first member on this node."""
        self._set_occupied(realm, name, occupied=True)

    def vacated(self, realm: str, name: str) -> None:
        """Handle a channel losing its last member on this node."""
        self._set_occupied(realm, name, occupied=False)

    def _set_occupied(self, realm: str, name: str, *, occupied: bool) -> None:
        if self._hub.remote_nodes is None:
            self.notify_occupancy(realm, name, occupied)
        else:
            self._hub.remote_nodes.set_occupied(realm, name, occupied)

    def is_occupied_here(self, realm_name: str, name: str) -> bool:
        """Return whether a channel has members on this node, including those in their grace period."""
        realm = self._hub.realms.get(realm_name)
        channel = None if realm is None else realm.channels.get(name)
        has_subscribers = channel is not None and len(channel.members) > channel.offline_count
        return has_subscribers or self.absences.count(realm_name, name) > 0

    # --- members that move between nodes --------------------------------------------------------------------------

    def is_local_member(self, event: Message) -> bool:
        """Return whether a presence event from another node is about a member that this node lists too."""
        sender = event.sender
        if sender is None:
            return False
        session = self._hub.sessions.get(sender.session)
        if session is not None and event.name in session.subscriptions and not session.is_offline:
            return True

        # The member may be in its grace period here, or another session of its user may have taken its ID.
        realm = self._hub.realms.get(sender.realm)
        sessions = () if realm is None else realm.users.get(sender.user, ())
        subscriptions = [other.subscriptions.get(event.name) for other in sessions if not other.is_offline]
        ids = {subscription.id for subscription in subscriptions if subscription is not None}
        if not ids and not self.absences.count(sender.realm, event.name):
            return False
        member = read(event, Member)
        return member.key in ids or self.absences.has_member(sender.realm, event.name, member)

    def is_remote_member(self, realm: str, name: str, member: Member) -> bool:
        """Return whether another node lists a member of a watched channel. That node will report when it leaves."""
        remote_nodes = self._hub.remote_nodes
        lists = () if remote_nodes is None else remote_nodes.cached_members(realm, name)
        return any(other.key == member.key for listing in lists for other in listing.members)

    def announce_move(self, kind: int, name: str, member: Member, sender: Sender) -> None:
        """Tell the nodes that watch a channel that a member has moved to this node (``JOINED``) or away (``LEFT``).

        Those nodes keep track of which node each member is on.
        """
        rule = self._rule(name)
        if rule.presence and rule.joined_left and self._hub.remote_nodes is not None:
            self._hub.remote_nodes.send_message(sender.realm, MOVED, _event(kind, name, member, sender), None, None)

    def announce_arrival(self, name: str, member: Member, sender: Sender) -> None:
        """Announce that a member has moved to this node. Only watchers that do not know it yet get ``joined``."""
        assert self._hub.remote_nodes is not None
        self.announce_move(kinds.JOINED, name, member, sender)
        if self._is_unknown_to_watchers(sender.realm, name, member):
            self.notify_about(kinds.JOINED, name, member, sender)
        self._hub.remote_nodes.release_member(sender.realm, name, member.key)

    def _is_unknown_to_watchers(self, realm_name: str, name: str, member: Member) -> bool:
        """Return whether the channel has watchers here, and the old node's member list has not reached them yet.

        The late list will not tell them about the member, because it is local by then.
        """
        assert self._hub.remote_nodes is not None
        realm = self._hub.realms.get(realm_name)
        channel = None if realm is None else realm.channels.get(name)
        if channel is None or all(watcher.id == member.session for watcher in channel.presence_watchers or ()):
            return False
        lists = self._hub.remote_nodes.cached_members(realm_name, name)
        if any(listing.count > len(listing.members) for listing in lists):
            return False  # A truncated list cannot show that a member is absent.
        return not self.is_remote_member(realm_name, name, member)

    def notify_about(self, kind: int, name: str, member: Member, sender: Sender) -> None:
        """Send a member's event to the local watchers only."""
        realm = self._hub.realms.get(sender.realm)
        if realm is not None:
            self.notify_watchers(realm, _event(kind, name, member, sender), self._hub.sessions.get(member.session))

    # --- notifications --------------------------------------------------------------------------------------------

    def _is_unwatched(self, channel: Channel, realm: Realm) -> bool:
        """Return True if there is certainly no watcher, webhook or other node to notify."""
        hub = self._hub
        return (
            not channel.presence_watchers
            and not len(realm.patterns)
            and hub.on_lifecycle_event is None
            and hub.remote_nodes is None
        )

    def is_enabled(self, name: str) -> bool:
        """Return whether a channel has presence."""
        return self._rule(name).presence

    def _rule(self, name: str) -> ChannelRule:
        return NO_PRESENCE_RULE if name.startswith("$") else self._hub.channel_rule(name)

    def _grace_expired(self, absence: AbsentMember) -> None:
        """Announce that a member left, because its grace period has expired."""
        name = absence.channel
        # If the member did reach another node, only the confirmation was lost.
        has_moved = absence.is_handed_over and self.is_remote_member(absence.sender.realm, name, absence.member)
        self.announce_left(name, absence.session, absence.member, absence.sender, notify_local=not has_moved)

    def announce_left(
        self, name: str, session: Session | None, member: Member, sender: Sender, *, notify_local: bool = True
    ) -> None:
        """Announce that a member left. If ``notify_local`` is false, this node's watchers are not notified."""
        self._announce(kinds.LEFT, name, session, member, sender, notify_local)
        if not self.is_occupied_here(sender.realm, name):
            self.vacated(sender.realm, name)

    def _announce(
        self, kind: int, name: str, session: Session | None, member: Member, sender: Sender, notify_local: bool = True
    ) -> None:
        """Send a member's event to local watchers and other nodes. Joins and leaves also go to webhooks."""
        hub = self._hub
        rule = self._rule(name)
        if not (rule.presence and rule.joined_left):
            return

        event = _event(kind, name, member, sender)
        realm = hub.realms.get(sender.realm)
        if realm is not None and notify_local:
            self.notify_watchers(realm, event, session)
        if hub.remote_nodes is not None:
            if kind == kinds.LEFT:
                hub.remote_nodes.record_departure(sender.realm, name, member)
            hub.remote_nodes.send_message(sender.realm, Target(WATCHERS), event, None, None)

        if hub.on_lifecycle_event is not None and kind != kinds.UPDATED:
            lifecycle_event = LifecycleEvent(
                kinds.KINDS[kind],
                sender.realm,
                at=int(hub.unix_time() * 1000),
                channel=name,
                user=member.user,
                session=member.session,
                device=member.device,
                member=member.id,
                role=member.role,
                info=member.info,
                since=member.since,
            )
            if hub.remote_nodes is None:
                hub.on_lifecycle_event(lifecycle_event)
            else:
                report = partial(hub.on_lifecycle_event, with_current_trace(lifecycle_event))
                hub.remote_nodes.after_occupancy(sender.realm, name, report)

    def notify_watchers(self, realm: Realm, event: Message, member: Session | None = None) -> None:
        """Deliver a ``joined``, ``left`` or ``updated`` event to the local watchers other than ``member``."""
        # The events of a resynchronization come from member lists, so no sender has applied the rule to them.
        rule = self._rule(event.name)
        if not (rule.presence and rule.joined_left):
            return
        for observer in self.event_observers:
            observer(realm.name, event)

        channel = realm.channels.get(event.name)
        if event.kind == kinds.UPDATED:
            watchers = _watchers_of_updates(event.name, [channel, *realm.patterns.match(event.name)])
            for session in watchers:
                self.batcher.catch_up(session, event.name)
        elif channel is not None and channel.presence_watchers and self.batcher.applies_to(channel):
            self.batcher.add_event(realm, channel, event, member)
            pattern_watchers: dict[Session, None] = {}
            _add_watchers(pattern_watchers, realm, event.name)
            watchers = {}
            for session in pattern_watchers:
                # Watchers of patterns never wait, so that the event keeps its place between occupied and vacated.
                if session in channel.presence_watchers:
                    self.batcher.catch_up(session, event.name)
                else:
                    watchers[session] = None
        else:
            watchers = dict(channel.presence_watchers) if channel is not None and channel.presence_watchers else {}
            _add_watchers(watchers, realm, event.name)
        if member is not None:
            watchers.pop(member, None)
        peers = self._hub.remote_nodes
        if watchers and len(realm.patterns) and peers and peers.is_occupancy_pending(realm.name, event.name):
            # Watchers of patterns must get ``occupied`` first, and that may still be waiting for a lookup.
            direct_watchers = (channel and channel.presence_watchers) or {}
            postponed = [session for session in watchers if session not in direct_watchers]
            watchers = {session: None for session in watchers if session in direct_watchers}
            peers.after_occupancy(realm.name, event.name, partial(self._deliver_late, event, postponed))
        if watchers:
            self._hub.deliver(event, watchers)

    def _deliver_late(self, event: Message, watchers: list[Session]) -> None:
        self._hub.deliver(event, [session for session in watchers if not session.ended])

    def may_report_vacancy(self, realm: Realm, name: str) -> bool:
        """Return whether a channel has no local member, and the watcher of a pattern could therefore see it vacated."""
        if self.is_occupied_here(realm.name, name):
            return False
        watchers: dict[Session, None] = {}
        _add_watchers(watchers, realm, name)
        return bool(watchers)

    def notify_occupancy(self, realm_name: str, name: str, occupied: bool) -> None:
        """Send an ``occupied`` or ``vacated`` event that every node detects for itself."""
        self.deliver_occupancy(realm_name, name, occupied, reports_shared_events(self._hub))

    def deliver_occupancy(self, realm_name: str, name: str, occupied: bool, to_webhooks: bool) -> None:
        """Send such an event to the local watchers of a pattern or user, and optionally to the webhooks."""
        if name.startswith(USER_CHANNEL_PREFIX):
            self.users.notify(realm_name, name.removeprefix(USER_CHANNEL_PREFIX), occupied, to_webhooks)
            return

        hub = self._hub
        kind = kinds.OCCUPIED if occupied else kinds.VACATED
        at_ms = int(hub.unix_time() * 1000)
        realm = hub.realms.get(realm_name)
        if realm is not None and len(realm.patterns):
            watchers: dict[Session, None] = {}
            _add_watchers(watchers, realm, name)
            if watchers and not occupied and hub.remote_nodes is not None:
                # Whoever returns to a vacated channel must be announced again.
                hub.remote_nodes.end_holds(realm_name, name)
            if watchers:
                event = Message(kind, name, fields={kinds.ACCEPTED_AT: at_ms})
                for observer in self.event_observers:
                    observer(realm_name, event)
                hub.deliver(event, watchers)
        if hub.on_lifecycle_event is not None and to_webhooks:
            hub.on_lifecycle_event(LifecycleEvent(kinds.KINDS[kind], realm_name, at_ms, name))


def _event(kind: int, name: str, member: Member, sender: Sender) -> Message:
    event = write(kind, member, 0, name)
    event.sender = sender
    return event


def _add_watchers(watchers: dict[Session, None], realm: Realm, name: str) -> None:
    """Add the watchers of all patterns that match ``name``."""
    if not len(realm.patterns):
        return
    for pattern in realm.patterns.match(name):
        for session in pattern.presence_watchers or ():
            if not is_excluded(session, name):
                watchers[session] = None


def _watchers_of_updates(name: str, channels: Iterable[Channel | None]) -> dict[Session, None]:
    """Return the watchers that asked for ``updated`` events. Other clients may not know that kind of frame."""
    watchers: dict[Session, None] = {}
    for channel in channels:
        if channel is None or not channel.presence_watchers:
            continue
        for session in channel.presence_watchers:
            if channel.members[session].options.updates and not is_excluded(session, name):
                watchers[session] = None
    return watchers


def _member_bytes(member: Member) -> int:
    """Estimate the encoded size of a member list entry."""
    info = 0 if member.info is None else len(member.info)
    texts = len(member.session) + len(member.user) + len(member.device) + len(member.role) + len(member.id)
    mark = len(',"unverified":true') if member.unverified else 0
    return MEMBER_OVERHEAD_BYTES + texts + info + mark


def _cache_entry(session: Session, subscription: Subscription) -> bytes:
    subscription.encoded_member = msgspec.json.encode(member_of(session, subscription))
    return subscription.encoded_member


def member_of(session: Session, subscription: Subscription) -> Member:
    """Build the presence entry for a subscription."""
    options = subscription.options
    id_ = subscription.id if subscription.id != session.id else ""
    return Member(
        session.id,
        session.user,
        session.device,
        options.role,
        options.info,
        subscription.since,
        id_,
        options.unverified,
    )
