"""Publishes WAMP meta events, such as ``wamp.session.on_join``.

    changes in this process ──┬─▶ buffered until the next reactor iteration ─▶ delivered to subscribers in order
    changes in other ones ────┘

Because of the buffering, a client gets the reply to its request before any event that the request caused. The events
cover the clients of all nodes, whichever protocol they use. They cost nothing while no node has subscribers.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.logger import Logger

from relay.core.authorization import require
from relay.core.realm import Channel, Procedure, procedure_key
from relay.core.sessions.rights import notify_revoked
from relay.core.wamp.crossbar_details import expects_crossbar_messages, monitor_details
from relay.core.wamp.meta_feeds import FeedReader, FeedServer
from relay.core.wamp.meta_objects import (
    Change,
    Kind,
    ObjectChange,
    SessionChange,
    meta_object_of,
    object_details,
    session_details,
    spelling_of,
    summarize_object,
)
from relay.core.wamp.meta_visibility import Viewer
from relay.dialects.wamp import payload
from relay.dialects.wamp.uris import ESCAPED, wamp_id_of
from relay.errors import Denied
from relay.wire import kinds
from relay.wire.audience import authid_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session

log = Logger()

REVIEW_S: Final = 1.0
"""How often a process with subscribers looks for other processes whose changes it does not read yet."""

ON_JOIN: Final = "$wamp.session.on_join"
ON_LEAVE: Final = "$wamp.session.on_leave"
SUBSCRIPTION: Final = "$wamp.subscription."
REGISTRATION: Final = "$wamp.registration."
EVENT_NAMES: Final = {
    (SUBSCRIPTION, True): ("on_create", "on_subscribe"),
    (SUBSCRIPTION, False): ("on_delete", "on_unsubscribe"),
    (REGISTRATION, True): ("on_create", "on_register"),
    (REGISTRATION, False): ("on_delete", "on_unregister"),
}
"""The names of the two events to publish when a subscription or registration is added (True) or removed (False).

