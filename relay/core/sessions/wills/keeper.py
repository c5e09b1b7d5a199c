"""Last wills: messages published on a client's behalf when its connection is lost. WAMP calls them testaments.

When a connection is lost, each of its wills gets a state. It waits for its delay, if it has one, and is then due. A due
will is published, unless it has become outdated, as during a crash or a partition. ``_is_still_due`` decides that.

    connection lost ─▶ WAITING ─▶ DUE ─▶ published
                                  ▲ │ the nodes share a store
                                  │ ▼
                                  HELD

    ===================================  ======================  ============================================
    Event                                A WAITING will          A HELD will
    ===================================  ======================  ============================================
    its delay expires                    is due
    its session ends                     is due                  stays held
    its client returns                   is discarded            is discarded if the client is still
                                                                 connected when the hold ends
    its session migrates                 moves with the session  stays held on this node
    another node takes over its session  is discarded            is discarded
    ===================================  ======================  ============================================

A will is published as if the client had sent it, with the permissions that the session has at that time. It passes
through the ``before_message`` and ``before_publish`` hooks, and therefore also through the external authorizer.

In relay's protocol, a client sets its will with a ``will`` frame. The will is removed when the session ends, when the
client disconnects with a goodbye frame, or when the client clears it. Without ``delay_ms``, it is published when the
session ends. For other protocols, the adapter supplies the wills through ``will_messages``.

With a shared store, a node never publishes a will on its own authority: another node may have adopted it, and the
client may be back there. So a will is held until the store confirms that this node still has its session. Only a login
in this process releases the will that it displaces at once, which keeps it ahead of the new connection's messages.

A birth message under a new client ID also discards a restored or held will. If it came before the will was restored,
its client must still be connected. Nothing orders a birth message and a will that another node is publishing.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay import errors
from relay.core.authorization import authorize, require
from relay.core.sessions.session import buffered_bytes
from relay.core.sessions.wills.births import Births
from relay.core.sessions.wills.confirmations import WillConfirmations
from relay.dialects.base import BirthReporter, DialectProtocol
from relay.hosting.contexts import MessageContext
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.budgets.budgets import BudgetOwner
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.replication import ReplicatedSessions
    from relay.interfaces import IPeer

log = Logger()

TimedWill = tuple[float, Message]
"""A will as a (time, message) pair.

