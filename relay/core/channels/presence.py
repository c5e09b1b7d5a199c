"""Channel presence: member lists, and events when members join or leave.

A channel's members are the sessions that subscribed to it by name. A pattern subscriber is not a member of the matching
channels. Any subscriber that sets the ``presence`` option is a watcher and receives these events:

    joined, left       sent to watchers of the channel and of matching patterns, except the member itself
    occupied, vacated  the first member joined or the last one left; sent to pattern watchers only, since a
                       watcher of the channel is itself a member

A member that returns within the grace period (``presence_grace``) is treated as never having left. Applying the events
to the initial member list always gives the current list.

In a cluster, member lists include the members on all nodes, and each node notifies its own watchers. ``joined`` and
``left`` come from the member's node, while each node detects ``occupied`` and ``vacated`` itself
(``IRemoteNodes.occupied``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, starmap
from typing import TYPE_CHECKING

from relay import errors
from relay.config import ChannelRule
from relay.core.authorization import authorize
from relay.core.channels.presence_grace import AbsentMember, PresenceGrace
from relay.core.channels.user_presence import UserPresenceTracker
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.sessions.pacing import when_ready
from relay.wire import kinds
from relay.wire.handshake import Member, Members, PresenceOptions, read, write
from relay.wire.internode import MEMBERS, WATCHERS, PresenceQuery, Target
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Channel, Realm, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces import IPresence

Others = Callable[[], Sequence[Members]]
"""Returns the current members on other nodes."""
SILENT = ChannelRule(pattern="**", presence=False)
"""The rule for relay's built-in ``$`` channels, which have no presence."""


