"""Last wills: messages published on a client's behalf when its connection is lost. WAMP calls them testaments.

    connection lost ─▶ will ┬─ no delay ───────────────────────▶ published
                            └─ waits ─┬─ the delay expires ────▶ published
                                      ├─ the session ends ─────▶ published
                                      └─ the client returns ───▶ discarded

A will that was restored after a crash is also discarded if its program has started again (see ``births``). A
process that wakes from a pause first checks whether its wills are still its own to publish (see ``held_wills``).

A will is published as if the client had sent it, with the permissions that the session has at that time. It passes
through the ``before_message`` and ``before_publish`` hooks, and therefore also through the external authorizer.

In relay's protocol, a client sets its will with a ``will`` frame. The will is removed when the session ends, when the
client disconnects with a goodbye frame, or when the client clears it. Without ``delay_ms``, it is published when the
session ends. For other protocols, the adapter supplies the wills through ``will_messages``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.core.authorization import authorize, require
from relay.core.sessions.births import Births
from relay.core.sessions.held_wills import HeldWills
from relay.core.sessions.session import buffered_bytes
from relay.core.sessions.will_confirmations import WillConfirmations
from relay.dialects.base import BirthReporter, DialectProtocol
from relay.hosting.contexts import MessageContext
from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.budgets.budgets import BudgetOwner
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.replication import ReplicatedSessions
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

log = Logger(namespace="relay.core.wills")

TimedWill = tuple[float, Message]
"""A will as a (time, message) pair.

