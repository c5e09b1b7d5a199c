"""What clients have left to be published when they are lost: wills (relay, MQTT), testaments (WAMP).

    connection lost ─▶ what they have left ┬─ no delay ───────────────────────▶ published
                                           └─ waits ─┬─ delay over ───────────▶ published
                                                     ├─ the session ends ─────▶ published
                                                     └─ the client is back ───▶ dropped

They are published by the session, with its permissions and past the hooks, as if the client had sent them. Clients of
relay's protocol leave one by the kind ``will``: it is the session's until it ends, says goodbye or takes it back, and
without ``delay_ms`` it is published at the session's end. Others' are their machine's to say (``Machine.last_words``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.sessions.session import kept_bytes
from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

log = Logger(namespace="relay.core.wills")

Left = tuple[float, Message]
"""A delay in seconds, or Unix time, and what is to be published then."""

DELAY_S_MAX: Final = 366 * 24 * 3600
"""No session waits for its client so long."""


class Will(TimerEntry):
    """One that waits. ``due_at``: Unix time in seconds; infinity: until the session ends."""

    __slots__ = ("_wills", "due_at", "message", "session")

    def __init__(self, wills: Wills, session: Session, message: Message, due_at: float) -> None:
        super().__init__()
        self._wills = wills
        self.due_at = due_at
        self.session = session
        self.message = message

    def expire(self) -> None:
        """Its delay is over."""
        self._wills.due(self)


class Wills:
    """One per node. ``len`` is the number of sessions of which something waits; ``changed`` hears of those of which
    ``dump`` may say something else."""

    def __init__(self, hub: Hub, router: Router, changed: Callable[[Session], object]) -> None:
        self._hub = hub
        self._router = router
        self._waiting: dict[Session, list[Will]] = {}
        self._left: dict[Session, Left] = {}
        self.changed = changed
        router.table[kinds.WILL] = self.leave

    def __len__(self) -> int:
        return len(self._waiting)

    def leave(self, session: Session, message: Message) -> None:
        """The session's will, in the place of another; without a name there is none any more."""
        self.changed(session)
        if not message.name:
            self._left.pop(session, None)
            self._hub.answer(session, message.seq)
            return
        self._hub.rule(message.name)
        permissions = session.identity.permissions
        if not permissions.allows("publish", message.name):
            raise permissions.denied("publish", f"no permission `publish` for channel {message.name}")
        most = self._hub.config.limits.will_bytes_max
        if kept_bytes(message) > most:
            raise errors.LimitExceeded(f"a will may have at most {most} bytes (limits.will_bytes_max)")
        fields = dict(message.fields or ())
        delay_ms = fields.pop(kinds.DELAY_MS, None)
        will = Message(kinds.PUBLISH, message.name, message.body, message.codec, message.flags, 0, fields or None)
        self._left[session] = (math.inf if delay_ms is None else delay_ms / 1000, will)
        self._hub.answer(session, message.seq)

    def left(self, session: Session) -> None:
        """The client of relay's protocol has said goodbye."""
        if self._left.pop(session, None) is not None:
            self.back(session)

    def check(self, identity: Identity, peer: IPeer) -> None:
        """What the client of another protocol leaves with its hello has to be allowed. Raises ``Denied``."""
        for _, message in peer.machine.last_words() if peer.machine is not None else ():
            if not identity.permissions.allows("publish", message.name):
                raise identity.permissions.denied("publish", f"no permission `publish` for the will to {message.name}")

    def lost(self, session: Session, peer: IPeer) -> None:
        """The connection of ``session`` over ``peer`` is gone, or another takes its place."""
        self.changed(session)
        for delay_s, message in self._words(session, peer):
            if delay_s <= 0:
                self._publish(session, message)
            else:
                self._wait(session, message, delay_s)

    def _words(self, session: Session, peer: IPeer) -> Iterable[tuple[float, Message]]:
        if peer.machine is not None:
            return peer.machine.last_words()
        will = self._left.get(session)
        return () if will is None else (will,)

    def _wait(self, session: Session, message: Message, delay_s: float) -> None:
        will = Will(self, session, message, self._hub.wall() + delay_s)
        self._waiting.setdefault(session, []).append(will)
        self.changed(session)
        if delay_s < DELAY_S_MAX:
            self._hub.wheel.add(will, delay_s)

    def dump(self, session: Session) -> list[tuple[float, float, Message]]:
        """What ``session`` has left: delay, and when it is due if its client is lost already, else 0."""
        if session.peer is None:
            return [(0.0, each.due_at, each.message) for each in self._waiting.get(session, ())]
        return [(delay_s, 0.0, message) for delay_s, message in self._words(session, session.peer)]

    def restore(self, session: Session, delay_s: float, due_at: float, message: Message) -> None:
        """``session`` is one of an earlier life of the node, where it had left this. Who was connected then gets as
        long to come back as after a lost connection."""
        if due_at:
            self._wait(session, message, max(due_at - self._hub.wall(), 0.0))
        else:
            self._wait(session, message, max(delay_s, self._hub.config.timing.resume_window_s))

    def back(self, session: Session) -> None:
        """Its client is here again: what still waits is void."""
        self.changed(session)
        for will in self._waiting.pop(session, ()):
            will.cancel()

    def hand_over(self, session: Session) -> tuple[Left | None, list[Left]]:
        """The session goes on at another node: what its client has left, and what waits, with when it is due."""
        self.changed(session)
        waiting = self._waiting.pop(session, [])
        for will in waiting:
            will.cancel()
        return self._left.pop(session, None), [(will.due_at, will.message) for will in waiting]

    def take_over(self, session: Session, left: Left | None, waiting: Iterable[Left]) -> None:
        """It comes from there."""
        if left is not None:
            self._left[session] = left
        for due_at, message in waiting:
            self._wait(session, message, max(due_at - self._hub.wall(), 0.0))

    def ended(self, session: Session) -> None:
        """The session is about to end: nothing waits any longer."""
        self.changed(session)
        self._left.pop(session, None)
        for will in self._waiting.pop(session, ()):
            will.cancel()
            self._publish(session, will.message)

    def due(self, will: Will) -> None:
        """Publish one whose delay is over."""
        waiting = self._waiting[will.session]
        waiting.remove(will)
        if not waiting:
            del self._waiting[will.session]
        self.changed(will.session)
        if will.session.stored is not None:
            will.session.stored.names_changed()
        self._publish(will.session, will.message)

    def _publish(self, session: Session, message: Message) -> None:
        try:
            self._router.table[kinds.PUBLISH](session, message)
        except errors.RelayError as error:
            self._hub.metrics.errors[error.label] += 1
        except Exception:  # noqa: BLE001 - our mistake: the session has to end all the same
            log.failure("publishing what {session!r} has left", session=session)
