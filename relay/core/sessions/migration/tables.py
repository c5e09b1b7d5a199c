"""Adds a migrating session to a node's tables, or removes it from them.

Clients receive no join or leave events for the migration.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.channels.presence import member_of
from relay.core.sessions.migration.presence import hold_if_lists_are_late
from relay.core.sessions.resume_window import ResumeWindow
from relay.wire import kinds
from relay.wire.handshake import write
from relay.wire.internode import WATCHERS, Target

if TYPE_CHECKING:
    from relay.core.realm import Subscription
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.wire.handshake import Member

MOVED: Final = Target(WATCHERS, text="moved")


def show_in_presence(migrations: MigrationManager, session: Session) -> None:
    """Make an arriving session visible in presence on this node."""
    session.is_offline = False
    presence = migrations.router.presence
    realm = session.realm
    for subscription in session.subscriptions.values():
        if subscription.channel.is_pattern:
            continue
        subscription.channel.offline_count -= 1
        is_first_member = len(subscription.channel.members) - subscription.channel.offline_count == 1
        # The subscribers of ``$user.NAME`` are not its members: its occupancy says whether that user is online.
        if is_first_member and not subscription.channel.name.startswith("$"):
            presence.occupied(realm.name, subscription.channel.name)
        _announce_move(migrations, session, subscription, kinds.JOINED)
        _announce_unknown_member(migrations, session, subscription)
        member = member_of(session, subscription)
        migrations.remote_nodes.release_member(realm.name, subscription.channel.name, member.key)

    if session.user and realm.count_online(session.user) == 1:
        presence.users.user_connected(realm, session.user)


def _announce_unknown_member(migrations: MigrationManager, session: Session, subscription: Subscription) -> None:
    """Send ``joined`` to the local watchers, if the old node's member list has not reached this node yet.

    Those watchers do not know the member. The late list will not tell them, because the member is local by then.
    """
    channel = subscription.channel
    if channel.name.startswith("$") or all(watcher is session for watcher in channel.presence_watchers or ()):
        return
    lists = migrations.remote_nodes.cached_members(session.realm.name, channel.name)
    if any(listing.count > len(listing.members) for listing in lists):
        return  # A truncated list cannot show that a member is absent.

    member = member_of(session, subscription)
    if not is_remote_member(migrations, session, channel.name, member):
        event = write(kinds.JOINED, member, 0, channel.name)
        event.sender = session.sender
        migrations.router.presence.notify_watchers(session.realm, event, session)


def remove_departing(migrations: MigrationManager, session: Session) -> None:
    """Remove a departing session from this node's tables. Its in-flight calls remain, so that they can finish."""
    router = migrations.router
    realm = session.realm
    was_visible = not session.is_offline
    session.is_offline = True

    for name, subscription in list(session.subscriptions.items()):
        channel = subscription.channel
        channel.offline_count += was_visible and not channel.is_pattern
        router.channels.leave(session, name)
        if was_visible and not channel.is_pattern and not name.startswith("$"):
            _announce_move(migrations, session, subscription, kinds.LEFT)
            if len(channel.members) == channel.offline_count and not router.presence.absences.count(realm.name, name):
                router.presence.vacated(realm.name, name)

    groups = router.channels.shared_subscriptions
    for name in groups.names_of(session):
        groups.leave(session, name)
    groups.on_session_ended(session)
    for key in list(session.registrations):
        router.procedures.remove_provider(session, key)

    realm.remove_session(session)
    if was_visible and session.user and not realm.count_online(session.user):
        router.presence.users.user_disconnected(realm, session.user)
    migrations.sessions.remove_from_indexes(session)


def is_remote_member(migrations: MigrationManager, session: Session, name: str, member: Member) -> bool:
    """Return whether ``member`` is also listed on another node. If so, that node will report when the member leaves."""
    lists = migrations.remote_nodes.cached_members(session.realm.name, name)
    return any(other.key == member.key for listing in lists for other in listing.members)


def announce_failed_arrival(migrations: MigrationManager, session: Session) -> None:
    """Tell local watchers that a session has left, after its migration to this node failed.

    During the migration, the session appeared to be on this node. Any ``left`` events for it from other nodes were
    therefore suppressed, and the watchers still believe that it is present.
    """
    if session.is_offline:
        return

    presence = migrations.router.presence
    for subscription, member in presence.member_entries(session):
        name = subscription.channel.name
        if (
            subscription.channel.presence_watchers
            and migrations.hub.channel_rule(name).joined_left
            and not is_remote_member(migrations, session, name, member)
            and not hold_if_lists_are_late(migrations, session.realm.name, name, member)
        ):
            event = write(kinds.LEFT, member, 0, name)
            event.sender = session.sender
            presence.notify_watchers(session.realm, event, session)


def start_resume_window(migrations: MigrationManager, session: Session, window_s: float) -> None:
    """Start the session's resume window, and the grace period for its pending calls."""
    sessions = migrations.sessions
    wheel = migrations.hub.wheel
    sessions.detached_count += 1
    window = ResumeWindow(migrations.hub, window_s, lambda: sessions.end(session, "it moved; not resumed", window_s))
    session.resume_timer = window
    grace_s = sessions.grace_s(session)
    if session.is_reconnect_expected or grace_s > 0:  # otherwise its callers already know, or it is about to resume
        wheel.call_later(grace_s, lambda: sessions.grace_expired(session, window))


def _announce_move(migrations: MigrationManager, session: Session, subscription: Subscription, kind: int) -> None:
    """Tell the nodes that watch a channel that one of its members has migrated.

    Those nodes keep track of which node each member is on.
    """
    name = subscription.channel.name
    hub = migrations.hub
    if name.startswith("$") or hub.remote_nodes is None:
        return
    rule = hub.channel_rule(name)
    if rule.presence and rule.joined_left:
        event = write(kind, member_of(session, subscription), 0, name)
        event.sender = session.sender
        hub.remote_nodes.send_message(session.realm.name, MOVED, event, None, None)
