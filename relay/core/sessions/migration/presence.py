"""Brings a session's view of channel presence up to date after it migrates to another node.

    the members it saw on the old node (``seen``) ─┐
    the members that the new node knows ───────────┴─▶ ``joined`` and ``left`` for the differences

The two member lists are usually equal, because presence events follow the session during the migration. They differ if
a third node has failed, or is linked to only one of the two nodes.

The new node loads the member lists (``prepare``) before any node sends its marker, the message that switches delivery
to the new node. The new node needs the lists for two things:

- to distinguish migrating members from those that really join or leave
- to work out which members have left when a node fails

A node that hears nothing from a member's new node can omit the member from its answers, and reports ``left`` after 10
s. The member can also appear to leave and rejoin if several links stall, or to a pattern's watcher on a node that has
no member of the channel. Likewise, moving an only subscriber or callee can cause WAMP's ``on_delete`` and
``on_create``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay.wire import kinds
from relay.wire.handshake import Member, Members, read, write
from relay.wire.senders import sender_of

if TYPE_CHECKING:
    from relay.core.presence.members import RemoteMembers
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

MembersByKey = dict[str, Member]
"""A channel's members, by the key used in member lists and presence events."""
NOT_YET: Final = "not yet"
"""The text that the new node sends in its marker while it is still loading the member lists.

After ``prepare`` has finished, it sends the result of ``describe_links`` instead.
"""
SEEN_BYTES_MAX: Final = 131_072
"""The limit on the total size of the member lists sent to the new node."""


def describe_links(migrations: MigrationManager) -> str:
    """Return a string that lists this node and the other nodes whose channel members it knows.

    Two nodes return the same string if they know the members of the same nodes.
    """
    remote_nodes = migrations.remote_nodes
    node_ids = (peer.node for peer in remote_nodes.describe_peers() if peer.bit and not peer.unlisted)
    return " ".join(map(str, sorted((remote_nodes.node_id, *node_ids))))


def prepare(migrations: MigrationManager, session: Session, then: Callable[[], object]) -> None:
    """Call ``then`` once this node knows the members of the channels that an arriving session watches."""
    realm = session.realm
    listing = migrations.member_list_waiters
    missing: set[str] = set()

    def on_loaded(name: str) -> None:
        missing.remove(name)
        if not missing:
            then()

    def on_members(name: str, waiters: list[Callable[[], object]], others: RemoteMembers, unanswered: int) -> None:
        if listing.get((realm.name, name)) is waiters:
            del listing[realm.name, name]
        for callback in waiters:
            callback()

    queries = []
    for name in _watched_channels(session):
        # A new watch must not share an earlier query. That query's answers were dropped while nobody was watching.
        if len(session.subscriptions[name].channel.presence_watchers or ()) <= 1:
            waiters = listing[realm.name, name] = []
            answered = partial(on_members, name, waiters)
            query_other_nodes = migrations.router.presence.query_other_nodes
            queries.append(partial(query_other_nodes, realm, name, True, answered, watch=True))
        if (realm.name, name) in listing:
            missing.add(name)
            listing[realm.name, name].append(partial(on_loaded, name))

    if not missing:
        then()
    for query in queries:
        migrations.remote_nodes.when_announced(query)


def seen_members(migrations: MigrationManager, session: Session, withheld: Sequence[Message]) -> dict[str, Members]:
    """Return the member lists that a departing session has seen, by channel.

    ``withheld`` contains the messages that this node did not pass to the session, because the new node was expected to
    deliver them. The presence events among them have already changed this node's member lists. Those changes are undone
    in the result, because the session has not seen the events and the new node may never receive them.
    """
    remote_nodes = migrations.remote_nodes
    presence = migrations.router.presence
    by_channel: dict[str, Members] = {}
    bytes_left = SEEN_BYTES_MAX
    for name in _watched_channels(session):
        members = presence.members(session.realm, name, True, remote_nodes.cached_members(session.realm.name, name))
        bytes_left -= len(msgspec.json.encode(members))
        if bytes_left < 0:
            break
        by_channel[name] = members

    for message in reversed(withheld):
        if message.kind in (kinds.JOINED, kinds.LEFT, kinds.UPDATED) and message.name in by_channel:
            by_channel[message.name] = _undo_event(by_channel[message.name], message)
    return by_channel


