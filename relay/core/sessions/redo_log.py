"""Closes the gap between the write of a durable history and the write of the sessions in the same SQLite file.

    first transaction:    the publications in their histories, and a *redo record* with a copy of them
    second transaction:   the sessions that have received them, and the deletion of that record

A record that is found at start-up therefore holds exactly what the stored sessions have missed, and is delivered to
them before any client connects. A publisher's retry could not do that, because the history takes it for a duplicate.

A record has the form of a stored session of an unknown protocol. An earlier version of relay deletes it when it starts,
so a record is never out of date. Clusters and Redis use ``positions`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

import msgspec
from twisted.logger import Logger

from relay.core.channels.event_filters import is_from, select_receivers
from relay.core.channels.histories import event_of
from relay.interfaces.records import _REDO_RECORD, HistoryAppend, Publication, SessionChange, StoredSession, _RedoWrite
from relay.wire import kinds
from relay.wire.binary import frame_flags

if TYPE_CHECKING:
    from relay.core.hub import Hub

log = Logger(namespace="relay.core.stored_sessions")

PART: Final = "publications"

Entry = tuple[str, str, Publication]
"""A publication, after its realm and epoch."""

_decode_entries: Final = msgspec.msgpack.Decoder(list[Entry]).decode


@runtime_checkable
class RedoStore(Protocol):
    """An ``ISessionStore`` that can write in the transactions of the durable histories."""

    plan_redo: Callable[[Sequence[HistoryAppend]], _RedoWrite | None]


class RedoLog:
    """Creates, deletes and replays a node's redo records.

    Args:
        allocate_number: Returns an unused session number.
        open_batch: Makes sure that a batch of session changes will be written.

    Attributes:
        queued_count: The number of records whose publications are in the fan-out queue, perhaps partly delivered.
        delivered: The numbers of the records to delete. Every batch of session changes must delete them all, until one
            has succeeded. Otherwise, a crash could leave both a delivery and its record.
    """

    def __init__(self, hub: Hub, allocate_number: Callable[[], int], open_batch: Callable[[], object]) -> None:
        self._hub = hub
        self._allocate_number = allocate_number
        self._open_batch = open_batch
        self.queued_count = 0
        self.delivered: set[int] = set()

    def plan(self, batch: Sequence[HistoryAppend]) -> _RedoWrite | None:
        """Return what to write together with ``batch``, or None if no stored session would keep any of it."""
        subscriptions = self._hub.stored_subscriptions
        if not subscriptions.counts:
            return None
        appends = [
            append for append in batch if subscriptions.matches(append.realm, append.channel) and _is_reliable(append)
        ]
        if not appends:
            return None
        number = self._allocate_number()
        return _RedoWrite(
            partial(_build_record, number, appends), partial(self._delete_after_delivery, number, appends)
        )

    def _delete_after_delivery(self, number: int, appends: Sequence[HistoryAppend]) -> None:
        if not any(append.offset and not append.repeated for append in appends):
            return  # Nothing new was stored, so there is no record.

        def delete() -> None:
            self.queued_count -= 1
            self._delete(number)

        self.queued_count += 1
        self._hub.fan_out.run(delete)

    def _delete(self, number: int) -> None:
        self.delivered.add(number)
        self._open_batch()

    def replay(self, record: StoredSession) -> None:
        """Deliver a record of the previous run to the restored sessions, and delete it."""
        with log.failuresHandled("delivering the last publications before a crash failed"):
            for entry in _decode_entries(record.parts[PART]):
                self._deliver(*entry)
        self._delete(record.number)

    def _deliver(self, realm_name: str, epoch: str, publication: Publication) -> None:
        hub = self._hub
        realm = hub.realms.get(realm_name)
        now_ms = int(hub.unix_time() * 1000)
        if realm is None or 0 < publication.expires_ms <= now_ms:
            return

        event = event_of(publication, epoch, now_ms)
        assert event.fields is not None
        if publication.retained:
            event.fields[kinds.KEPT] = True
        # Shared subscriptions are left out, because a member that is not stored may have received the event.
        receivers = select_receivers(realm, event, None, None)
        if event.flags & kinds.NO_ECHO:
            receivers = [session for session in receivers if not is_from(event, session)]
        hub.deliver_accepted(event, receivers, None, None)


def _is_reliable(append: HistoryAppend) -> bool:
    return any(not frame_flags(frame) & kinds.UNRELIABLE for frame in (append.frame, *append.more))


def _build_record(number: int, appends: Sequence[HistoryAppend]) -> list[SessionChange]:
    """Return the change that records the new publications among ``appends``. This runs in the writer thread."""
    entries: list[Entry] = []
    for run in appends:
        for append in run.split():
            if append.error is None and not append.repeated and _is_reliable(append):
                publication = Publication(append.offset, append.at_ms, append.expires_ms, append.frame, append.retained)
                entries.append((append.realm, append.epoch, publication))
    if not entries:
        return []
    return [SessionChange(number, (_REDO_RECORD, "", "", ""), {PART: msgspec.msgpack.encode(entries)})]