The time is the will's delay in seconds. If the will is already waiting to be published, the time is its due time in
Unix seconds instead.
"""

DELAY_S_MAX: Final = 366 * 24 * 3600
"""A will with a longer delay needs no timer, because its session will end first and publish it."""
POLL_S: Final = 0.25
PENDING_MAX: Final = 200_000
"""Beyond this many sessions with pending wills, a node that is cut off leaves further ones to the other nodes."""


class WillState(enum.Enum):
    """The state of a will whose connection has been lost."""

    WAITING = enum.auto()
    """It waits for its delay, or for the end of its session."""
    DUE = enum.auto()
    """It is about to be held or published, or has been published."""
    HELD = enum.auto()
    """It is due, and this process is finding out whether it is outdated."""
    DISCARDED = enum.auto()
    """This process will not publish it."""


PENDING_STATES: Final = (WillState.WAITING, WillState.HELD)
"""The states in which a will is stored, so that it survives a crash."""


class Will(TimerEntry):
    """A will whose connection has been lost.

    Attributes:
        state: Only ``Wills._set_state`` changes it.
        due_at: The time in Unix seconds at which a waiting will is due, or infinity to wait until the session ends.
        restored_at_s: The reactor time at which the will was restored after a crash, or None.
    """

    __slots__ = ("_wills", "due_at", "message", "restored_at_s", "session", "state")

    def __init__(self, wills: Wills, session: Session, message: Message, due_at: float = 0.0) -> None:
        super().__init__()
        self._wills = wills
        self.state = WillState.DUE
        self.due_at = due_at
        self.session = session
        self.message = message
        self.restored_at_s: float | None = None

    def expire(self) -> None:
        """Publish the will, because its delay has expired."""
        self._wills.publish_if_due(self)


class Wills:
    """Stores and publishes the wills of a node's sessions.

    ``len()`` returns the number of sessions that have waiting or held wills.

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
        self._find_replicated = find_replicated
        self._registered: dict[Session, TimedWill] = {}
        """What each client has set with a ``will`` frame. Each loss of its connection makes a ``Will`` of it."""
        self._pending: dict[Session, list[Will]] = {}
        """The wills in ``PENDING_STATES``, in the order in which they entered their state."""
        self._waiting_for_store: dict[Will, Deferred[None]] = {}
        """The wills that the next question to the store will cover."""
        self._displaced: Session | None = None
        self._placeholders: set[Session] = set()
        self.changed = changed
        self.confirmations = WillConfirmations(hub)
        self.births = Births(hub)
        router.handlers[kinds.WILL] = self.set_will

    def __len__(self) -> int:
        return len(self._pending)

    # --- states -----------------------------------------------------------------------------------------------------

    def _in_state(self, session: Session, state: WillState) -> list[Will]:
        return [will for will in self._pending.get(session, ()) if will.state is state]

    def _set_state(self, will: Will, state: WillState) -> None:
        """Change a will's state, cancel its timer, and keep ``_pending`` in step."""
        will.cancel()
        if will.state in PENDING_STATES:
            pending = self._pending[will.session]
            pending.remove(will)
            if not pending:
                del self._pending[will.session]
        will.state = state
        if state in PENDING_STATES:
            self._pending.setdefault(will.session, []).append(will)

    def _move_all(self, session: Session, old_state: WillState, new_state: WillState) -> list[Will]:
        """Give ``new_state`` to the session's wills that are in ``old_state``, and return them."""
        wills = self._in_state(session, old_state)
        for will in wills:
            self._set_state(will, new_state)
        return wills

    def has_held(self, session: Session) -> bool:
        """Return whether one of the session's wills is held."""
        return bool(self._in_state(session, WillState.HELD))

    # --- events of a session ----------------------------------------------------------------------------------------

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

    @contextmanager
    def displacing(self, session: Session) -> Iterator[None]:
        """Publish at once the wills that fall due in this block, in which a new login replaces ``session``'s."""
        self._displaced = session
        try:
            yield
        finally:
            self._displaced = None

    def on_connection_lost(self, session: Session, peer: IPeer) -> None:
        """Publish or schedule the session's wills, because its connection was lost or replaced."""
        self.changed(session)
        for delay_s, message in self._wills_of(session, peer):
            if delay_s <= 0:
                self.publish_if_due(Will(self, session, message))
            else:
                self._schedule(session, message, delay_s)

    def _wills_of(self, session: Session, peer: IPeer) -> Iterable[tuple[float, Message]]:
        if peer.machine is not None:
            return peer.machine.will_messages()
        will = self._registered.get(session)
        return () if will is None else (will,)

    def _schedule(self, session: Session, message: Message, delay_s: float) -> None:
        will = Will(self, session, message, self._hub.unix_time() + delay_s)
        self._set_state(will, WillState.WAITING)
        self.changed(session)
        if delay_s < DELAY_S_MAX:
            self._hub.wheel.add(will, delay_s)

    def dump(self, session: Session) -> list[tuple[float, float, Message]]:
        """Return the session's wills as (delay, due time, message). The due time is 0 while the client is connected."""
        if session.peer is None:
            held = [(0.0, self._hub.unix_time(), will.message) for will in self._in_state(session, WillState.HELD)]
            return held + [(0.0, will.due_at, will.message) for will in self._in_state(session, WillState.WAITING)]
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
        for will in self._in_state(session, WillState.WAITING):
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
        self._move_all(session, WillState.WAITING, WillState.DISCARDED)

    def discard_held(self, session: Session) -> None:
        """Discard the held wills of a session that another node has taken over."""
        self._move_all(session, WillState.HELD, WillState.DISCARDED)

    def export_wills(self, session: Session) -> tuple[TimedWill | None, list[TimedWill]]:
        """Remove and return the wills of a migrating session.

        Returns:
            A pair. The first item is the will that the client set with a ``will`` frame, as (delay, message), or None.
            The second lists the wills that are already waiting to be published, each as (due time, message).
        """
        self.changed(session)
        waiting = self._move_all(session, WillState.WAITING, WillState.DISCARDED)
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
        for will in self._move_all(session, WillState.WAITING, WillState.DUE):
            self.publish_if_due(will)

    # --- publishing -------------------------------------------------------------------------------------------------

    def publish_if_due(self, will: Will) -> None:
        """Publish a will that is not outdated, at once unless other nodes must be asked or a hook suspends."""
        start_coroutine(self._check_and_publish(will))

    async def _check_and_publish(self, will: Will) -> None:
        session = will.session
        try:
            if not await self._is_still_due(will):
                return
            await self._run_hooks_and_publish(session, will.message)
        except errors.RelayError as error:
            self._hub.metrics.errors[error.label] += 1
            self._hub.losses.report_for(session, "forbidden", will.message.name)
        except Exception:  # noqa: BLE001 - a bug here must not prevent the session from ending
            log.failure("publishing the will of {session!r} failed", session=session)
        self._close_if_finished(session)

    async def _is_still_due(self, will: Will) -> bool:
        """Decide whether to publish a will that is due, or whose delay has just expired.

        Any event in the table above can change the will's state during a wait.
        """
        session = will.session

        # 1. After a crash, the client's program may have started again. The will keeps waiting while others are asked.
        if will.state is WillState.WAITING:
            await self.discard_outdated(session)
            if will.state is not WillState.WAITING:
                return False  # It was discarded, or the end of its session has published it.
            self._set_state(will, WillState.DUE)
            self._mark_changed(session)

        # 2. A process that is cut off, or wakes from a pause, loses connections before it learns what has happened.
        if not self._must_hold(session):
            return True
        if len(self._pending) >= PENDING_MAX:
            self._hub.losses.report_for(session, "undeliverable", will.message.name)
            return False
        self._set_state(will, WillState.HELD)
        held_at_s = self._hub.clock.seconds()

        # 3. If another node has taken over the session, the store's answer leads to ``discard_held``.
        await self._wait_for_store(will)

        # 4. The client may be connected again, or its program may have started again.
        is_outdated = await self.births.is_outdated(session, will.message, held_at_s, session.device)
        if will.state is not WillState.HELD:
            return False
        self._set_state(will, WillState.DISCARDED if is_outdated else WillState.DUE)
        if not self.has_held(session):
            self._mark_changed(session)
        return not is_outdated

    def discard_outdated(self, session: Session) -> Deferred[list[None]]:
        """Discard the session's waiting wills that were restored after a crash, and that a birth has outdated."""

        def discard_if(is_outdated: bool, will: Will) -> None:
            if is_outdated and will.state is WillState.WAITING:
                self._set_state(will, WillState.DISCARDED)
                self._mark_changed(session)
                self._close_if_finished(session)

        checks = [
            self.births.is_outdated(session, will.message, will.restored_at_s).addCallback(discard_if, will)
            for will in self._in_state(session, WillState.WAITING)
            if will.restored_at_s is not None
        ]
        return gatherResults(checks, consumeErrors=True)

    def _must_hold(self, session: Session) -> bool:
        """Return whether to hold a will that is due now."""
        is_displaced = session is self._displaced and not self.has_held(session)
        return self._find_replicated() is not None and not is_displaced

    def _wait_for_store(self, will: Will) -> Deferred[None]:
        """Fire once the store has been asked who owns a held will's session. Many wills share one question."""
        if not self._waiting_for_store:
            start_coroutine(self._ask_store()).addErrback(
                lambda failure: log.failure("checking the held wills failed", failure)
            )
        self._waiting_for_store[will] = Deferred()
        return self._waiting_for_store[will]

    async def _ask_store(self) -> None:
        """Ask until the store answers. A will that falls due meanwhile joins the next question, and keeps its turn."""
        replicated = self._find_replicated()
        assert replicated is not None
        await defer_outcome(self._hub.flusher.at_turn_end)
        while True:
            wills = list(self._waiting_for_store)
            if not await replicated.check_owners({will.session: None for will in wills if self.has_held(will.session)}):
                await self._hub.wheel.sleep(POLL_S)
                continue
            waiters = [self._waiting_for_store.pop(will) for will in wills]
            is_last = not self._waiting_for_store  # A will that the waiters cause then starts another coroutine.
            for waiter in waiters:
                waiter.callback(None)
            if is_last:
                return

    async def _run_hooks_and_publish(self, session: Session, message: Message) -> None:
        """Publish a will as if its client had sent it.

        The will cannot go through the router. The router drops a frame if its session ends while a hook is running, and
        a will is often published at just that time.
        """
        hub = self._hub
        shared = MessageContext(session)
        is_placeholder = session in self._placeholders
        for hook in (hub.hooks.before_message, hub.hooks.before_publish):
            if hook is not None:
                result = hub.hooks.host.call_for_message(shared, hook, session, message)
                message = hub.check_size(result if isinstance(result, Message) else await result)
        if is_placeholder and session.ended:
            return  # Its client has reconnected while a hook was running.
        if session.ended:
            session.realm = hub.realms.get(session.realm.name, session.realm)  # it may have been recreated
        self._router.channels.publish(session, message, is_will=True)

    def _mark_changed(self, session: Session) -> None:
        self.changed(session)
        if session.persistent is not None:
            session.persistent.mark_core_changed()

    def _close_if_finished(self, session: Session) -> None:
        """Close a placeholder that has no wills left."""
        if session in self._placeholders and session not in self._pending:
            session.close(kinds.NORMAL, "its will was due")
