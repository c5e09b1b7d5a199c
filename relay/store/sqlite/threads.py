"""The three threads of a SQLite store: the writer, the reader and the checkpointer.

::

    reactor ─ submit ──────▶ writer: all pending writes in one transaction ─▶ reactor, once per transaction
    reactor ─ submit_read ─▶ reader: one query at a time                   ─▶ reactor, once per batch of results
                             writer ─ the WAL is large enough ─▶ checkpointer

Writes submitted during a commit go into the next one (group commit). The checkpointer runs concurrently with the
writer. SQLite resets the WAL only when all of it has been checkpointed, which may never happen while commits keep
arriving. If the WAL grows too large, the writer therefore pauses to checkpoint the small remainder itself.

A checkpoint starts after ``store.wal_bytes``, and the writer pauses only if four times that much accumulates meanwhile.
Because a busy reactor is slow to return the GIL, the node lowers ``sys.setswitchinterval`` from 5 to 0.5 ms, which also
helps the Raft log's thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.errors import Unavailable
from relay.store.sqlite.checkpoint import WRITER_CHECKPOINT_FACTOR
from relay.store.sqlite.errors import StoreFailed
from relay.store.sqlite.ops import Op
from relay.store.sqlite.reader import ReadOp
from relay.util.thread_wakeup import ThreadWakeup

if TYPE_CHECKING:
    from relay.store.sqlite.store import SqliteStore

READS_MAX: Final = 64
"""Maximum number of read results passed to the reactor in one call."""
LOW_DISK_WAL_BYTES: Final = 1_048_576
"""The size at which the writer checkpoints the WAL while the disk is nearly full, so that it fits in the reserve."""


class SqliteThreads:
    """Runs the threads of an open store until ``stop``. ``call_in_loop`` acts like ``reactor.callFromThread``."""

    def __init__(self, store: SqliteStore, wal_bytes: int, call_in_loop: Callable[..., object]) -> None:
        self._store = store
        self._wal_bytes = wal_bytes
        self._call_in_loop = call_in_loop
        self._stopping = False
        self._writer_wakeup = ThreadWakeup()
        self._is_writer_waiting = False
        self._read_submitted = threading.Condition()
        self._is_reader_waiting = False

        self._checkpoint_requested = threading.Event()
        self._bytes_since_checkpoint = 0  # estimated bytes logged since the last checkpoint started
        self._is_wal_oversized = False  # whether the WAL is far above its target size
        self._has_writer_exited = False  # whether the writer has exited

        self._writer = threading.Thread(target=self._run_writer, name="store-writer", daemon=True)
        self._reader = threading.Thread(target=self._run_reader, name="store-reader", daemon=True)
        self._checkpointer = threading.Thread(target=self._run_checkpointer, name="store-keeper", daemon=True)

    def start(self) -> None:
        """Start the threads."""
        for thread in (self._writer, self._reader, self._checkpointer):
            thread.start()

    def stop(self) -> None:
        """Finish pending work and exit. ``store.closed`` is called in the reactor after the last thread ends."""
        self._stopping = True
        self._writer_wakeup.wake()

    def wake_writer(self) -> None:
        """Wake the writer thread if it is waiting for work."""
        # No wake-up is lost: the writer sets the flag before checking the queue, and we append before checking it.
        if self._is_writer_waiting:
            self._is_writer_waiting = False
            self._writer_wakeup.wake()

    def wake_reader(self) -> None:
        """Wake the reader thread if it is waiting for work."""
        if self._is_reader_waiting:
            with self._read_submitted:
                self._read_submitted.notify()

    # --- the writer -----------------------------------------------------------------------------------------------

    def _run_writer(self) -> None:
        store = self._store
        ops: list[Op] = []
        try:
            while self._wait_for_work():
                ops = store.next_batch()
                store.run_writes(ops)
                if ops:
                    self._call_in_loop(store.complete_writes, ops)
                    ops = []
                self._checkpoint_if_due()
        except Exception as error:  # noqa: BLE001 - even a bug must not leave callers waiting
            store.fail(error)
            for op in ops:
                if not op.is_refused:
                    op.fail(Unavailable("the store has failed", outcome="unknown"))
            self._call_in_loop(store.complete_writes, ops)

        self._has_writer_exited = True
        with self._read_submitted:
            self._read_submitted.notify()
        self._checkpoint_requested.set()
        self._reader.join()
        self._checkpointer.join()
        self._call_in_loop(self._writer_wakeup.close)
        self._call_in_loop(store.on_threads_stopped)

    def _wait_for_work(self) -> bool:
        """Wait for work. Return False when the store is stopping and none is left."""
        store = self._store
        while not store.has_work():
            if self._stopping:
                return store.has_work()  # The last write may have been submitted since the check above.
            self._is_writer_waiting = True
            if not store.has_work():
                self._writer_wakeup.wait()
            self._is_writer_waiting = False
        return True

    def _checkpoint_if_due(self) -> None:
        writer = self._store.writer
        if writer.free_space.is_disk_low and writer.logged_bytes >= LOW_DISK_WAL_BYTES:
            writer.logged_bytes = 0
            self._is_wal_oversized = True
        elif writer.logged_bytes >= self._wal_bytes:
            self._bytes_since_checkpoint += writer.logged_bytes
            writer.logged_bytes = 0
            self._checkpoint_requested.set()
        if self._is_wal_oversized or self._bytes_since_checkpoint >= self._wal_bytes * WRITER_CHECKPOINT_FACTOR:
            self._is_wal_oversized = False
            self._bytes_since_checkpoint = 0
            writer.checkpoint()  # blocks commits until the checkpoint ends, which bounds the WAL

    # --- the reader and the checkpointer --------------------------------------------------------------------------

    def _run_reader(self) -> None:
        store = self._store
        reads = store.pending_reads
        try:
            while True:
                if not reads:
                    with self._read_submitted:
                        self._is_reader_waiting = True
                        while not reads and not self._has_writer_exited:
                            self._read_submitted.wait()
                        self._is_reader_waiting = False
                if not reads:
                    return  # the writer has exited; until then, its last writes could still be read

                answered: list[ReadOp] = []
                while reads and len(answered) < READS_MAX:
                    op = reads.popleft()
                    store.run_read(op)
                    answered.append(op)
                self._call_in_loop(store.complete_reads, answered)
        except Exception as error:  # noqa: BLE001 - even a bug must not leave callers waiting
            store.fail(error)

    def _run_checkpointer(self) -> None:
        try:
            while not self._has_writer_exited:
                self._checkpoint_requested.wait()
                self._checkpoint_requested.clear()
                self._bytes_since_checkpoint = 0  # count again from the start of this checkpoint
                size = self._store.run_checkpoint()
                if size >= self._wal_bytes * WRITER_CHECKPOINT_FACTOR:
                    self._is_wal_oversized = True
        except StoreFailed as error:
            self._store.fail(error)
