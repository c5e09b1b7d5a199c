"""The table of open lifecycle events. It is stored as a queue in the same store as the webhooks' outboxes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay.bridges.outbox.outbox import LOAD_MAX, RELOAD_S, event_of
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.lifecycle_subjects import Subject, subject_of
from relay.core.outbox_store import ISharedOutboxStore, OutboxStore
from relay.core.queues.registry import WEBHOOKS
from relay.errors import RelayError
from relay.interfaces.records import ACKED, QueueItem, QueuePut, QueueSettlement, is_end
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub

log = Logger()

REALM: Final = "\x1flifecycle"
"""The realm of the queue. No webhook can have it, because its name has a control character."""
QUEUE: Final = f"{WEBHOOKS}open"
CLOSED_QUEUE: Final = f"{WEBHOOKS}closed"
"""The queue of a second table, whose events an audit has closed. Each has its counterpart as ``json``."""
EVENTS_MAX: Final = 1_000_000
WRITES_PER_TICK: Final = 5000


class OpenEvent(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An event whose counterpart has not been sent. ``json`` is its encoded ``LifecycleEvent``."""

    id: str
    subject: Subject
    json: bytes

    @classmethod
    def of(cls, event_id: str, event: LifecycleEvent) -> OpenEvent:
        """Create the record of an event."""
        return cls(event_id, subject_of(event), msgspec.json.encode(event))

    def decode(self) -> LifecycleEvent:
        """Return the event."""
        return msgspec.json.decode(self.json, type=LifecycleEvent)


class OpenEventTable:
    """Holds the open events of all nodes.

    Args:
        on_loaded: Called with each event that an earlier run or a lost node has stored. The event is deleted from the
            store unless it is in the table afterwards.
    """

    def __init__(
        self, hub: Hub, store: OutboxStore, on_loaded: Callable[[OpenEvent], object], queue: str = QUEUE
    ) -> None:
        self.by_id: dict[str, OpenEvent] = {}
        self.by_subject: dict[Subject, list[OpenEvent]] = {}
        self._hub = hub
        self._store = store
        self._queue = queue
        self._on_loaded = on_loaded
        self._row_numbers: dict[str, int] = {}
        self._unwritten: list[OpenEvent] = []
        self._background_writes: set[str] = set()
        self._obsolete_rows: list[int] = []
        self._deletable_rows: list[int] = []
        self._is_stopped = False
        self._log_throttle = LogThrottle(hub.clock, period_s=60.0)

    def start(self) -> None:
        """Load the stored events."""
        self._load(after=0)
        if ISharedOutboxStore.providedBy(self._store):
            self._store.offer_orphans(REALM, self._queue, self._load_row)

    def stop(self) -> None:
        """Make the final writes. The outboxes must have made theirs."""
        self._write()
        self._delete_rows(self._deletable_rows + self._obsolete_rows)
        self._is_stopped = True

    def add(self, event: OpenEvent) -> None:
        """Add an event in memory, unless it is known or the table is full."""
        if event.id in self.by_id:
            return
        if len(self.by_id) >= EVENTS_MAX:
            self._warn(f"there are more than {EVENTS_MAX} of them")
            return
        self.by_id[event.id] = event
        self.by_subject.setdefault(event.subject, []).append(event)

    def remove(self, event_id: str) -> None:
        """Remove an event, if it is known."""
        event = self.by_id.pop(event_id, None)
        if event is None:
            return
        self.by_subject[event.subject].remove(event)
        if not self.by_subject[event.subject]:
            del self.by_subject[event.subject]
        self._background_writes.discard(event_id)
        if event_id in self._row_numbers:
            self._obsolete_rows.append(self._row_numbers.pop(event_id))

    def store(self, event: OpenEvent) -> None:
        """Write an event in the next reactor iteration."""
        if not self._unwritten:
            self._hub.clock.callLater(0, self._write)
        self._unwritten.append(event)

    def store_all(self) -> None:
        """Gradually write the events that only other nodes have stored."""
        self._background_writes = self.by_id.keys() - self._row_numbers.keys()

    def tick(self) -> None:
        """Make the background writes. A row is deleted a tick late, so that its counterpart is stored first."""
        for _ in range(min(WRITES_PER_TICK, len(self._background_writes))):
            self.store(self.by_id[self._background_writes.pop()])
        self._delete_rows(self._deletable_rows)
        self._deletable_rows = self._obsolete_rows
        self._obsolete_rows = []

    def _write(self) -> None:
        now_ms = int(self._hub.unix_time() * 1000)
        batch = []
        for event in self._unwritten:
            frame = encode_frame(Message(kinds.PUSH, body=msgspec.msgpack.encode(event), codec=kinds.MSGPACK))
            batch.append(QueuePut(REALM, self._queue, frame, now_ms, context=event.id))
        self._unwritten = []
        if batch and not self._is_stopped:
            self._store.put(batch, self._written)

    def _written(self, batch: Sequence[QueuePut]) -> None:
        for put in batch:
            if put.error is None:
                self._record_row(put.context, put.number)
            elif put.context in self.by_id:
                self._warn(str(put.error))
                self._background_writes.add(put.context)

    def _record_row(self, event_id: str, number: int) -> None:
        if event_id in self.by_id:
            self._row_numbers.setdefault(event_id, number)
        if self._row_numbers.get(event_id) != number:
            self._obsolete_rows.append(number)

    def _delete_rows(self, numbers: list[int]) -> None:
        # A row that remains after a failure causes only a duplicate of its counterpart.
        if numbers:
            self._store.settle([QueueSettlement(REALM, self._queue, number, ACKED) for number in numbers], None)

    def _load(self, after: int) -> None:
        if not self._is_stopped:
            self._store.load(REALM, self._queue, after, LOAD_MAX, dead=False, done=partial(self._page_loaded, after))

    def _page_loaded(self, after: int, rows: Sequence[QueueItem] | RelayError) -> None:
        if isinstance(rows, RelayError):
            self._warn(str(rows))
            self._hub.wheel.call_later(RELOAD_S, partial(self._load, after))
            return
        for row in rows:
            self._load_row(row)
        if not is_end(rows, LOAD_MAX):
            self._hub.clock.callLater(0, self._load, rows[-1].number)

    def _load_row(self, row: QueueItem) -> bool:
        """Take over a stored event. Return False if that is no longer possible."""
        if self._is_stopped:
            return False
        try:
            event = msgspec.msgpack.decode(event_of(row), type=OpenEvent)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            self._warn(f"a stored one is damaged: {error}")
            self._obsolete_rows.append(row.number)
        else:
            self._on_loaded(event)
            self._record_row(event.id, row.number)
        return True

    def _warn(self, reason: str) -> None:
        if self._log_throttle.check("table") is not None:
            log.warn("some webhook events may get no counterpart after a restart: {reason}", reason=reason)
