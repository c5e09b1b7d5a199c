"""Who is in a channel, and which clients are notified.

Members are the sessions that subscribed to the channel by its name; who subscribed to a pattern receives what is
published, and with ``presence`` is told who comes and goes, but is no member of the channels that match.

    joined, left       to watchers of the channel and of the patterns that match it, but the member itself
    occupied, vacated  the first member came, the last is gone: to watchers of patterns (who watches the channel by its
                       name is a member of it)

A member that is back within the channel's grace (``grace``) has never been away: what a watcher was told, added to the
list it got, is always the list that it would get now.

In a cluster the members are those of all nodes. Each node tells its own watchers: of ``joined`` and ``left`` it hears
from the member's node, that the first one came or the last is gone it finds out by itself (``IElsewhere.occupied``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, starmap
from typing import TYPE_CHECKING

from relay import errors
from relay.config import ChannelRule
from relay.core.channels.presence_grace import AbsentMember, PresenceGrace
from relay.core.channels.user_presence import UserPresenceTracker
from relay.core.lifecycle_events import LifecycleEvent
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
"""Gives the members on other nodes, as they are when it is called."""
SILENT = ChannelRule(pattern="**", presence=False)
"""Of relay's own names."""


class Presence:
    """The router's part for presence; ``Channels`` says who comes and goes."""

    def __init__(self, hub: Hub, seen: IPresence | None = None) -> None:
        self._hub = hub
        self.absences = PresenceGrace(hub.wheel, self._gone)
        self.users = UserPresenceTracker(hub, seen)

    # --- asked ----------------------------------------------------------------------------------------------------

    def ask(self, session: Session, message: Message) -> None:
        """Who is in a channel; or whether a user is here."""
        user = message.get(kinds.USER)
        if user is not None:
            self.users.check(session, user)
            self.users.answer(session, user, message)
            return
        name = message.name
        if not session.identity.permissions.allows("presence", name):
            raise session.identity.permissions.denied("presence", f"no permission `presence` for channel {name}")
        if not self._hub.rule(name).presence:
            raise errors.Unsupported(f"presence is off for {name} (presence: false in its rule)")
        options = read(message, PresenceOptions)

        def answer(others: Others, unsure: int) -> None:
            members = self.members(session.realm, name, not options.count_only, others())
            session.send(unsure_of(unsure, write(kinds.REPLY, members, message.seq)))

        self.ask_others(session.realm, name, not options.count_only, answer)

    def ask_others(
        self, realm: Realm, name: str, listed: bool, done: Callable[[Others, int], object], watch: bool = False
    ) -> None:
        """``done(others, unsure)`` when the other nodes have said who is there; ``unsure``: how many did not.
        ``watch``: for who is told of the changes."""
        elsewhere = self._hub.elsewhere
        limit = self._hub.config.limits.presence_list_max if listed else 0
        question = PresenceQuery(MEMBERS, realm.name, name, limit, watch)
        if elsewhere is None or not elsewhere.ask(question, done):
            done(tuple, 0)

    def members(self, realm: Realm, name: str, listed: bool = True, others: Sequence[Members] = ()) -> Members:
        """How many there are here and among ``others``, and the first ``presence_list_max`` of them, as far as one
        answer holds them."""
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
        room = limits.frame_bytes_max
        found: list[Member] = []
        away = self.absences.members(realm.name, name)
        for member in chain(starmap(member_of, here), away, *(each.members for each in others)):
            room -= _member_bytes(member)
            if len(found) >= limits.presence_list_max or room < 0:
                break
            found.append(member)
        return Members(count, tuple(found))

    def watch(self, channel: Channel, session: Session, wanted: bool) -> None:
        """Whether ``session`` is to be told who comes and goes."""
        elsewhere = self._hub.elsewhere
        if wanted:
            if channel.watchers is None:
                channel.watchers = {}
                if elsewhere is not None:
                    elsewhere.watched(session.realm.name, channel.name, True)
            channel.watchers[session] = None
        elif channel.watchers is not None:
            channel.watchers.pop(session, None)
            if not channel.watchers:
                channel.watchers = None
                if elsewhere is not None:
                    elsewhere.watched(session.realm.name, channel.name, False)

    # --- who comes and goes ---------------------------------------------------------------------------------------

    def joined(self, session: Session, subscription: Subscription) -> None:
        """A session is a member from now on; it is in the channel's table."""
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
        # Fast path: nobody is to be told.
        if self._unseen(channel, session.realm) or not self._rule(name).presence:
            return
        # Not after one who was awaited, and is gone now that its session speaks for another: that left no gap.
        if len(channel.members) - channel.asleep == 1 and not awaited:
            self.occupied(realm, name)
        self._tell(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def left(self, session: Session, subscription: Subscription, away_s: float) -> None:
        """A session is a member no longer, and was away for ``away_s`` already; infinity: it will not be back."""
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
        elif not self._unseen(subscription.channel, session.realm):
            self.tell_left(name, session, member_of(session, subscription), session.sender)

    def sleeps(self, session: Session, away_s: float) -> None:
        """A session that goes on waiting for its client has left its channels, but for their messages."""
        there = [each for each in session.subscriptions.values() if not each.channel.pattern]
        for each in there:
            each.channel.asleep += 1
        for each in there:
            self.left(session, each, away_s)
        session.asleep = True
        if session.user and not session.realm.awake(session.user):
            self.users.went(session.realm, session.user)

    def wakes(self, session: Session) -> None:
        """Its client is back."""
        session.asleep = False
        for each in session.subscriptions.values():
            if not each.channel.pattern:
                each.channel.asleep -= 1
                each.since = int(self._hub.wall() * 1000)
                self.joined(session, each)
        if session.user and session.realm.awake(session.user) == 1:
            self.users.came(session.realm, session.user)

    def bound(self, session: Session, before: list[tuple[Subscription, Member]], sender: Sender) -> None:
        """A session speaks for another user: in its channels the one has left, the other joined. ``before``: what
        ``told`` gave; ``sender``: who it was."""
        for subscription, member in before:
            name = subscription.channel.name
            self._tell(kinds.LEFT, name, session, member, sender)
            subscription.since = int(self._hub.wall() * 1000)
            self._tell(kinds.JOINED, name, session, member_of(session, subscription), session.sender)

    def told(self, session: Session) -> list[tuple[Subscription, Member]]:
        """A session's memberships, as watchers know them."""
        return [
            (each, member_of(session, each))
            for each in session.subscriptions.values()
            if not each.channel.pattern and self._rule(each.channel.name).presence
        ]

    def occupied(self, realm: str, name: str) -> None:
        """The first member of a channel came to this node."""
        if self._hub.elsewhere is None or self._hub.elsewhere.occupied(realm, name, True):
            self.tell_occupancy(realm, name, True)

    def vacated(self, realm: str, name: str) -> None:
        """The last member of a channel on this node is gone."""
        if self._hub.elsewhere is None or self._hub.elsewhere.occupied(realm, name, False):
            self.tell_occupancy(realm, name, False)

    # --- inside ---------------------------------------------------------------------------------------------------

    def _unseen(self, channel: Channel, realm: Realm) -> bool:
        """Whether nobody at all watches, neither by name nor by any pattern."""
        hub = self._hub
        return not channel.watchers and not len(realm.patterns) and hub.on_occurrence is None and hub.elsewhere is None

    def _rule(self, name: str) -> ChannelRule:
        return SILENT if name.startswith("$") else self._hub.rule(name)

    def _gone(self, absence: AbsentMember) -> None:
        """The grace is over."""
        self.tell_left(absence.channel, absence.session, absence.member, absence.sender)

    def tell_left(self, name: str, session: Session, member: Member, sender: Sender, *, here: bool = True) -> None:
        """A member of a channel is gone. ``here``: whether this node's watchers are told, too."""
        self._tell(kinds.LEFT, name, session, member, sender, here)
        realm = self._hub.realms.get(session.realm.name)
        channel = None if realm is None else realm.channels.get(name)
        awake = channel is not None and len(channel.members) > channel.asleep
        if not awake and not self.absences.count(session.realm.name, name):
            self.vacated(session.realm.name, name)

    def _tell(self, kind: int, name: str, session: Session, member: Member, sender: Sender, here: bool = True) -> None:
        """Joined or left, to who watches the channel or a pattern that matches it."""
        hub = self._hub
        rule = self._rule(name)
        if not (rule.presence and rule.joined_left):
            return
        told = write(kind, member, 0, name)
        told.sender = sender
        realm = hub.realms.get(session.realm.name)
        if realm is not None and here:
            self.tell_watchers(realm, told, session)
        if hub.elsewhere is not None:
            hub.elsewhere.tell(session.realm.name, Target(WATCHERS), told, None, None)
        if hub.on_occurrence is not None:
            hub.on_occurrence(
                LifecycleEvent(
                    kinds.KINDS[kind], session.realm.name, int(hub.wall() * 1000), name, member.user, member.session,
                    member.device, member.id, member.role, member.info, member.since,
                )
            )  # fmt: skip

    def tell_watchers(self, realm: Realm, told: Message, member: Session | None = None) -> None:
        """Joined or left, to who watches here, but the ``member`` itself."""
        channel = realm.channels.get(told.name)
        watchers = dict(channel.watchers) if channel is not None and channel.watchers else {}
        _add_watchers(watchers, realm, told.name)
        if member is not None:
            watchers.pop(member, None)
        if watchers:
            self._hub.deliver(told, watchers)

    def tell_occupancy(self, realm_name: str, name: str, occupied: bool) -> None:
        """A channel has its first member or none any more, to who watches here."""
        hub = self._hub
        kind = kinds.OCCUPIED if occupied else kinds.VACATED
        at_ms = int(hub.wall() * 1000)
        realm = hub.realms.get(realm_name)
        if realm is not None and len(realm.patterns):
            watchers: dict[Session, None] = {}
            _add_watchers(watchers, realm, name)
            if watchers:
                hub.deliver(Message(kind, name, fields={kinds.ACCEPTED_AT: at_ms}), watchers)
        if hub.on_occurrence is not None and (hub.elsewhere is None or hub.elsewhere.reports):
            hub.on_occurrence(LifecycleEvent(kinds.KINDS[kind], realm_name, at_ms, name))


def unsure_of(nodes: int, reply: Message) -> Message:
    """``reply``, which says how many nodes did not answer."""
    if nodes:
        reply.fields = {kinds.UNSURE: nodes}
    return reply


def _add_watchers(watchers: dict[Session, None], realm: Realm, name: str) -> None:
    """Those of the patterns that match ``name``."""
    for pattern in realm.patterns.match(name) if len(realm.patterns) else ():
        if pattern.watchers:
            watchers.update(pattern.watchers)


def _member_bytes(member: Member) -> int:
    """About what a member takes in a list."""
    info = 0 if member.info is None else len(member.info)
    return 100 + len(member.session) + len(member.user) + len(member.device) + len(member.role) + len(member.id) + info


def member_of(session: Session, subscription: Subscription) -> Member:
    """What is told of a member."""
    options = subscription.options
    id_ = subscription.id if subscription.id != session.id else ""
    return Member(session.id, session.user, session.device, options.role, options.info, subscription.since, id_)
