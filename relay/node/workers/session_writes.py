"""Lets publishers on every worker wait for the stored sessions, which the primary worker serves.

The primary worker sends the names to which those sessions subscribe. After a secondary worker has forwarded a
publication with such a name, it asks for the sync on the same link, so the request cannot overtake the publication.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.util.coroutines import defer_outcome, error_as_result

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session
    from relay.core.sessions.stored.subscriptions import OnStored
    from relay.errors import RelayError

NAMES: Final = "stored subscriptions"
WAIT: Final = "wait for sessions"
NAMES_PER_RECORD: Final = 1000

NameChanges = tuple[bool, list[tuple[str, str]]]
"""Whether the names were added or removed, and the names with their realms."""


class SessionWriteServer:
    """The primary worker's side."""

    def __init__(self, hub: Hub, rpc: PeerRequests) -> None:
        self._table = hub.stored_subscriptions
        self._rpc = rpc
        self._workers: set[int] = set()
        self._table.on_changed.append(self._send_change)
        rpc.register(WAIT, None, lambda _: defer_outcome(self._table.writes.when_stored))

    def worker_ready(self, worker: int) -> None:
        """Send all names to a worker that has started or returned."""
        self._workers.add(worker)
        names = list(self._table.counts)
        for start in range(0, len(names), NAMES_PER_RECORD):
            self._rpc.notify(worker, NAMES, (True, names[start : start + NAMES_PER_RECORD]))

    def worker_lost(self, worker: int) -> None:
        """Stop sending changes to a worker. A removal that it misses only makes it wait needlessly."""
        self._workers.discard(worker)

    def _send_change(self, realm: str, name: str, is_added: bool) -> None:
        for worker in self._workers:
            self._rpc.notify(worker, NAMES, (is_added, [(realm, name)]))


class RemoteSessionWrites:
    """Implements ``SessionWrites`` in a secondary worker, and fills its ``Hub.stored_subscriptions``."""

    def __init__(self, hub: Hub, rpc: PeerRequests) -> None:
        self._hub = hub
        self._rpc = rpc
        self._callbacks: list[OnStored] = []
        hub.stored_subscriptions.writes = self
        rpc.register(NAMES, NameChanges, self._apply_changes)

    def when_stored(self, callback: OnStored) -> None:
        """Ask the primary worker, with one request for all publications of this reactor iteration."""
        if not self._callbacks:
            self._hub.flusher.at_turn_end(self._send_request)
        self._callbacks.append(callback)

    def disconnect_unless_stored(self, publisher: Session, *, is_exactly_once: bool) -> bool:
        """Return False, because this worker holds back no output."""
        return False

    def _send_request(self) -> None:
        callbacks = self._callbacks
        self._callbacks = []

        def send() -> None:
            self._rpc.call(0, WAIT, None, None).addErrback(error_as_result).addCallback(report)

        def report(error: RelayError | None) -> None:
            for callback in callbacks:
                callback(error)

        assert self._hub.remote_nodes is not None
        self._hub.remote_nodes.when_routed(send)

    def _apply_changes(self, changes: NameChanges) -> None:
        table = self._hub.stored_subscriptions
        is_added, names = changes
        for key in names:
            if is_added and key not in table.counts:
                table.add(*key)
            elif not is_added and key in table.counts:
                table.remove(*key)