Several sessions can share a subscription or registration. ``on_create`` is sent only for the first session to join it,
and ``on_delete`` only for the last to leave. The other event of each pair is sent for every session.
"""
TOPICS: Final = (ON_JOIN, ON_LEAVE, *(kind + event for (kind, _), events in EVENT_NAMES.items() for event in events))


class MetaEventPublisher:
    """Tracks the subscribers of the meta topics, and sends them events."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._subscribers: dict[str, dict[Session, bool]] = {topic: {} for topic in TOPICS}
        """Each topic's subscribers, and whether their subscription has been confirmed."""
        self._waiting: list[tuple[str, str, bytes, Change]] = []
        self._migrating: set[Session] = set()
        self._feeds = FeedServer(hub, self._update_observer)
        self._readers: dict[str, FeedReader] = {}
        self._is_review_scheduled = False
        for topic in self._subscribers:
            hub.system_channels[topic] = partial(self._subscribe, topic)
        hub.on_identity_changed.append(self._recheck)

    def serve(self, requests: PeerRequests) -> None:
        """Let the other processes read this one's changes."""
        self._feeds.serve(requests)

    # --- subscribers ------------------------------------------------------------------------------------------------

    def _recheck(self, session: Session, before: Identity) -> None:
        """End any of the session's meta topic subscriptions that its new identity does not allow."""
        for topic, subscribers in self._subscribers.items():
            if session not in subscribers:
                continue
            try:
                _require_permission(session, topic)
            except Denied as error:
                del subscribers[session]
                notify_revoked(session, kinds.UNSUBSCRIBE, topic, error)
                self._update_observer()

    def _subscribe(self, topic: str, session: Session, enabled: bool) -> Deferred[Any] | None:
        """Subscribe a session to a meta topic, or unsubscribe it. Raises ``Denied``."""
        subscribers = self._subscribers[topic]
        if not enabled:
            subscribers.pop(session, None)
            self._update_observer()
            return None

        _require_permission(session, topic)
        requests = self._hub.peer_requests
        subscribers.setdefault(session, requests is None)
        self._update_observer()
        if requests is None:
            return None

        def confirm(_: object) -> None:
            if session in subscribers:
                subscribers[session] = True

        return self._start_reading(requests, session.realm.name).when_open().addCallback(confirm)

    def _update_observer(self) -> None:
        """Observe the hub only while there are subscribers, here or in another process."""
        is_needed = self._feeds.has_feeds or any(self._subscribers.values())
        self._hub.realm_observer = self if is_needed else None

    # --- the changes in other processes -----------------------------------------------------------------------------

    def _start_reading(self, requests: PeerRequests, realm: str) -> FeedReader:
        reader = self._readers.get(realm)
        if reader is None:
            reader = self._readers[realm] = FeedReader(self._hub, requests, realm, partial(self._remote_change, realm))
            reader.open_feeds()
        self._schedule_review()
        return reader

    def _schedule_review(self) -> None:
        if self._readers and not self._is_review_scheduled:
            self._is_review_scheduled = True
            self._hub.wheel.call_later(REVIEW_S, self._review_readers)

    def _review_readers(self) -> None:
        """Stop reading the realms that have no subscribers left, and read the others from new processes too."""
        self._is_review_scheduled = False
        for subscribers in self._subscribers.values():
            for migrated in [session for session in subscribers if session.ended]:
                del subscribers[migrated]
        self._update_observer()

        realms = {session.realm.name for subscribers in self._subscribers.values() for session in subscribers}
        for realm in self._readers.keys() - realms:
            self._readers.pop(realm).stop()
        for reader in self._readers.values():
            reader.open_feeds()
        self._schedule_review()

    def _remote_change(self, realm: str, change: Change) -> None:
        if isinstance(change, SessionChange):
            self._queue_session_event(realm, change)
        else:
            is_only_member = change.is_only_member and not self._has_local_members(realm, change)
            self._queue_object_events(realm, change, is_only_member)

    def _has_local_members(self, realm_name: str, change: ObjectChange) -> bool:
        realm = self._hub.realms.get(realm_name)
        if realm is None:
            return False
        if change.kind == "registration":
            return procedure_key(change.target_name, change.prefix) in realm.procedures
        channel = realm.channels.get(change.target_name)
        return channel is not None and _has_other_members(None, channel, change.prefix)

    # --- the changes in this process --------------------------------------------------------------------------------

    def session(self, session: Session, started: bool) -> None:
        """Emit ``on_join`` or ``on_leave`` for a session that starts or ends."""
        id_ = wamp_id_of(session.id)
        if started:
            arguments = [session_details(session)]
        else:
            arguments = [id_, authid_of(session.user, session.id), session.identity.known_as]
            for subscribers in self._subscribers.values():
                subscribers.pop(session, None)
            self._update_observer()

        try:
            encoded = msgspec.json.encode(arguments)
            for_crossbar = msgspec.json.encode([monitor_details(session)]) if started else b""
        except TypeError, ValueError:
            # A plugin can put anything into ``Identity.extra``, and the session must start nevertheless.
            log.failure("the details of {session!r} cannot be sent as a meta event", session=session)
            return
        change = SessionChange(id_, started, session.user or session.id, encoded, for_crossbar)
        self._feeds.add(session.realm.name, change)
        self._queue_session_event(session.realm.name, change)

    def set_migrating(self, session: Session, is_migrating: bool) -> None:
        """Set whether the next changes to the session's interests only move them between nodes."""
        if is_migrating:
            self._migrating.add(session)
        else:
            self._migrating.discard(session)

    def interest(self, session: Session, target: Channel | Procedure, prefix: str, started: bool) -> None:
        """Emit the events for a subscription or registration that is added or removed."""
        kind: Kind = "subscription" if isinstance(target, Channel) else "registration"
        meta_object = meta_object_of(target, prefix)
        is_only_member = not _has_other_members(session, target, prefix)
        change = ObjectChange(
            session=wamp_id_of(session.id),
            has_started=started,
            kind=kind,
            id=meta_object.id,
            target_name=target.name,
            prefix=prefix,
            is_only_member=is_only_member,
            summary=summarize_object(meta_object) if is_only_member and started else None,
            is_migration=session in self._migrating,
        )
        realm = session.realm.name
        self._feeds.add(realm, change)

        reader = self._readers.get(realm)
        has_remote_members = reader is not None and reader.has_object(kind, change.id)
        self._queue_object_events(realm, change, is_only_member and not has_remote_members)

    # --- delivery ---------------------------------------------------------------------------------------------------

    def _queue_session_event(self, realm: str, change: SessionChange) -> None:
        self._queue_event(realm, ON_JOIN if change.has_started else ON_LEAVE, change.arguments, change)

    def _queue_object_events(self, realm: str, change: ObjectChange, is_only_member: bool) -> None:
        topic_prefix = SUBSCRIPTION if change.kind == "subscription" else REGISTRATION
        object_event, member_event = EVENT_NAMES[topic_prefix, change.has_started]
        ids = msgspec.json.encode([change.session, change.id])

        if is_only_member and change.summary is not None:
            arguments = msgspec.json.encode([change.session, object_details(change.summary, ESCAPED)])
            self._queue_event(realm, topic_prefix + object_event, arguments, change)
        # A migrating session is in both processes for a while, so it normally creates and deletes nothing either.
        if not change.is_migration:
            self._queue_event(realm, topic_prefix + member_event, ids, change)
        if is_only_member and not change.has_started:
            self._queue_event(realm, topic_prefix + object_event, ids, change)

    def _queue_event(self, realm: str, topic: str, arguments: bytes, change: Change) -> None:
        if self._subscribers[topic]:
            if not self._waiting:
                self._hub.clock.callLater(0, self._send)
            self._waiting.append((realm, topic, arguments, change))

    def _send(self) -> None:
        """Deliver the buffered events."""
        waiting = self._waiting
        self._waiting = []
        for realm, topic, arguments, change in waiting:
            receivers_by_arguments: dict[bytes, list[Session]] = {}
            for subscriber, is_confirmed in self._subscribers[topic].items():
                if is_confirmed and _may_receive(subscriber, realm, topic, change):
                    own_arguments = _own_arguments(subscriber, topic, change) or arguments
                    receivers_by_arguments.setdefault(own_arguments, []).append(subscriber)
            for own_arguments, receivers in receivers_by_arguments.items():
                body, codec = payload.pack(own_arguments, b"")
                self._hub.deliver(Message(kinds.EVENT, topic, body, codec), receivers)


