"""Accesses the shared table in batches, and keeps outgoing records in order meanwhile.

A *round* collects reads and writes until the end of the reactor iteration, or while the previous round is in flight.
Its callbacks run when it and all earlier rounds have finished.

While any round is unfinished, the batcher's records wait among those callbacks. A record therefore never overtakes a
message whose receivers are being looked up, or a subscription that is being written.

A round that has nothing but records is handed to ``forwarding`` if possible, and its callbacks are then not needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay.core.internode.lookups import Listings, SharedNameTable
from relay.internode.batcher import PostponedRecord, RecordBatcher
from relay.internode.interest import Key
from relay.internode.lookups.forwarding import NamedRecord, Outgoing, RoundForwarder
from relay.util.timer_wheel import TimerWheel

log = Logger()

TICK_S: Final = 0.1
TIMEOUT_TICKS: Final = 5
"""The timeout is counted in ticks, so that one long reactor iteration does not expire a round."""

OnListings = Callable[[Listings], object]


class _Round:
    __slots__ = (
        "callbacks",
        "deadline_tick",
        "late_listings",
        "late_reads",
        "listings",
        "outgoing",
        "pending_count",
        "reads",
        "writes",
    )

    def __init__(self) -> None:
        self.deadline_tick = 0
        self.writes: dict[Key, int] = {}
        self.reads: set[Key] = set()
        self.callbacks: list[OnListings] = []
        self.outgoing: list[Outgoing] = []
        """The records of those callbacks that do nothing but send them."""
        self.listings = Listings()
        self.late_reads: set[Key] = set()
        self.late_listings: Listings | None = None
        self.pending_count = 0


class LookupRounds:
    """The unfinished rounds. ``on_progress`` is called whenever ``is_listed`` may have changed.

    Attributes:
        store_flushers: Functions that return a Deferred for the writes that ``read_after_stores`` waits for.
    """

    def __init__(
        self,
        table: SharedNameTable,
        forwarder: RoundForwarder,
        batcher: RecordBatcher,
        wheel: TimerWheel,
        at_turn_end: Callable[[Callable[[], None]], object],
        on_progress: Callable[[], object],
    ) -> None:
        self.store_flushers: list[Callable[[], Deferred[Any]]] = []
        self._table = table
        self._forwarder = forwarder
        self._batcher = batcher
        self._wheel = wheel
        self._at_turn_end = at_turn_end
        self._on_progress = on_progress
        self._rounds: deque[_Round] = deque()
        self._open_round: _Round | None = None
        self._overdue_writes: set[_Round] = set()
        self._tick_count = 0
        self._is_ticking = False
        self._is_releasing = False

    @property
    def is_listed(self) -> bool:
        """Whether the table has the writes of all rounds whose callbacks have run."""
        return self._table.has_all_names and not self._overdue_writes

    def write(self, key: Key, flags: int) -> None:
        """Replace this process's flags for a name."""
        current = self._open_round or self._open()
        current.writes[key] = flags

    def read(self, key: Key, callback: OnListings) -> None:
        """Look a name up. If this round also writes it, the two happen atomically."""
        current = self._open_round or self._open()
        current.reads.add(key)
        current.callbacks.append(callback)

    def route(self, named: NamedRecord, send: OnListings) -> None:
        """Have a record forwarded to its receivers, or else look its name up and call ``send``."""
        current = self._open_round or self._open()
        current.reads.add(named.key)
        current.callbacks.append(send)
        current.outgoing.append(named)

    def read_after_stores(self, key: Key, callback: OnListings) -> None:
        """Look a name up only after the last values so far have been stored."""
        current = self._open_round or self._open()
        listings = current.late_listings = current.late_listings or Listings()
        current.late_reads.add(key)
        current.callbacks.append(lambda _: callback(listings))

    def wait_for(self, operation: Deferred[Any]) -> None:
        """Make the current round wait for another operation too."""
        self._add_operation(self._open_round or self._open(), operation)

    def when_finished(self, function: Callable[[], object]) -> None:
        """Call ``function`` after all the callbacks so far."""
        if self._rounds:
            self._rounds[-1].callbacks.append(lambda listings: function())
        else:
            function()

    def _postpone(self, postponed: PostponedRecord) -> None:
        latest = self._rounds[-1]
        latest.callbacks.append(lambda listings: self._batcher.send_postponed(postponed))
        latest.outgoing.append(postponed)

    def _open(self) -> _Round:
        current = self._open_round = _Round()
        self._rounds.append(current)
        self._batcher.start_postponing(self._postpone)
        if len(self._rounds) == 1:
            self._at_turn_end(self._submit)
        self._schedule_tick()
        return current

    def _submit(self) -> None:
        current = self._open_round
        if current is None:
            return
        current.deadline_tick = self._tick_count + TIMEOUT_TICKS + 1
        try:
            for operation in self._forward(current) or self._table.access(
                current.writes, current.reads, current.listings
            ):
                self._add_operation(current, operation)
            if current.late_listings is not None:
                late_read = self._read_late(current.late_reads, current.late_listings)
                self._add_operation(current, Deferred.fromCoroutine(late_read))
        finally:
            self._open_round = None
        self._release()

    def _forward(self, current: _Round) -> list[Deferred[Any]]:
        """Forward the records of a round, if they have nothing to wait for. Return the operation, or an empty list."""
        if current is not self._rounds[0] or current.writes or current.pending_count or not current.reads:
            return []
        self._batcher.flush()  # Earlier records go first. This also adds the counts that are due to the round.
        count = len(current.outgoing)
        if count != len(current.callbacks):
            return []
        operation = self._forwarder.forward(current.outgoing[:count])
        if operation is None:
            return []
        del current.callbacks[:count]
        return [operation]

    async def _read_late(self, keys: set[Key], results: Listings) -> None:
        for flush in self.store_flushers:
            await flush()
        await gatherResults(self._table.access(writes={}, reads=keys, results=results))

    def _add_operation(self, owner: _Round, operation: Deferred[Any]) -> None:
        def finished(result: object) -> object:
            owner.pending_count -= 1
            if not owner.pending_count and owner is not self._open_round:
                self._overdue_writes.discard(owner)
                self._release()
            return result

        owner.pending_count += 1
        operation.addBoth(finished)

    def _release(self) -> None:
        """Run the callbacks of the oldest rounds, as far as those have finished or timed out."""
        if self._is_releasing:
            return
        self._is_releasing = True
        while self._rounds and self._rounds[0] is not self._open_round:
            oldest = self._rounds[0]
            if oldest.pending_count:
                if self._tick_count < oldest.deadline_tick:
                    break
                if oldest.writes:
                    self._overdue_writes.add(oldest)
            # Before the callbacks: if a write has failed, they must not confirm a subscription until the peers know
            # that this process is unlisted.
            self._on_progress()
            self._run_callbacks(oldest)
            # After the callbacks, so that what they send cannot overtake the rest of this round.
            self._rounds.popleft()

        self._is_releasing = False
        if not self._rounds:
            self._batcher.stop_postponing()
        elif self._rounds[0] is self._open_round:
            self._at_turn_end(self._submit)

    def _run_callbacks(self, finished: _Round) -> None:
        for callback in finished.callbacks:  # A callback may append further ones.
            try:
                callback(finished.listings)
            except Exception:  # noqa: BLE001 - a bug in one callback must not block the messages after it
                log.failure("routing a message to other nodes failed")
        finished.callbacks.clear()

    def _schedule_tick(self) -> None:
        if self._rounds and not self._is_ticking:
            self._is_ticking = True
            self._wheel.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        self._tick_count += 1
        self._submit()  # A slow round must not delay the start of the next one for long.
        self._release()
        self._schedule_tick()