def _undo_event(after: Members, event: Message) -> Members:
    """Return a member list as it was before a member's presence event."""
    member = read(event, Member)
    before = [other for other in after.members if other.key != member.key]
    if event.kind == kinds.LEFT:
        before.append(member)
    elif event.kind == kinds.UPDATED and len(before) < len(after.members):
        # The previous info is unknown. No member has this role, so the comparison will send the current entry.
        before.append(msgspec.structs.replace(member, role="\0"))
    return Members(after.count - len(after.members) + len(before), tuple(before))


def index_members(seen: dict[str, Members]) -> dict[str, MembersByKey]:
    """Index the member lists in ``seen`` by member key.

    Truncated lists are omitted, because they cannot show that a member is absent.
    """
    return {name: _by_key(listing) for name, listing in seen.items() if listing.count == len(listing.members)}


def apply_if_new(by_channel: dict[str, MembersByKey], message: Message) -> bool:
    """Update a session's member lists with a message that the new node has buffered, and return whether to send it.

    If a busy node sends its member list late, the new node reports all those members as having joined. A session that
    already knows them must not get these events.
    """
    if message.kind not in (kinds.JOINED, kinds.LEFT, kinds.UPDATED) or message.name not in by_channel:
        return True

    members = by_channel[message.name]
    member = read(message, Member)
    is_known = member.key in members
    if message.kind == kinds.JOINED:
        members.setdefault(member.key, member)
        return not is_known
    if message.kind == kinds.LEFT:
        members.pop(member.key, None)
    elif is_known:
        members[member.key] = member
    return True


def send_changes(migrations: MigrationManager, session: Session, before: dict[str, MembersByKey]) -> None:
    """Send an arrived session the differences between the lists in ``before`` and the current ones."""
    for name, members in before.items():
        _send_differences(migrations, session, name, members)


def _send_differences(migrations: MigrationManager, session: Session, name: str, before: MembersByKey) -> None:
    subscription = session.subscriptions.get(name)
    if subscription is None or not subscription.options.presence:
        return
    # Every later change to the cached lists reaches the session as an event, so they need not be complete yet.
    others = migrations.remote_nodes.cached_members(session.realm.name, name)
    listing = migrations.router.presence.members(session.realm, name, True, others)
    if listing.count != len(listing.members):
        return

    current = _by_key(listing)
    absent = [member for key, member in before.items() if key not in current]
    changes = [(kinds.LEFT, member) for member in absent if not _hold(migrations, session, name, member)]
    for key, member in current.items():
        if key not in before:
            changes.append((kinds.JOINED, member))
        elif subscription.options.updates and not member._has_same_info(before[key]):
            changes.append((kinds.UPDATED, member))

    for kind, member in changes:
        if member.key != subscription.id:
            migrations.hub.deliver(_event_about(member, kind, session.realm.name, name), (session,))


def hold_if_lists_are_late(migrations: MigrationManager, realm: str, name: str, member: Member) -> bool:
    """Go on listing a member if a list that could name it is still to come. Return whether that was done."""
    remote_nodes = migrations.remote_nodes
    is_late = (realm, name) in migrations.member_list_waiters or remote_nodes.is_awaiting_members(realm, name)
    return is_late and remote_nodes.hold_member(realm, name, member)


def _hold(migrations: MigrationManager, session: Session, name: str, member: Member) -> bool:
    """Trust the old node about a member that this node may not know yet. Return whether that was done."""
    realm = session.realm
    watchers = session.subscriptions[name].channel.presence_watchers or ()
    has_settled_watchers = any(other is not session and other.migration is None for other in watchers)
    if has_settled_watchers and (realm.name, name) not in migrations.member_list_waiters:
        # The member may really have left, so they must not hear of it. A late list will announce it to everybody.
        return False
    if not hold_if_lists_are_late(migrations, realm.name, name, member):
        return False
    # The late list will not announce a held member to the other watchers.
    migrations.router.presence.notify_watchers(realm, _event_about(member, kinds.JOINED, realm.name, name), session)
    return True


def _event_about(member: Member, kind: int, realm: str, name: str) -> Message:
    event = write(kind, member, 0, name)
    event.sender = sender_of(realm, member.user, member.session, member.device)
    return event


def _by_key(listing: Members) -> MembersByKey:
    return {member.key: member for member in listing.members}


def _watched_channels(session: Session) -> list[str]:
    """Return the channels, excluding patterns, whose presence the session watches."""
    return [
        name
        for name, subscription in session.subscriptions.items()
        if subscription.options.presence and not subscription.channel.is_pattern
    ]