def _own_arguments(subscriber: Session, topic: str, change: Change) -> bytes:
    """Return an event's arguments as the subscriber's listener writes them, or nothing if it gets the standard ones."""
    if isinstance(change, ObjectChange):
        if change.summary is None or not topic.endswith(".on_create") or spelling_of(subscriber) is ESCAPED:
            return b""
        return msgspec.json.encode([change.session, object_details(change.summary, spelling_of(subscriber))])
    if not expects_crossbar_messages(subscriber):
        return b""
    if not change.has_started:
        return msgspec.json.encode([change.session])
    return change.crossbar_arguments if Viewer(subscriber, "subscribe", topic).sees_connection(change.session) else b""


def _require_permission(session: Session, topic: str) -> None:
    require(session.identity.permissions, "subscribe", "channel", topic[1:])


def _may_receive(subscriber: Session, realm: str, topic: str, change: Change) -> bool:
    """Return whether ``subscriber`` may know of a change. It does not receive its own join or leave event."""
    if subscriber.realm.name != realm:
        return False
    viewer = Viewer(subscriber, "subscribe", topic)
    if isinstance(change, ObjectChange):
        return viewer.sees_members(change.kind, change.target_name)
    return change.session != wamp_id_of(subscriber.id) and viewer.sees_session(change.session, change.name)


def _has_other_members(session: Session | None, target: Channel | Procedure, prefix: str) -> bool:
    """Return whether any session in this process but ``session`` has this subscription or registration."""
    if isinstance(target, Procedure):
        return any(provider.session is not session for provider in target.providers)
    return any(
        member is not session and prefix in subscription.prefixes for member, subscription in target.members.items()
    )
