"""Adds a migrating session to a node's tables, or removes it from them.

Clients receive no join or leave events for the migration.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from relay.core.presence.members import member_of
from relay.core.sessions.migration.presence import hold_if_lists_are_late
from relay.core.sessions.resume_window import ResumeWindow
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session


@contextmanager
def moving_interests(migrations: MigrationManager, session: Session) -> Iterator[None]:
    """Keep WAMP's meta events from reporting that the session adds or removes subscriptions and registrations."""
    observer = migrations.hub.realm_observer
    if observer is None:
        yield
        return
    observer.set_migrating(session, True)
    try:
        yield
    finally:
        observer.set_migrating(session, False)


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
        presence.announce_arrival(subscription.channel.name, member_of(session, subscription), session.sender)

    if session.user and realm.count_online(session.user) == 1:
        presence.users.user_connected(realm, session.user)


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
            router.presence.announce_move(kinds.LEFT, name, member_of(session, subscription), session.sender)
            if not router.presence.is_occupied_here(realm.name, name):
                router.presence.vacated(realm.name, name)

    groups = router.channels.shared_subscriptions
    for name in groups.names_of(session):
        groups.leave(session, name)
    groups.on_session_ended(session)
    router.channels.views.remove_all(session)
    for key in list(session.registrations):
        router.procedures.remove_provider(session, key)

    realm.remove_session(session)
    if was_visible and session.user and not realm.count_online(session.user):
        router.presence.users.user_disconnected(realm, session.user)
    migrations.sessions.remove_from_indexes(session)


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
            and not presence.is_remote_member(session.realm.name, name, member)
            and not hold_if_lists_are_late(migrations, session.realm.name, name, member)
        ):
            presence.notify_about(kinds.LEFT, name, member, session.sender)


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
