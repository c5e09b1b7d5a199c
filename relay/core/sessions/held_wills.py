"""Holds the wills that fall due just after this process was paused, until it knows whether they are outdated.

A process that wakes finds its clients' connections closed before it learns what has happened in the meantime. Another
node may have published their wills already, and the clients may be connected elsewhere. Such a will is discarded.

    due ─▶ held ─▶ the links are back ─▶ the store names the holder ─▶ the peers report births ─▶ published

Each wait is bounded, and a will is published if there is no answer. Only wills that belong to a device are held, and
only where the nodes share their sessions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
from twisted.internet.defer import Deferred

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.births import Births
    from relay.core.sessions.replication import ReplicatedSessions
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

POLL_S: Final = 0.25
POLLS_MAX: Final = 16
"""Limits the wait for the links. It is not a deadline, because a second pause would use that up."""
STORE_S_MAX: Final = 3.0


@attrs.define(eq=False)
class HeldWill:
    """A will that has been held since the reactor time ``since_s``. ``verdict`` gets whether to publish it."""

    session: Session
    message: Message
    since_s: float
    verdict: Deferred[bool] = attrs.Factory(Deferred)


class HeldWills:
    """Decides whether to publish each held will. ``session in held_wills`` is true while it has an undecided one.

    Args:
        changed: Called with a session once its last will has been decided.
        find_replicated: Returns the sessions that this node shares with others, or None if there is no shared store.
    """

    def __init__(
        self,
        hub: Hub,
        births: Births,
        changed: Callable[[Session], object],
        find_replicated: Callable[[], ReplicatedSessions | None],
    ) -> None:
        self._hub = hub
        self._births = births
        self._changed = changed
        self._find_replicated = find_replicated
        self._undecided: dict[Session, list[HeldWill]] = {}
        self._waiting_for_links: list[HeldWill] = []

    def __contains__(self, session: Session) -> bool:
        return session in self._undecided

    def messages_of(self, session: Session) -> list[Message]:
        """Return the session's undecided wills."""
        return [will.message for will in self._undecided.get(session, ())]

    def applies_to(self, session: Session) -> bool:
        """Return whether a will of ``session`` that is due now must be held."""
        if not session.device or self._find_replicated() is None:
            return False
        return bool(self._waiting_for_links) or session in self or self._was_paused()

    def hold(self, session: Session, message: Message) -> Deferred[bool]:
        """Hold a will. The result is whether to publish it."""
        will = HeldWill(session, message, self._hub.clock.seconds())
        if not self._waiting_for_links:
            self._hub.wheel.call_later(POLL_S, partial(self._poll_links, POLLS_MAX))
        self._waiting_for_links.append(will)
        self._undecided.setdefault(session, []).append(will)
        return will.verdict

    def discard(self, session: Session) -> None:
        """Discard the held wills of a session that another node has taken over."""
        for will in self._undecided.pop(session, ()):
            will.verdict.callback(False)

    def _was_paused(self) -> bool:
        return self._hub.remote_nodes is not None and self._hub.remote_nodes.was_paused()

    def _poll_links(self, polls_left: int) -> None:
        reachability = self._hub.reachability
        is_linked = reachability is None or not reachability.count_unreachable()
        if polls_left and (self._was_paused() or not is_linked):
            self._hub.wheel.call_later(POLL_S, partial(self._poll_links, polls_left - 1))
            return

        wills = self._waiting_for_links
        self._waiting_for_links = []
        replicated = self._find_replicated()
        assert replicated is not None
        checked = replicated.check_owners({will.session: None for will in wills if will.session in self})
        checked.addTimeout(STORE_S_MAX, self._hub.clock, onTimeoutCancel=lambda failure, timeout_s: None)
        checked.addCallback(lambda _: self._check_births(wills))

    def _check_births(self, wills: Iterable[HeldWill]) -> None:
        for will in wills:
            session = will.session
            self._births.check(session, will.message, will.since_s, partial(self._decide, will), session.device)

    def _decide(self, will: HeldWill, is_outdated: bool) -> None:
        undecided = self._undecided.get(will.session, [])
        if will not in undecided:
            return
        undecided.remove(will)
        if not undecided:
            del self._undecided[will.session]
            self._changed(will.session)
        will.verdict.callback(not is_outdated)
