"""Schedules Python's cycle collector, which pauses the node while it runs.

relay's own work leaves no reference cycles, but an application's does: every httpx response is one, with its body.
Python counts objects and not bytes, and it scans every session whenever it looks for old garbage. A pause is
proportional to the number of objects that are scanned, so the node has three kinds of collection:

young
    Scans the objects of the last moments, after 5,000 new ones. They are also counted on a timer and after every 200
    closed connections or sessions, because Python's own count stays near zero while objects are being freed.
old
    Scans all objects that are not frozen (see ``gc.freeze``), chiefly when the process has grown by some megabytes. If
    many survive, they are frozen, like those of the start-up. Its pause therefore does not depend on the number of
    sessions, and memory that is in use is not scanned again and again.
full
    Scans the frozen objects too. Reference counting still frees those, so this is needed only for cycles that were in
    use when they were frozen. It runs when the process has grown by half in spite of the old collections, not counting
    the growth of relay's own sessions, tables and buffers.

This module is imported before the rest of relay, and must stay cheap to import.

``gc.get_objects`` does not list frozen objects, and an application's own ``gc.collect`` is a full collection.

Free-threaded Python has no generations, so even an idle node would spend much of its time there scanning its sessions.
"""

from __future__ import annotations

import gc
import time
from typing import TYPE_CHECKING, Final

from relay.util.beat import delay_to_beat
from relay.util.collection_pauses import CollectionKind, collection_pauses
from relay.util.malloc_trim import load_trim_function
from relay.util.process_limits import resident_bytes
from relay.util.young_objects import count_objects, young_objects

if TYPE_CHECKING:
    from collections.abc import Sized

    from twisted.internet.interfaces import IReactorTime

    from relay.node.process.data_size import DataSize

GC_THRESHOLDS: Final = (5_000, 1, 2_000)
"""The thresholds for the collector's three generations, as in ``gc.set_threshold``.

They are, in order:

1. The number of new objects after which the young generation is collected.
2. The number of young collections after which the middle generation is collected.
3. The number of middle collections after which a full collection may run, on a node without application code.
"""
CHECK_S: Final = 0.1
"""The interval between checks of the number of young objects, and of the size of the process."""
RESTING_CPU_S: Final = 0.01
"""A process rests until it has used this much processor time since its young objects were counted."""
RESTING_CHECK_S: Final = 0.25
"""Replaces ``CHECK_S`` while a node without application code rests. Only an application leaves garbage quickly."""
STARTUP_THRESHOLD: Final = 1_000_000
"""How many new objects trigger a collection during start-up. A default node creates only a fifth of this number."""
GROWTH_BYTES: Final = 16 << 20
"""The growth of the process that triggers an old collection, unless ``GROWTH_SHARE`` of its memory limit is less."""
GROWTH_SHARE: Final = 1 / 32
MIDDLE_COLLECTIONS_MAX: Final = 4
"""The number of middle collections that trigger an old one.

When new sessions replace frozen ones, the process does not grow, and they would pile up for one long collection.
"""
SWEEP_S: Final = 300.0
"""The interval of a collection that needs no trigger. It frees what a burst of work has left on a node that is idle."""
SURVIVORS_MAX: Final = 40_000
"""If more objects than this survive an old collection, they are frozen."""
FIRST_SURVIVORS_MAX: Final = 150_000
"""Replaces ``SURVIVORS_MAX`` until the first survivors are frozen, or the application leaves garbage frequently.

Python can only unfreeze everything, so that first step leads to full collections, which also scan the 170,000 objects
of the start-up. Until a node has about as many of its own, scanning those in each old collection is the shorter pause.
"""
SMALL_NODE_BYTES_MAX: Final = 16 << 20
"""A node whose sessions and tables take more does not wait for ``FIRST_SURVIVORS_MAX``.

One user of a new site cannot fill that much.
"""
FREQUENT_GARBAGE_S: Final = 2.0
"""If two collections within this time find garbage, their total cost matters more than the longest pause."""
SESSION_BYTES: Final = 48 << 10
"""The growth that a new session explains. A crowd that connects must not cause a scan of all its sessions."""
_OLDEST_GENERATION: Final = 2
_NEVER: Final = 2**31 - 1
_SCHEDULED_THRESHOLDS: Final = (*GC_THRESHOLDS[:2], _NEVER)
_PYTHON_THRESHOLDS: Final = gc.get_threshold()


