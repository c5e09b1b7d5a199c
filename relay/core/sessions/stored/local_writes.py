"""Follows the writes of sessions to a node's own store, on behalf of the publishers that wait for them.

A session whose write has failed is *unstored* until it has been rewritten as a whole. While there is one, every wait
fails, because a publisher may be repeating, with an idempotency key, a publication that only this session has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from relay.core.authorization import subscription_request
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.persistence import PersistentSession
    from relay.core.sessions.stored.subscriptions import OnStored
    from relay.errors import RelayError
    from relay.interfaces.records import SessionChange
    from relay.util.timer_wheel import TimerCall

RETRY_S: Final = 1.0
REWRITTEN_AT_ONCE_MAX: Final = 512


class LocalSessionWrites:
    """Implements ``SessionWrites`` in the process that has the store, and fills ``Hub.stored_subscriptions``.

    Attributes:
        is_replying: Whether the replies that have waited for a batch are being sent.
    """

    def __init__(self, hub: Hub, sessions: SessionManager) -> None:
        self._hub = hub
        self._sessions = sessions
        self.is_replying = False
        self._names: dict[Session, tuple[str, ...]] = {}
        self._opened_batch = 0
        self._finished_batch = 0
        self._waiting: deque[tuple[int, OnStored]] = deque()
        self._unstored: dict[PersistentSession, int] = {}
        """The number of each unstored session's last failed batch."""
        self._error: RelayError | None = None
        self._unconfirmed_publishers: set[Session] = set()
        self._rewrite_count = 1
        self._retry_timer: TimerCall | None = None

    def set_subscriptions(self, session: Session, names: tuple[str, ...]) -> None:
        """Record the subscriptions of a stored session. Pass none when it is no longer stored."""
        previous = self._names.pop(session, ())
        if names:
            self._names[session] = names
        if names == previous:
            return
        table = self._hub.stored_subscriptions
        for name in set(names).difference(previous):
            table.add(session.realm.name, subscription_request(name).name)
        for name in set(previous).difference(names):
            table.remove(session.realm.name, subscription_request(name).name)

    def when_stored(self, callback: OnStored) -> None:
        """Call ``callback`` once the batches so far have finished."""
        if self._finished_batch == self._opened_batch:
            callback(self._error)
        else:
            self._waiting.append((self._opened_batch, callback))

    def disconnect_unless_stored(self, publisher: Session, *, is_exactly_once: bool) -> bool:
        """Let a stored session have its reply now, because its output waits for the write anyway.

        Its record of an exactly-once publication is then in the same batch as the deliveries, so that a crash cannot
        keep one without the other.
        """
        if publisher.persistent is None:
            return False
        self.when_stored(partial(self._disconnect_on_error, publisher, is_exactly_once))
        return True

    def _disconnect_on_error(self, publisher: Session, is_exactly_once: bool, error: RelayError | None) -> None:
        if error is None:
            return
        if is_exactly_once:
            # Its adapter acknowledges a retransmission without asking the core, so the client cannot return yet.
            self._unconfirmed_publishers.add(publisher)
        self._disconnect(publisher)

    def _disconnect(self, publisher: Session) -> None:
        connection = self._sessions.connections.get(publisher)
        if connection is not None:
            connection.close(kinds.UNAVAILABLE, f"a publication cannot be stored: {self._error}")

    def on_batch_opened(self, number: int) -> None:
        """Record that there are changes which the batch ``number`` will write."""
        self._opened_batch = number

    def on_batch_written(
        self, number: int, changes: Mapping[PersistentSession, SessionChange], error: RelayError | None
    ) -> None:
        """Answer the publishers that wait for a batch. Call this while the batch's output is still held back."""
        self._finished_batch = max(self._finished_batch, number)  # An overloaded store rejects batches early.
        if error is not None or self._error is not None:
            self._update_unstored(number, changes, error)

        self.is_replying = True
        try:
            while self._waiting and self._waiting[0][0] <= number:
                _, callback = self._waiting.popleft()
                callback(self._error)
        finally:
            self.is_replying = False

    def _update_unstored(
        self, number: int, changes: Mapping[PersistentSession, SessionChange], error: RelayError | None
    ) -> None:
        for stored, change in changes.items():
            failed_batch = self._unstored.get(stored, 0)
            if error is not None:
                self._unstored[stored] = max(number, failed_batch)
            elif (change.ended or change.owner is not None) and number > failed_batch:
                self._unstored.pop(stored, None)
            if change.ended:
                self._unconfirmed_publishers.discard(stored.session)

        if not self._unstored:
            self._error = None
            self._unconfirmed_publishers.clear()
            return

        self._error = error or self._error
        for stored in changes:
            if stored.session in self._unconfirmed_publishers:
                self._disconnect(stored.session)

        # A rewrite encodes all of a session's messages, so a failing store is tried with only one.
        self._rewrite_count = 1 if error is not None else min(2 * self._rewrite_count, REWRITTEN_AT_ONCE_MAX)
        if self._retry_timer is None:
            self._retry_timer = self._hub.wheel.call_later(0 if error is None else RETRY_S, self._rewrite_some)

    def _rewrite_some(self) -> None:
        self._retry_timer = None
        for stored in list(islice(self._unstored, self._rewrite_count)):
            stored.rewrite()