The time is the will's delay in seconds. If the will is already waiting to be published, the time is its due time in
Unix seconds instead.
"""

DELAY_S_MAX: Final = 366 * 24 * 3600
"""A will with a longer delay needs no timer, because its session will end first and publish it."""


class Will(TimerEntry):
    """A will waiting for its delay.

    Attributes:
        due_at: The time in Unix seconds, or infinity to wait until the session ends.
        restored_at_s: The reactor time at which the will was restored after a crash, or None.
    """

    __slots__ = ("_wills", "due_at", "message", "restored_at_s", "session")

    def __init__(self, wills: Wills, session: Session, message: Message, due_at: float) -> None:
        super().__init__()
        self._wills = wills
        self.due_at = due_at
        self.session = session
        self.message = message
        self.restored_at_s: float | None = None

    def expire(self) -> None:
        """Publish the will, because its delay has expired."""
        self._wills.publish_due(self)


class Wills:
    """Stores and publishes the wills of a node's sessions.

    ``len()`` returns the number of sessions that have wills waiting to be published.

    Args:
        changed: Called with a session whenever the result of ``dump`` may have changed.
        find_replicated: Returns the sessions that this node shares with others, or None if there is no shared store.
    """

    def __init__(
        self,
        hub: Hub,
        router: Router,
        changed: Callable[[Session], object],
        find_replicated: Callable[[], ReplicatedSessions | None],
    ) -> None:
        self._hub = hub
        self._router = router
        self._waiting: dict[Session, list[Will]] = {}
        self._registered: dict[Session, TimedWill] = {}
        self._placeholders: set[Session] = set()
        self.changed = changed
        self.confirmations = WillConfirmations(hub)
        self.births = Births(hub)
        self.held = HeldWills(hub, self.births, self._mark_changed, find_replicated)
        router.handlers[kinds.WILL] = self.set_will

    def __len__(self) -> int:
        return len(self._waiting)

    def set_will(self, session: Session, message: Message) -> None:
        """Handle a ``will`` frame: set or replace the session's will, or clear it if the frame has no name."""
        self.changed(session)
        if not message.name:
            self._registered.pop(session, None)
            self._reply_when_replicated(session, message.seq)
            return

        rule = self._hub.channel_rule(message.name)
        authorize(session, "publish", "channel", message.name)
        self._hub.budgets.check_retaining(session.budget_owner, session.identity, rule, message)
        limit = self._hub.config.limits.will_bytes_max
        if buffered_bytes(message) > limit:
            raise errors.LimitExceeded(f"a will may have at most {limit} bytes (limits.will_bytes_max)")

        fields = dict(message.fields or ())
        delay_ms = fields.pop(kinds.DELAY_MS, None)
        will = Message(kinds.PUBLISH, message.name, message.body, message.codec, message.flags, fields=fields or None)
        self._registered[session] = (math.inf if delay_ms is None else delay_ms / 1000, will)
        self._reply_when_replicated(session, message.seq)

    def _reply_when_replicated(self, session: Session, seq: int) -> None:
        if seq and self.confirmations.is_enabled:
            self.confirmations.add(session, partial(self._hub.send_reply, session, seq))
        else:
            self._hub.send_reply(session, seq)

    def discard(self, session: Session) -> None:
        """Discard the will of a relay-protocol client that said goodbye."""
        self.confirmations.release(session)
        if self._registered.pop(session, None) is not None:
            self.cancel_waiting(session)

    def check(self, identity: Identity, peer: IPeer, budget_owner: BudgetOwner | None) -> None:
        """Raise ``Denied`` if the client may not publish to the channel of one of its wills.

        This checks the wills that a third-party protocol supplies at login.
        """
        if peer.machine is None:
            return
        for _, message in peer.machine.will_messages():
            require(identity.permissions, "publish", "channel", message.name)
            self._hub.budgets.check_will(budget_owner, identity, message)

    def watch_birth(self, session: Session, adapter: DialectProtocol) -> None:
        """Record when the client of a newly attached session publishes on the channel of its will."""
        if isinstance(adapter, BirthReporter):
            for _, will in adapter.will_messages():
                adapter.watch_birth(self.births.recorder_for(session, will))

    def on_connection_lost(self, session: Session, peer: IPeer) -> None:
        """Publish or schedule the session's wills, because its connection was lost or replaced."""
        self.changed(session)
        for delay_s, message in self._wills_of(session, peer):
            if delay_s <= 0:
                self._publish(session, message)
            else:
                self._schedule(session, message, delay_s)

    def _wills_of(self, session: Session, peer: IPeer) -> Iterable[tuple[float, Message]]:
        if peer.machine is not None:
            return peer.machine.will_messages()
        will = self._registered.get(session)
        return () if will is None else (will,)

    def _schedule(self, session: Session, message: Message, delay_s: float) -> None:
        will = Will(self, session, message, self._hub.unix_time() + delay_s)
        self._waiting.setdefault(session, []).append(will)
        self.changed(session)
        if delay_s < DELAY_S_MAX:
            self._hub.wheel.add(will, delay_s)

    def dump(self, session: Session) -> list[tuple[float, float, Message]]:
        """Return the session's wills as (delay, due time, message). The due time is 0 while the client is connected."""
        if session.peer is None:
            held = [(0.0, self._hub.unix_time(), message) for message in self.held.messages_of(session)]
            return held + [(0.0, will.due_at, will.message) for will in self._waiting.get(session, ())]
        return [(delay_s, 0.0, message) for delay_s, message in self._wills_of(session, session.peer)]

    def restore(self, session: Session, delay_s: float, due_at: float, message: Message) -> None:
        """Restore a will after a restart.

        If the client was connected when the node stopped, the will waits at least as long as the resume window. This
        gives the client time to reconnect.
        """
        if due_at:
            self._schedule(session, message, max(due_at - self._hub.unix_time(), 0.0))
        else:
            self._schedule(session, message, max(delay_s, self._hub.config.timing.resume_window_s))
        self.mark_restored(session)

    def mark_restored(self, session: Session) -> None:
        """Record that the session's waiting wills have just been restored after a crash."""
        if not session.device:
            return  # Only a client with a device, such as MQTT's client ID, has a birth.
        for will in self._waiting.get(session, ()):
            will.restored_at_s = self._hub.clock.seconds()

    def restore_placeholder(self, session: Session, wills: Iterable[TimedWill]) -> None:
        """Schedule the wills, as (delay, message), of a session that exists only to publish them after a crash.

        The session is closed once they are published. If it ends sooner, they are discarded, because its client has
        reconnected or has lost its rights.
        """
        session.holds_only_wills = True
        self._placeholders.add(session)
        for delay_s, message in wills:
            self._schedule(session, message, delay_s)
        self.mark_restored(session)

    def is_placeholder(self, session: Session) -> bool:
        """Return whether ``session`` was passed to ``restore_placeholder``, and has not ended."""
        return session in self._placeholders

    def cancel_waiting(self, session: Session) -> None:
        """Cancel the session's waiting wills, because its client has returned."""
        self.changed(session)
        for will in self._waiting.pop(session, ()):
            will.cancel()

    def export_wills(self, session: Session) -> tuple[TimedWill | None, list[TimedWill]]:
        """Remove and return the wills of a migrating session.

        Returns:
            A pair. The first item is the will that the client set with a ``will`` frame, as (delay, message), or None.
            The second lists the wills that are already waiting to be published, each as (due time, message).
        """
        self.changed(session)
        waiting = self._waiting.pop(session, [])
        for will in waiting:
            will.cancel()
        return self._registered.pop(session, None), [(will.due_at, will.message) for will in waiting]

    def import_wills(self, session: Session, registered: TimedWill | None, waiting: Iterable[TimedWill]) -> None:
        """Install the wills that ``export_wills`` returned on another node."""
        if registered is not None:
            self._registered[session] = registered
        for due_at, message in waiting:
            self._schedule(session, message, max(due_at - self._hub.unix_time(), 0.0))

    def on_session_ended(self, session: Session) -> None:
        """Publish all waiting wills, because the session is ending."""
        self.changed(session)
        self._registered.pop(session, None)
        if session in self._placeholders:
            self._placeholders.remove(session)
            self.cancel_waiting(session)
        for will in self._waiting.pop(session, ()):
            will.cancel()
            self._publish(session, will.message)

    def publish_due(self, will: Will) -> None:
        """Publish a will whose delay has expired, unless it is outdated."""

        def publish_if_waiting() -> None:
            if self._is_waiting(will):
                self._remove(will)
                self._publish(will.session, will.message)

        self.discard_outdated(will.session, publish_if_waiting)

    def discard_outdated(self, session: Session, then: Callable[[], object]) -> None:
        """Discard the session's restored wills that a birth has outdated, and call ``then``, perhaps later.

        The wills keep waiting meanwhile, so the return of their client still cancels them or publishes them first.
        """
        restored = [will for will in self._waiting.get(session, ()) if will.restored_at_s is not None]
        unchecked = set(restored)

        def checked(will: Will, is_outdated: bool) -> None:
            if is_outdated and self._is_waiting(will):
                will.cancel()
                self._remove(will)
                self._close_if_finished(session)
            unchecked.remove(will)
            if not unchecked:
                then()

        if not restored:
            then()
        for will in restored:
            assert will.restored_at_s is not None
            self.births.check(session, will.message, will.restored_at_s, partial(checked, will))

    def _is_waiting(self, will: Will) -> bool:
        return will in self._waiting.get(will.session, ())

    def _remove(self, will: Will) -> None:
        waiting = self._waiting[will.session]
        waiting.remove(will)
        if not waiting:
            del self._waiting[will.session]
        self._mark_changed(will.session)

    def _mark_changed(self, session: Session) -> None:
        self.changed(session)
        if session.persistent is not None:
            session.persistent.mark_core_changed()

    def _close_if_finished(self, session: Session) -> None:
        """Close a placeholder that has no wills left."""
        if session in self._placeholders and session not in self._waiting:
            session.close(kinds.NORMAL, "its will was due")

    def _publish(self, session: Session, message: Message) -> None:
        Deferred.fromCoroutine(self._run_hooks_and_publish(session, message))

    async def _run_hooks_and_publish(self, session: Session, message: Message) -> None:
        """Publish a will, synchronously unless it is held or a hook suspends.

        The will cannot go through the router. The router drops a frame if its session ends while a hook is running, and
        a will is often published at just that time.
        """
        hub = self._hub
        shared = MessageContext(session)
        is_placeholder = session in self._placeholders
        try:
            if self.held.applies_to(session) and not await self.held.hold(session, message):
                self._close_if_finished(session)
                return
            for hook in (hub.hooks.before_message, hub.hooks.before_publish):
                if hook is not None:
                    result = hub.hooks.host.call_for_message(shared, hook, session, message)
                    message = hub.check_size(result if isinstance(result, Message) else await result)
            if is_placeholder and session.ended:
                return  # Its client has reconnected while a hook was running.
            if session.ended:
                session.realm = hub.realms.get(session.realm.name, session.realm)  # it may have been recreated
            self._router.channels.publish(session, message, is_will=True)
        except errors.RelayError as error:
            self._hub.metrics.errors[error.label] += 1
        except Exception:  # noqa: BLE001 - a bug here must not prevent the session from ending
            log.failure("publishing the will of {session!r} failed", session=session)
        self._close_if_finished(session)
