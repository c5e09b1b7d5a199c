"""User presence: whether each user is online, and when they were last seen.

    first session starts ─▶ online                  (``occupied`` on ``$user.NAME``)
    last session ends ─▶ grace period ─▶ offline    (``vacated``)

A user is online while they have a session, including one waiting to be resumed, and for ``timing.presence_grace_s``
afterwards. Last-seen times are written in background batches, both on arrival and on departure. They are also
refreshed while a user is online, because a node that crashes cannot record the departures.

Each process refreshes the times of its online users every five minutes, at 1,000 users a second.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from relay import errors
from relay.core.authorization import USER_CHANNEL_PREFIX, authorize
from relay.core.internode.outbound import count_unreachable
from relay.core.internode.peers import Hosts
from relay.core.lifecycle_events import LifecycleEvent
from relay.util.coroutines import defer_outcome
from relay.wire import kinds
from relay.wire.handshake import SubscribeOptions, UserPresence, write
from relay.wire.internode import PRESENCE, USER, PresenceQuery, Target
from relay.wire.message import Message
from relay.wire.names import check_name

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session
    from relay.interfaces import IPresence
    from relay.util.timer_wheel import TimerCall

PREFIX: Final = USER_CHANNEL_PREFIX
"""The name prefix of the channels that report users' presence."""
BATCH_MAX: Final = 1000
"""The number of last-seen times per batch. A full batch is written immediately."""
BATCH_S: Final = 1.0
"""The delay before a partial batch is written."""
REFRESH_S: Final = 300.0
"""The interval between the writes of an online user's last-seen time."""
REMOTE_LOGIN_S: Final = 1.0
"""The shortest grace period for a user who may just have logged in on another node."""
_STATUS_ATTEMPTS_MAX: Final = 3
"""How often a status is looked up while changes keep overtaking the result."""

Join = Callable[["Session", str, SubscribeOptions], object]
"""Subscribes a session to a channel."""


