"""Batches the I/O of all Raft groups on a node.

A replica, the local member of a Raft group, calls ``schedule`` when it has work to do. That call *marks* the
replica. At the end of the reactor iteration, all marked replicas run. Their log writes are then submitted together, and
their messages are combined into a few frames for each peer node.

::

    mark ─▶ flush: ``work`` on each marked replica ─▶ LogQueue.flush ─▶ PeerBatches.flush ─▶ user callbacks
                   ▲                                                                             │
                   └────────────── repeated while more replicas have been marked ◀───────────────┘
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.cluster.multiraft.counters import Counters
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.log_queue import LogQueue
from relay.cluster.multiraft.options import GroupOptions
from relay.cluster.multiraft.outbound import PeerBatches
from relay.cluster.multiraft.pacing import RoundPacer
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.requests import Outcome
from relay.cluster.raft.types import Message
from relay.errors import InternalError
from relay.interfaces import INodeTransport
from relay.util.node_ids import NodeId

log = Logger()

ROUNDS_MAX: Final = 10_000
"""The maximum number of times that the marked replicas are run in one reactor iteration.

The limit is reached only if a bug makes replicas keep marking each other.
"""


class ReadyBatcher:
    """Runs the replicas that are marked as having pending work, and flushes their output.

    It implements ``ReplicaHost`` and ``SnapshotHost``. It stops running replicas once ``fail`` has been called or the
    ``closed`` attribute is true.
    """

    def __init__(
        self,
        node: NodeId,
        stores: RaftStores,
        transport: INodeTransport,
        options: GroupOptions,
        at_turn_end: Callable[[Callable[[], object]], object],
        random_below: Callable[[int], int],
        on_fatal: Callable[[BaseException], object],
        clock: IReactorTime,
        runnable_s: Callable[[], float],
    ) -> None:
        self.node = node
        self.boot = random_below(1 << 63)  # identifies this process lifetime
        self.ticks = 0
        self.options = options
        self.stores = stores
        self.outcomes: list[Outcome] = []
        self.stopped = False
        self.blocked = False
        self.sending = 0
        self.receiving = 0
        self.counters = Counters()
        self.outbound = PeerBatches(transport, options.frame_bytes_max, options.message_bytes_max)
        self.pacer = RoundPacer(clock, runnable_s, self.schedule)
        self.replicas: dict[int, Replica] = {}
        self.active: dict[int, Replica] = {}  # those that are not quiet
        self.queue = LogQueue(stores.log, self._appended)
        self.failed: BaseException | None = None
        self.closed = False  # failed or stopped; the log accepts no more writes
        self._at_turn_end = at_turn_end
        self._random_below = random_below
        self._on_fatal = on_fatal
        self._dirty: dict[Replica, None] = {}
        self._flushing = False
        self._flush_scheduled = False

    # --- ReplicaHost ------------------------------------------------------------------------------------------------

    def schedule(self, replica: Replica) -> None:
        """Schedule ``replica.work`` for the end of this reactor iteration."""
        self._dirty[replica] = None
        if not self._flush_scheduled and not self._flushing:
            self._flush_scheduled = True
            self._at_turn_end(self.flush)

    def wake(self, replica: Replica) -> None:
        """Start ticking ``replica``."""
        self.active[replica.number] = replica

    def stop_ticking(self, replica: Replica) -> None:
        """Stop ticking ``replica``."""
        self.active.pop(replica.number, None)

    def write(self, replica: Replica, write: Any, message: Message, *, must_sync: bool) -> None:
        """Add a write to this iteration's log submission."""
        self.queue.add(replica, write, message, must_sync=must_sync)

    def random_below(self, bound: int) -> int:
        """Return a uniformly random integer in [0, bound)."""
        return self._random_below(bound)

    # --- SnapshotHost -----------------------------------------------------------------------------------------------

    def warn(self, template: str, **values: object) -> None:
        """Log a warning."""
        log.warn(template, **values)

    # --- flushing ---------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Run all marked replicas, then submit their writes, send their messages and call the callbacks."""
        self._flush_scheduled = False
        if self._flushing or self.failed is not None:
            return
        if self.closed:
            self.run_callbacks()  # deliver the errors for rejected requests
            return
        self._flushing = True
        try:
            self._run_rounds()
        except Exception as error:  # noqa: BLE001 - an inconsistent core, state machine or log must stop the node
            self.fail(error)
        finally:
            self._flushing = False

    def _run_rounds(self) -> None:
        pacer = self.pacer
        for _ in range(ROUNDS_MAX):
            if pacer.is_busy:
                pacer.before_work()
            dirty, self._dirty = self._dirty, {}
            for replica in dirty:
                replica.work()
            if pacer.is_busy:
                pacer.after_work(self.active.values())
            self.blocked = not self.queue.flush()
            for node, group in self.outbound.flush():
                replica = self.replicas[group]
                replica.raw.report_unreachable(node)
                self._dirty[replica] = None
            if self.outcomes:
                self.run_callbacks()
            if not self._dirty:
                return
        raise InternalError("this node's Raft groups keep waking each other")

    def _appended(self, replica: Replica, message: Message) -> None:
        if self.closed:
            return
        try:
            replica.appended(message)
        except Exception as error:  # noqa: BLE001 - as in ``flush``
            self.fail(error)

    def run_callbacks(self) -> None:
        """Call the callbacks of finished requests. If a callback raises, the remaining callbacks still run."""
        finished = self.outcomes[:]
        self.outcomes.clear()
        for done, result, error in finished:
            try:
                done(result, error)
            except Exception:  # noqa: BLE001 - logged; the other callbacks must still run
                log.failure("the callback of a proposal or read failed")

    def fail(self, error: BaseException) -> None:
        """End the process, because continuing could lose acknowledged writes."""
        if self.failed is None:
            self.failed = error
            self.stopped = self.closed = True
            log.critical("this node's groups must stop: {error}", error=repr(error))
            self._on_fatal(error)