def postpone_collections() -> None:
    """Avoid collections during start-up. They would take a fifth of the start-up time, and find almost no garbage."""
    gc.set_threshold(STARTUP_THRESHOLD)


def restore_automatic_collections() -> None:
    """Let Python schedule the collections again. A threshold that the application has chosen keeps its value."""
    thresholds = list(gc.get_threshold())
    for generation, scheduled in enumerate(_SCHEDULED_THRESHOLDS):
        if thresholds[generation] in (scheduled, STARTUP_THRESHOLD):
            thresholds[generation] = _PYTHON_THRESHOLDS[generation]
    gc.set_threshold(*thresholds)

    gc.callbacks[:] = [callback for callback in gc.callbacks if getattr(callback, "__module__", None) != __name__]
    young_objects.limit = 0


class CollectionScheduler:
    """Frees cyclic garbage in short pauses, in a process that the node owns.

    Args:
        sessions: The process's sessions.
        limit_bytes: The process's part of the memory that the node may use.
        has_application: Whether the node runs application code. Without any, a full collection is only a safeguard.
        data_size: Estimates the memory of relay's own tables and buffers.
    """

    def __init__(
        self, clock: IReactorTime, sessions: Sized, limit_bytes: int, has_application: bool, data_size: DataSize
    ) -> None:
        self._clock = clock
        self._sessions = sessions
        self._data_size = data_size
        self._limit_bytes = limit_bytes
        self._has_application = has_application
        self._growth_bytes = min(GROWTH_BYTES, limit_bytes * GROWTH_SHARE)
        self._trim_heap = load_trim_function()

        self._bytes_after_collection = resident_bytes()
        self._has_frozen_survivors = False
        self._is_next_sweep_full = False
        self._survivors_max = FIRST_SURVIVORS_MAX
        self._unfrozen_survivors = 0
        self._found_garbage_at = -FREQUENT_GARBAGE_S
        self._next_middle_check = MIDDLE_COLLECTIONS_MAX

        # These refer to the last full collection, or else to the start.
        self._bytes_after_full = self._bytes_after_collection
        self._sessions_after_full = len(sessions)
        self._peak_sessions = len(sessions)
        self._data_bytes_after_full = data_size.total_bytes()
        self._peak_data_bytes = self._data_bytes_after_full
        self._middle_collections = 0

        self._counted_at_cpu_s = time.process_time()
        self._is_old_requested = False
        self._running_kind = CollectionKind.YOUNG
        self._started_at = time.perf_counter()

    def start(self) -> None:
        """Freeze the objects created during start-up, and start the periodic checks."""
        gc.freeze()
        gc.set_threshold(*_SCHEDULED_THRESHOLDS)
        gc.callbacks.insert(0, self._observe_collection)  # A profiler's callback then includes this one's time.
        young_objects.limit = GC_THRESHOLDS[0]
        self._clock.callLater(CHECK_S, self._check)
        self._clock.callLater(SWEEP_S, self._sweep)

    # --- deciding when to collect -------------------------------------------------------------------------------------

    def _check(self) -> None:
        cpu_s = time.process_time()
        is_resting = cpu_s - self._counted_at_cpu_s < RESTING_CPU_S
        interval_s = RESTING_CHECK_S if is_resting and not self._has_application else CHECK_S
        self._clock.callLater(delay_to_beat(self._clock, interval_s), self._check)
        if not is_resting:
            self._counted_at_cpu_s = cpu_s
            young_objects.check()

        # The peak counts, because the memory of sessions that have closed is not returned at once.
        self._peak_sessions = max(self._peak_sessions, len(self._sessions))

        has_grown = resident_bytes() - self._bytes_after_collection >= self._growth_bytes
        if has_grown or self._may_objects_pile_up():
            self._collect_old()
        if not self._is_full_collection_due():
            return

        # The estimate visits every session, so it is renewed only when it could spare a full collection.
        self._peak_data_bytes = max(self._peak_data_bytes, self._data_size.total_bytes())
        if self._is_full_collection_due():
            self._collect_all()
            # This may be the height of a burst, whose work in progress has now been frozen.
            self._is_next_sweep_full = self._has_application

    def _may_objects_pile_up(self) -> bool:
        middle_collections = gc.get_count()[_OLDEST_GENERATION]
        if self._unfrozen_survivors <= SURVIVORS_MAX:
            return middle_collections >= MIDDLE_COLLECTIONS_MAX
        if middle_collections < self._next_middle_check:
            return False

        # Decoding a large message causes middle collections too, but leaves nothing. Counting is cheaper than scanning.
        self._next_middle_check = middle_collections + MIDDLE_COLLECTIONS_MAX
        return count_objects() > self._unfrozen_survivors + GC_THRESHOLDS[0]

    def _sweep(self) -> None:
        self._clock.callLater(SWEEP_S, self._sweep)
        if self._is_next_sweep_full:
            self._is_next_sweep_full = False
            self._collect_all()
        else:
            self._collect_old()

    def _is_full_collection_due(self) -> bool:
        """Return whether so much has survived the old collections that frozen garbage could be the reason."""
        if not self._has_frozen_survivors:
            return False
        if not self._has_application and self._middle_collections < GC_THRESHOLDS[2]:
            return False

        baseline = self._bytes_after_full
        new_sessions = self._peak_sessions - self._sessions_after_full
        new_data_bytes = self._peak_data_bytes - self._data_bytes_after_full
        allowance = baseline // 2 + new_sessions * SESSION_BYTES + new_data_bytes
        half_of_headroom = (self._limit_bytes - baseline) // 2
        # The lower bound keeps a process that really needs all of its memory from collecting without end.
        allowance = max(min(allowance, half_of_headroom), baseline // 16)
        return self._bytes_after_collection - baseline >= allowance

    # --- collecting ---------------------------------------------------------------------------------------------------

    def _is_node_small(self) -> bool:
        return len(self._sessions) * SESSION_BYTES + self._data_size.table_bytes() <= SMALL_NODE_BYTES_MAX

    def _collect_old(self) -> None:
        if not self._has_frozen_survivors and not self._is_node_small():
            self._survivors_max = SURVIVORS_MAX
        self._middle_collections += gc.get_count()[_OLDEST_GENERATION]
        self._is_old_requested = True
        self._collect_and_measure()
        self._is_old_requested = False

    def _collect_all(self) -> None:
        self._collect_and_measure()
        self._bytes_after_full = self._bytes_after_collection
        self._sessions_after_full = len(self._sessions)
        self._peak_sessions = len(self._sessions)
        self._data_bytes_after_full = self._data_size.total_bytes()
        self._peak_data_bytes = self._data_bytes_after_full
        self._middle_collections = 0

    def _collect_and_measure(self) -> None:
        freed_objects = gc.collect()
        if freed_objects:
            # Otherwise the freed memory would count as in use, and each collection would start at a greater size.
            self._trim_heap()
            now = self._clock.seconds()
            if now - self._found_garbage_at < FREQUENT_GARBAGE_S:
                self._survivors_max = SURVIVORS_MAX
            self._found_garbage_at = now
        self._bytes_after_collection = resident_bytes()

    def _observe_collection(self, phase: str, info: dict[str, int]) -> None:
        """Prepare or finish a collection. Python calls this in any thread, but for one collection at a time.

        Objects are unfrozen here, so that an application's own ``gc.collect()`` also finds all of its garbage.
        """
        if phase == "start":
            self._started_at = time.perf_counter()
            self._running_kind = self._kind_of(info["generation"])
            if self._running_kind is CollectionKind.FULL:
                gc.unfreeze()
            return

        if self._running_kind is not CollectionKind.YOUNG:
            self._freeze_survivors_if_due()
        collection_pauses[self._running_kind].add(time.perf_counter() - self._started_at)

    def _kind_of(self, generation: int) -> CollectionKind:
        if generation < _OLDEST_GENERATION:
            return CollectionKind.YOUNG
        if self._is_old_requested or not self._has_frozen_survivors:
            return CollectionKind.OLD
        return CollectionKind.FULL

    def _freeze_survivors_if_due(self) -> None:
        self._next_middle_check = MIDDLE_COLLECTIONS_MAX
        if self._running_kind is CollectionKind.OLD:
            self._unfrozen_survivors = count_objects()
            if self._unfrozen_survivors <= self._survivors_max:
                return

        gc.freeze()
        self._has_frozen_survivors = True
        self._survivors_max = SURVIVORS_MAX
        self._unfrozen_survivors = 0