class UserPresenceTracker:
    """Tracks which users are online. ``store`` holds last-seen times; if it is None, they are not recorded."""

    def __init__(self, hub: Hub, store: IPresence | None = None) -> None:
        self._hub = hub
        self._store = store
        self._grace_timers: dict[tuple[str, str], TimerCall] = {}
        self._unwritten_last_seen: dict[tuple[str, str], int] = {}
        self._write_timer: TimerCall | None = None
        self._next_refresh_s: float | None = None
        self._unrefreshed: list[tuple[Realm, list[str]]] = []
        """The users whom the current round of ``refresh_last_seen`` has yet to visit."""
        self._lookups: dict[tuple[str, str], dict[object, UserPresence | None]] = {}
        """For each lookup of a user's status that is in progress, the latest change that watchers got meanwhile."""

    # --- requests -------------------------------------------------------------------------------------------------

    def check(self, session: Session, user: str) -> None:
        """Raise ``Denied`` if ``session`` may not see the user's presence."""
        authorize(session, "presence", "user", user)

    def send_status(self, session: Session, user: str, message: Message) -> None:
        """Reply with the user's status, session count and last-seen time. Later requests may be answered first."""
        self._look_up_status(session, user, message, attempt=1)

    def _look_up_status(self, session: Session, user: str, message: Message, attempt: int) -> None:
        realm = session.realm.name
        remote_nodes = self._hub.remote_nodes
        lookup = object()
        lookups = self._lookups.setdefault((realm, user), {})
        lookups[lookup] = None
        # A node that is unreachable now is not asked, even if it returns before the others have answered.
        unasked = count_unreachable(self._hub)

        def on_remote_presence(others: Callable[[], Sequence[UserPresence]], unanswered: int) -> None:
            def on_local_presence(local: UserPresence | errors.RelayError) -> None:
                change = lookups.pop(lookup)
                if not lookups:
                    del self._lookups[realm, user]
                if isinstance(local, errors.RelayError):
                    self._hub.send_error(session, message, local)
                    return

                status = _merge([local, *others()])
                # Race with a login or logout: a watcher already has its event, which an older status would undo.
                if change is not None and change.online != status.online:
                    if attempt < _STATUS_ATTEMPTS_MAX:
                        self._look_up_status(session, user, message, attempt + 1)
                        return
                    status = change

                status = replace(status, unsure=max(unanswered, unasked, count_unreachable(self._hub)))
                session.send(write(kinds.REPLY, status, message.seq))

            self.find(realm, user, on_local_presence)

        if remote_nodes is None:
            on_remote_presence(tuple, 0)
        else:
            question = PresenceQuery(PRESENCE, realm, user, watch=message.kind == kinds.SUBSCRIBE)
            remote_nodes.query_presence(question, on_remote_presence)

    def is_online(self, realm: str, user: str) -> bool:
        """Return whether the user is online on this node, or in their grace period."""
        local_realm = self._hub.realms.get(realm)
        return (realm, user) in self._grace_timers or (local_realm is not None and local_realm.count_online(user) > 0)

    def find(self, realm: str, user: str, done: Callable[[UserPresence | errors.RelayError], None]) -> None:
        """Call ``done`` with the user's presence on this node, or with the store's error."""
        local_realm = self._hub.realms.get(realm)
        sessions = 0 if local_realm is None else local_realm.count_online(user)
        online = sessions > 0 or (realm, user) in self._grace_timers
        unwritten = self._unwritten_last_seen.get((realm, user), 0)
        if online or unwritten or self._store is None:
            done(UserPresence(online, sessions, 0 if online else unwritten))
            return

        def found_in_store(last_seen: int | errors.RelayError) -> None:
            done(last_seen if isinstance(last_seen, errors.RelayError) else UserPresence(False, 0, last_seen))

        self._store.last_seen(realm, user, found_in_store)

    def subscribe(self, session: Session, name: str, seq: int, join: Join) -> None:
        """Subscribe to ``$user.NAME`` and reply with the user's current presence."""
        user = name.removeprefix(PREFIX)
        check_name(name)
        self.check(session, user)
        join(session, name, SubscribeOptions())
        if seq:
            self.send_status(session, user, Message(kinds.SUBSCRIBE, name, seq=seq))

    # --- arrivals and departures ----------------------------------------------------------------------------------

    def user_connected(self, realm: Realm, user: str) -> None:
        """Handle the start of a user's first session."""
        self._record_seen(realm.name, user)
        grace_timer = self._grace_timers.pop((realm.name, user), None)
        if grace_timer is not None:
            grace_timer.cancel()
            return
        self._set_online(realm.name, user, online=True)

    def user_disconnected(self, realm: Realm, user: str) -> None:
        """Handle the end of a user's last session."""
        self._record_seen(realm.name, user)
        key = (realm.name, user)
        grace_s = self._hub.config.timing.presence_grace_s
        peers = self._hub.remote_nodes
        # Race with a login elsewhere: a node welcomes its client before it announces that the user is online.
        if grace_s < REMOTE_LOGIN_S and peers is not None and peers.may_be_logging_in(*key):
            grace_s = REMOTE_LOGIN_S
        if grace_s > 0 and len(self._grace_timers) < self._hub.config.limits.absent_members_max:
            self._grace_timers[key] = self._hub.wheel.call_later(grace_s, lambda: self._grace_expired(*key))
            if grace_s > self._hub.config.timing.presence_grace_s and peers is not None:
                located = peers.locate(realm.name, Target(USER, user))
                located.addCallback(self._shorten_grace, key, self._grace_timers[key])
        else:
            self._set_online(*key, False)

    def _shorten_grace(self, hosts: Hosts, key: tuple[str, str], timer: TimerCall) -> None:
        """Return to the configured grace period if a lookup shows that the user is not logging in elsewhere."""
        if hosts.possible or self._grace_timers.get(key) is not timer:
            return
        timer.cancel()
        grace_s = self._hub.config.timing.presence_grace_s
        if grace_s > 0:
            self._grace_timers[key] = self._hub.wheel.call_later(grace_s, lambda: self._grace_expired(*key))
        else:
            self._grace_expired(*key)

    def stop(self) -> None:
        """Record all online users as seen now, because the node is stopping."""
        for realm in self._hub.realms.values():
            for user in realm.users:
                if realm.count_online(user):
                    self._record_seen(realm.name, user)
        self._write()

    def _grace_expired(self, realm: str, user: str) -> None:
        del self._grace_timers[realm, user]
        self._set_online(realm, user, online=False)

    def _set_online(self, realm: str, user: str, online: bool) -> None:
        """Announce a change in the user's status on this node, unless the user is online on another node."""
        peers = self._hub.remote_nodes
        if peers is None:
            self.notify(realm, user, online, to_webhooks=True)
            return
        if not online and not peers.knows_all_names and (realm, user) in self._unwritten_last_seen:
            self._write()  # The other nodes will no longer ask this one about the user.
        peers.set_occupied(realm, PREFIX + user, online)

    def notify(self, realm_name: str, user: str, online: bool, to_webhooks: bool) -> None:
        """Notify local watchers, and optionally webhooks, that a user came online or went offline."""
        hub = self._hub
        kind = kinds.OCCUPIED if online else kinds.VACATED
        at_ms = int(hub.unix_time() * 1000)
        lookups = self._lookups.get((realm_name, user), {})
        for lookup in lookups:
            lookups[lookup] = UserPresence(online, int(online), 0 if online else at_ms)

        name = PREFIX + user
        realm = hub.realms.get(realm_name)
        channel = None if realm is None else realm.channels.get(name)
        if channel is not None:
            hub.deliver(Message(kind, name, fields={kinds.ACCEPTED_AT: at_ms}), channel.members)
        if hub.on_lifecycle_event is not None and to_webhooks:
            event = "user_online" if online else "user_offline"
            hub.on_lifecycle_event(LifecycleEvent(event, realm_name, at_ms, user=user))

    # --- last seen ------------------------------------------------------------------------------------------------

    async def forget(self, realm: str) -> None:
        """Delete when the users of a realm were last seen. Raises ``RelayError``."""
        self._write()
        if self._store is not None:
            await defer_outcome(partial(self._store.forget, realm))

    def refresh_last_seen(self, now_s: float) -> None:
        """Record a batch of online users as seen, if a round is due. The node calls this once a second."""
        if self._next_refresh_s is None:
            self._next_refresh_s = now_s + REFRESH_S
        if not self._unrefreshed:
            if now_s < self._next_refresh_s:
                return
            self._next_refresh_s = now_s + REFRESH_S
            self._unrefreshed = [(realm, list(realm.users)) for realm in self._hub.realms.values() if realm.users]

        for _ in range(BATCH_MAX):
            if not self._unrefreshed:
                break
            realm, users = self._unrefreshed[-1]
            user = users.pop()
            if not users:
                self._unrefreshed.pop()
            if realm.count_online(user):
                self._record_seen(realm.name, user)
        self._write()

    def _record_seen(self, realm: str, user: str) -> None:
        if self._store is None:
            return
        self._unwritten_last_seen[realm, user] = int(self._hub.unix_time() * 1000)
        if len(self._unwritten_last_seen) >= BATCH_MAX:
            self._write()
        elif self._write_timer is None:
            self._write_timer = self._hub.wheel.call_later(BATCH_S, self._write)

    def _write(self) -> None:
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
        if self._unwritten_last_seen and self._store is not None:
            batch = [(realm, user, at_ms) for (realm, user), at_ms in self._unwritten_last_seen.items()]
            self._unwritten_last_seen.clear()
            self._store.seen(batch)


def _merge(reports: Sequence[UserPresence]) -> UserPresence:
    """Combine one user's presence from several nodes."""
    online = any(report.online for report in reports)
    sessions = sum(report.sessions for report in reports)
    last_seen = 0 if online else max(report.last_seen for report in reports)
    return UserPresence(online, sessions, last_seen)