class Presence:
    """Answers presence requests and notifies watchers. ``Channels`` reports joins and leaves to it."""

    def __init__(self, hub: Hub, seen: IPresence | None = None) -> None:
        self._hub = hub
        self.absences = PresenceGrace(hub.wheel, self._grace_expired)
        self.users = UserPresenceTracker(hub, seen)

    # --- requests -------------------------------------------------------------------------------------------------

    def ask(self, session: Session, message: Message) -> None:
        """Handle a request for a channel's members or a user's online status."""
        user = message.get(kinds.USER)
        if user is not None:
            self.users.check(session, user)
            self.users.answer(session, user, message)
            return
        name = message.name
        authorize(session, "presence", "channel", name)
        if not self._hub.rule(name).presence:
            raise errors.Unsupported(f"presence is off for {name} (presence: false in its rule)")
        options = read(message, PresenceOptions)

        def answer(others: Others, unsure: int) -> None:
            def send() -> None:
                members = self.members(session.realm, name, not options.count_only, others())
                session.send(unsure_of(unsure, write(kinds.REPLY, members, message.seq)), ahead=True)

            when_ready(session, send)

        self.ask_others(session.realm, name, not options.count_only, answer)

    def ask_others(
        self, realm: Realm, name: str, listed: bool, done: Callable[[Others, int], object], watch: bool = False
    ) -> None:
        """Query the other nodes for a channel's members.

        Args:
            listed: Whether to fetch the members or only count them.
            done: Called with the result and the number of nodes that did not respond.
            watch: Whether the query is for a watcher, which also receives later changes.
        """
        remote_nodes = self._hub.remote_nodes
        limit = self._hub.config.limits.presence_list_max if listed else 0
        query = PresenceQuery(MEMBERS, realm.name, name, limit, watch)
        if remote_nodes is None or not remote_nodes.ask(query, done):
            done(tuple, 0)

    def members(self, realm: Realm, name: str, listed: bool = True, others: Sequence[Members] = ()) -> Members:
        """Count a channel's members across the cluster. ``others`` holds the results from the other nodes.

        If ``listed`` is true, also list the members. The list is truncated to ``presence_list_max`` entries and to the
        frame size limit.
        """
        channel = realm.channels.get(name)
        count = self.absences.count(realm.name, name) + sum(each.count for each in others)
        if channel is not None:
            count += len(channel.members) - channel.asleep
        if not listed:
            return Members(count)
        limits = self._hub.config.limits
        here: Iterable[tuple[Session, Subscription]] = channel.members.items() if channel is not None else ()
        if channel is not None and channel.asleep:
            here = [each for each in here if not each[0].asleep]
        bytes_left = limits.frame_bytes_max
        found: list[Member] = []
        away = self.absences.members(realm.name, name)
        for member in chain(starmap(member_of, here), away, *(each.members for each in others)):
            bytes_left -= _member_bytes(member)
            if len(found) >= limits.presence_list_max or bytes_left < 0:
                break
            found.append(member)
        return Members(count, tuple(found))

    def watch(self, channel: Channel, session: Session, wanted: bool) -> None:
        """Start or stop sending the channel's presence events to ``session``."""
        remote_nodes = self._hub.remote_nodes
        if wanted:
            if channel.watchers is None:
                channel.watchers = {}
                if remote_nodes is not None:
                    remote_nodes.watched(session.realm.name, channel.name, True)
            channel.watchers[session] = None
        elif channel.watchers is not None:
            channel.watchers.pop(session, None)
            if not channel.watchers:
                channel.watchers = None
                if remote_nodes is not None:
                    remote_nodes.watched(session.realm.name, channel.name, False)

    # --- joins and leaves -----------------------------------------------------------------------------------------

    def joined(self, session: Session, subscription: Subscription) -> None:
        """Announce a new member, which must already be in the channel's table."""
        if session.asleep:
            return
        channel = subscription.channel
        name = channel.name
        realm = session.realm.name
        awaited = 0
        if self.absences:
            awaited = self.absences.count(realm, name)
            absence = self.absences.back(name, session)
            if absence is not None:
                subscription.id = absence.member.key
                subscription.since = absence.member.since
                return
        # Fast path: there are no watchers.
        if self._unwatched(channel, session.realm) or not self._rule(name).presence:
            return
        # If a member was in its grace period, the channel was never empty. That is so even if the member has since been
        # bound to another user.
        if len(channel.members) - channel.asleep == 1 and not awaited:
            self.occupied(realm, name)
        self._announce(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def left(self, session: Session, subscription: Subscription, away_s: float) -> None:
        """Announce that a member left, after any grace period.

        Args:
            away_s: How long the member has already been disconnected, or infinity if it will not return.
        """
        if session.asleep:
            return
        name = subscription.channel.name
        rule = self._rule(name)
        if not rule.presence:
            return
        grace_s = rule.presence_grace_s
        if grace_s is None:
            grace_s = self._hub.config.timing.presence_grace_s
        if grace_s > away_s and len(self.absences) < self._hub.config.limits.absent_members_max:
            self.absences.add(name, session, member_of(session, subscription), grace_s - away_s)
        elif not self._unwatched(subscription.channel, session.realm):
            self.tell_left(name, session, member_of(session, subscription), session.sender)

    def sleeps(self, session: Session, away_s: float) -> None:
        """Remove a long-disconnected session from presence. It stays subscribed and keeps buffering messages."""
        there = [each for each in session.subscriptions.values() if not each.channel.pattern]
        for each in there:
            each.channel.asleep += 1
        for each in there:
            self.left(session, each, away_s)
        session.asleep = True
        if session.user and not session.realm.awake(session.user):
            self.users.went(session.realm, session.user)

    def wakes(self, session: Session) -> None:
        """Restore the presence of a session whose client has returned."""
        session.asleep = False
        for each in session.subscriptions.values():
            if not each.channel.pattern:
                each.channel.asleep -= 1
                each.since = int(self._hub.wall() * 1000)
                self.joined(session, each)
        if session.user and session.realm.awake(session.user) == 1:
            self.users.came(session.realm, session.user)

    def bound(self, session: Session, before: list[tuple[Subscription, Member]], sender: Sender) -> None:
        """Announce a change of user as the old user leaving and the new one joining.

        Args:
            before: The result of ``told`` before the change.
            sender: The value of ``session.sender`` before the change, which identifies the old user.
        """
        for subscription, member in before:
            name = subscription.channel.name
            self._announce(kinds.LEFT, name, session, member, sender)
            subscription.since = int(self._hub.wall() * 1000)
            self._announce(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def told(self, session: Session) -> list[tuple[Subscription, Member]]:
        """Return the session's entry in each channel's member list, together with the corresponding subscription."""
        return [
            (each, member_of(session, each))
            for each in session.subscriptions.values()
            if not each.channel.pattern and self._rule(each.channel.name).presence
        ]

    def occupied(self, realm: str, name: str) -> None:
        """Handle a channel gaining its first member on this node."""
        if self._hub.remote_nodes is None or self._hub.remote_nodes.occupied(realm, name, True):
            self.tell_occupancy(realm, name, True)

    def vacated(self, realm: str, name: str) -> None:
        """Handle a channel losing its last member on this node."""
        if self._hub.remote_nodes is None or self._hub.remote_nodes.occupied(realm, name, False):
            self.tell_occupancy(realm, name, False)

    # --- notifications --------------------------------------------------------------------------------------------

    def _unwatched(self, channel: Channel, realm: Realm) -> bool:
        """Return True if there is certainly no watcher, webhook or other node to notify."""
        hub = self._hub
        return (
            not channel.watchers
            and not len(realm.patterns)
            and hub.on_lifecycle_event is None
            and hub.remote_nodes is None
        )

    def _rule(self, name: str) -> ChannelRule:
        return SILENT if name.startswith("$") else self._hub.rule(name)

    def _grace_expired(self, absence: AbsentMember) -> None:
        """Announce that a member left, because its grace period has expired."""
        self.tell_left(absence.channel, absence.session, absence.member, absence.sender)

    def tell_left(self, name: str, session: Session, member: Member, sender: Sender, *, here: bool = True) -> None:
        """Announce that a member left. If ``here`` is false, this node's watchers are not notified."""
        self._announce(kinds.LEFT, name, session, member, sender, here)
        realm = self._hub.realms.get(session.realm.name)
        channel = None if realm is None else realm.channels.get(name)
        awake = channel is not None and len(channel.members) > channel.asleep
        if not awake and not self.absences.count(session.realm.name, name):
            self.vacated(session.realm.name, name)

    def _announce(
        self, kind: int, name: str, session: Session, member: Member, sender: Sender, here: bool = True
    ) -> None:
        """Send a ``joined`` or ``left`` event to local watchers, other nodes and webhooks."""
        hub = self._hub
        rule = self._rule(name)
        if not (rule.presence and rule.joined_left):
            return
        told = write(kind, member, 0, name)
        told.sender = sender
        realm = hub.realms.get(session.realm.name)
        if realm is not None and here:
            self.tell_watchers(realm, told, session)
        if hub.remote_nodes is not None:
            hub.remote_nodes.tell(session.realm.name, Target(WATCHERS), told, None, None)
        if hub.on_lifecycle_event is not None:
            hub.on_lifecycle_event(
                LifecycleEvent(
                    kinds.KINDS[kind], session.realm.name, int(hub.wall() * 1000), name, member.user, member.session,
                    member.device, member.id, member.role, member.info, member.since,
                )
            )  # fmt: skip

    def tell_watchers(self, realm: Realm, told: Message, member: Session | None = None) -> None:
        """Deliver a ``joined`` or ``left`` event to the local watchers other than ``member``."""
        channel = realm.channels.get(told.name)
        watchers = dict(channel.watchers) if channel is not None and channel.watchers else {}
        _add_watchers(watchers, realm, told.name)
        if member is not None:
            watchers.pop(member, None)
        if watchers:
            self._hub.deliver(told, watchers)

    def tell_occupancy(self, realm_name: str, name: str, occupied: bool) -> None:
        """Send an ``occupied`` or ``vacated`` event to local pattern watchers and webhooks."""
        hub = self._hub
        kind = kinds.OCCUPIED if occupied else kinds.VACATED
        at_ms = int(hub.wall() * 1000)
        realm = hub.realms.get(realm_name)
        if realm is not None and len(realm.patterns):
            watchers: dict[Session, None] = {}
            _add_watchers(watchers, realm, name)
            if watchers:
                hub.deliver(Message(kind, name, fields={kinds.ACCEPTED_AT: at_ms}), watchers)
        if hub.on_lifecycle_event is not None and (hub.remote_nodes is None or hub.remote_nodes.reports):
            hub.on_lifecycle_event(LifecycleEvent(kinds.KINDS[kind], realm_name, at_ms, name))


def unsure_of(nodes: int, reply: Message) -> Message:
    """Add a field to ``reply`` with the number of nodes that did not respond, and return ``reply``."""
    if nodes:
        reply.fields = {kinds.UNSURE: nodes}
    return reply


def _add_watchers(watchers: dict[Session, None], realm: Realm, name: str) -> None:
    """Add the watchers of all patterns that match ``name``."""
    for pattern in realm.patterns.match(name) if len(realm.patterns) else ():
        if pattern.watchers:
            watchers.update(pattern.watchers)


def _member_bytes(member: Member) -> int:
    """Estimate the encoded size of a member list entry."""
    info = 0 if member.info is None else len(member.info)
    return 100 + len(member.session) + len(member.user) + len(member.device) + len(member.role) + len(member.id) + info


def member_of(session: Session, subscription: Subscription) -> Member:
    """Build the presence entry for a subscription."""
    options = subscription.options
    id_ = subscription.id if subscription.id != session.id else ""
    return Member(session.id, session.user, session.device, options.role, options.info, subscription.since, id_)
