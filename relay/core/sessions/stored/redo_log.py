"""Closes the gap between the write of a durable history and the write of the sessions in the same SQLite file.

    first transaction:    the publications in their histories, and a *redo record* with a copy of them
    second transaction:   the sessions that have received them, and the deletion of that record

A record that is found at start-up therefore holds exactly what the stored sessions have missed, and is delivered to
them before any client connects. A publisher's retry could not do that, because the history takes it for a duplicate.

A record also names the shared subscriptions that had only stored members. Any other one is left out, because a member
that is not stored may have received the publication. The process that has the store delivers to the named groups
itself, even for a publisher on another worker, so that those deliveries are in the second transaction too.

A record has the form of a stored session of an unknown protocol. Clusters and Redis use ``positions`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

import msgspec
from twisted.logger import Logger

from relay.core.channels.event_filters import is_from, select_receivers
from relay.core.channels.histories import PendingPublish, event_of
from relay.interfaces.records import _REDO_RECORD, HistoryAppend, Publication, SessionChange, StoredSession, _RedoWrite
from relay.wire import kinds
from relay.wire.binary import frame_flags

if TYPE_CHECKING:
    from relay.core.channels.shared_subscriptions import SharedSubscriptions
    from relay.core.hub import Hub

log = Logger()

PART: Final = "publications"
GROUPS_PART: Final = "groups"
"""The name of an optional part, which lists the shared subscriptions of each publication."""

Entry = tuple[str, str, Publication]
"""A publication, after its realm and epoch."""

_decode_entries: Final = msgspec.msgpack.Decoder(list[Entry]).decode
_decode_groups: Final = msgspec.msgpack.Decoder(list[tuple[str, ...]]).decode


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

    def __init__(
        self,
        hub: Hub,
        groups: SharedSubscriptions,
        allocate_number: Callable[[], int],
        open_batch: Callable[[], object],
    ) -> None:
        self._hub = hub
        self._groups = groups
        self._allocate_number = allocate_number
        self._open_batch = open_batch
        self.queued_count = 0
        self.delivered: set[int] = set()

    def plan(self, batch: Sequence[HistoryAppend]) -> _RedoWrite | None:
        """Return what to write together with ``batch``, or None if no stored session would keep any of it."""
        subscriptions = self._hub.stored_subscriptions
        if not subscriptions.counts:
            return None
        matching = [append for append in batch if subscriptions.matches(append.realm, append.channel)]
        if len(self._groups):
            self._assign_groups(matching)  # Unreliable publications take the same way, so that they keep their order.
        appends = [append for append in matching if _is_reliable(append)]
        if not appends:
            return None
        number = self._allocate_number()
        return _RedoWrite(
            partial(_build_record, number, appends), partial(self._delete_after_delivery, number, appends)
        )

    def _assign_groups(self, appends: Sequence[HistoryAppend]) -> None:
        find_groups = cache(self._groups.find_stored_groups)
        for append in appends:
            # The node that has forwarded a publication chooses the members by itself.
            is_forwarded = isinstance(append.context, PendingPublish) and append.context.arrived
            if not is_forwarded:
                append.stored_groups = find_groups(append.realm, append.channel)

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
            entries = _decode_entries(record.parts[PART])
            groups = _decode_groups(record.parts[GROUPS_PART]) if GROUPS_PART in record.parts else [()] * len(entries)
            for entry, group_names in zip(entries, groups, strict=True):
                self._deliver(*entry, group_names)
        self._delete(record.number)

    def _deliver(self, realm_name: str, epoch: str, publication: Publication, group_names: Sequence[str]) -> None:
        hub = self._hub
        realm = hub.realms.get(realm_name)
        now_ms = int(hub.unix_time() * 1000)
        if realm is None or 0 < publication.expires_ms <= now_ms:
            return

        event = event_of(publication, epoch, now_ms)
        assert event.fields is not None
        if publication.retained:
            event.fields[kinds.KEPT] = True
        no_echo = bool(event.flags & kinds.NO_ECHO)
        receivers = select_receivers(realm, event, None, None, skip_publisher=no_echo)
        if no_echo:
            receivers = [session for session in receivers if not is_from(event, session)]
        hub.deliver_accepted(event, receivers, None, None)
        self._groups.deliver_to_stored_groups(realm_name, event, group_names)


def _is_reliable(append: HistoryAppend) -> bool:
    return any(not frame_flags(frame) & kinds.UNRELIABLE for frame in (append.frame, *append.more))


def _build_record(number: int, appends: Sequence[HistoryAppend]) -> list[SessionChange]:
    """Return the change that records the new publications among ``appends``. This runs in the writer thread."""
    entries: list[Entry] = []
    groups: list[tuple[str, ...]] = []
    for run in appends:
        for append in run.split():
            if append.error is None and not append.repeated and _is_reliable(append):
                publication = Publication(append.offset, append.at_ms, append.expires_ms, append.frame, append.retained)
                entries.append((append.realm, append.epoch, publication))
                groups.append(append.stored_groups)
    if not entries:
        return []

    parts = {PART: msgspec.msgpack.encode(entries)}
    if any(groups):
        parts[GROUPS_PART] = msgspec.msgpack.encode(groups)
    return [SessionChange(number, (_REDO_RECORD, "", "", ""), parts)]
