"""Keeps a copy of the secondary workers' wills in worker 0, which publishes them if a worker crashes.

Worker 0 also stores those that must survive a crash of the whole node (``relay.core.sessions.wills.local``).
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from relay.core.internode.interfaces import PeerRequests
from relay.core.sessions.session import Session
from relay.core.sessions.stored.persistence import CORE_PART, WILLS_ONLY
from relay.core.sessions.wills.stored import WillCopy, create_placeholder, encode_wills
from relay.interfaces.records import StoredSession
from relay.node.core import CoreService
from relay.util.coroutines import defer_outcome, error_as_result

COPY_WILLS: Final = "wills"
AWAIT_WILLS: Final = "wills stored"

WillChange = tuple[str, WillCopy | None, float | None]
"""A session's ID, its wills if it has any, and the result of ``LocalWills.window_s``."""


class WillSender:
    """Sends a secondary worker's wills to worker 0. It is not used if a cluster or Redis stores them."""

    def __init__(self, core: CoreService, rpc: PeerRequests) -> None:
        self._hub = core.hub
        self._sessions = core.sessions
        self._rpc = rpc
        self._changed: dict[Session, None] = {}
        self._copied: set[Session] = set()
        self._sessions.persistence.will_observers.append(self._will_changed)
        self._sessions.wills.confirmations.is_enabled = True

    def _will_changed(self, session: Session) -> None:
        if not self._changed:
            self._hub.flusher.at_turn_end(self._send_changes)
        self._changed[session] = None

    def _send_changes(self) -> None:
        changed = self._changed
        self._changed = {}
        for session in changed:
            wills = encode_wills(self._sessions, session)
            if wills:
                self._copied.add(session)
                copy = session.realm.name, session.user, session.device, wills
                self._rpc.notify(0, COPY_WILLS, (session.id, copy, self._sessions.local_wills.window_s(session)))
            elif session in self._copied:
                self._copied.remove(session)
                self._rpc.notify(0, COPY_WILLS, (session.id, None, None))

        confirm = self._sessions.wills.confirmations.begin_write()
        if confirm is not None:
            self._rpc.call(0, AWAIT_WILLS, None, None).addErrback(error_as_result).addCallback(lambda _: confirm())


class WillKeeper:
    """Keeps the wills that ``WillSender`` sends to worker 0."""

    def __init__(self, core: CoreService, rpc: PeerRequests) -> None:
        self._hub = core.hub
        self._sessions = core.sessions
        self._copies_by_worker: defaultdict[int, dict[str, tuple[WillCopy, float | None]]] = defaultdict(dict)
        rpc.register_with_sender(COPY_WILLS, WillChange, self._copy_received)
        rpc.register(AWAIT_WILLS, None, lambda _: defer_outcome(self._sessions.local_wills.when_written))

    def _copy_received(self, worker: int, change: WillChange) -> None:
        session_id, copy, window_s = change
        self._sessions.local_wills.put(session_id, None if window_s is None else copy)
        if copy is None:
            self._copies_by_worker[worker].pop(session_id, None)
        else:
            self._copies_by_worker[worker][session_id] = copy, window_s

    def worker_exited(self, worker: int) -> None:
        """Take over the wills that a worker has left, except those of devices that have reconnected."""
        copies = self._copies_by_worker.pop(worker, {})
        other_copies = (copy for by_id in self._copies_by_worker.values() for copy, _ in by_id.values())
        devices_elsewhere = {(realm_name, user, device) for realm_name, user, device, _ in other_copies if device}
        for session_id, (copy, window_s) in copies.items():
            realm_name, user, device, wills = copy
            self._sessions.local_wills.put(session_id, None)
            realm = self._hub.realms.get(realm_name)
            is_here = realm is not None and (user, device) in realm.devices
            if is_here or (realm_name, user, device) in devices_elsewhere:
                continue
            record = StoredSession(
                0, WILLS_ONLY, realm_name, user, device, ends_ms=0, parts={CORE_PART: wills}, messages=[]
            )
            placeholder = create_placeholder(self._sessions, record)
            if window_s is not None:
                self._sessions.local_wills.track(placeholder, window_s)
            self._sessions.rights.review(placeholder)
