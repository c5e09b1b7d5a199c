"""Publishes WAMP meta events, such as ``wamp.session.on_join``.

    Hub.watch ─▶ events are buffered until the next reactor iteration ─▶ delivered to subscribers in order

Because of the buffering, a client gets the reply to its request before any event that the request caused. The events
cover all clients of this node, whichever protocol they use. They cost nothing while there are no subscribers.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.core.authorization import require
from relay.core.realm import Channel, Procedure
from relay.core.sessions.rights import notify_revoked
from relay.core.wamp.meta_objects import meta_object_of, object_details, session_details
from relay.core.wamp.meta_visibility import Viewer
from relay.dialects.wamp import payload
from relay.dialects.wamp.uris import wamp_id_of
from relay.errors import Denied
from relay.wire import kinds
from relay.wire.audience import authid_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session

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
        self._subscribers: dict[str, dict[Session, None]] = {topic: {} for topic in TOPICS}
        self._waiting: list[tuple[str, Session, list[Any], Channel | Procedure | None]] = []
        for topic in self._subscribers:
            hub.system_channels[topic] = partial(self._subscribe, topic)
        hub.on_identity_changed.append(self._recheck)

    def _recheck(self, session: Session, before: Identity) -> None:
        """End any of the session's meta topic subscriptions that its new identity does not allow."""
        for topic, subscribers in self._subscribers.items():
            if session not in subscribers:
                continue
            try:
                self._subscribe(topic, session, True)
            except Denied as error:
                del subscribers[session]
                notify_revoked(session, kinds.UNSUBSCRIBE, topic, error)
                self._update_observer()

    def _subscribe(self, topic: str, session: Session, enabled: bool) -> None:
        """Subscribe a session to a meta topic, or unsubscribe it. Raises ``Denied``."""
        if enabled:
            require(session.identity.permissions, "subscribe", "channel", topic[1:])
            self._subscribers[topic][session] = None
        else:
            self._subscribers[topic].pop(session, None)
        self._update_observer()

    def _update_observer(self) -> None:
        """Observe the hub only while there are subscribers."""
        self._hub.realm_observer = self if any(self._subscribers.values()) else None

    def session(self, session: Session, started: bool) -> None:
        """Emit ``on_join`` or ``on_leave`` for a session that starts or ends."""
        if started:
            self._queue_event(ON_JOIN, session, [session_details(session)])
            return
        authid = authid_of(session.user, session.id)
        self._queue_event(ON_LEAVE, session, [wamp_id_of(session.id), authid, session.identity.known_as])
        for subscribers in self._subscribers.values():
            subscribers.pop(session, None)
        self._update_observer()

    def interest(self, session: Session, target: Channel | Procedure, prefix: str, started: bool) -> None:
        """Emit the events for a subscription or registration that is added or removed."""
        kind = SUBSCRIPTION if isinstance(target, Channel) else REGISTRATION
        meta_object = meta_object_of(target, prefix)
        id_ = wamp_id_of(session.id)
        object_event, member_event = EVENT_NAMES[kind, started]
        is_only_member = not _is_shared(session, target, prefix)

        if is_only_member and started:
            self._queue_event(kind + object_event, session, [id_, object_details(meta_object)], target)
        self._queue_event(kind + member_event, session, [id_, meta_object.id], target)
        if is_only_member and not started:
            self._queue_event(kind + object_event, session, [id_, meta_object.id], target)

    def _queue_event(
        self, topic: str, session: Session, args: list[Any], target: Channel | Procedure | None = None
    ) -> None:
        if self._subscribers[topic]:
            if not self._waiting:
                self._hub.clock.callLater(0, self._send)
            self._waiting.append((topic, session, args, target))

    def _send(self) -> None:
        """Deliver the buffered events. A session does not receive its own join or leave event."""
        waiting = self._waiting
        self._waiting = []
        for topic, session, args, target in waiting:
            body, codec = payload.pack(msgspec.json.encode(args), b"")
            excluded = session if topic in (ON_JOIN, ON_LEAVE) else None
            receivers = [
                subscriber
                for subscriber in self._subscribers[topic]
                if _may_receive(subscriber, topic, session, target)
            ]
            self._hub.deliver(Message(kinds.EVENT, topic, body, codec), receivers, excluded)


def _may_receive(subscriber: Session, topic: str, session: Session, target: Channel | Procedure | None) -> bool:
    """Return whether ``subscriber`` may know that ``session`` joined or left ``target``, or else the realm."""
    if subscriber.realm is not session.realm:
        return False
    viewer = Viewer(subscriber, "subscribe", topic)
    return viewer.sees_session(session) if target is None else viewer.sees_members(target)


def _is_shared(session: Session, target: Channel | Procedure, prefix: str) -> bool:
    """Return whether any other session shares this subscription or registration."""
    if isinstance(target, Procedure):
        return any(provider.session is not session for provider in target.providers)
    return any(
        member is not session and prefix in subscription.prefixes for member, subscription in target.members.items()
    )
