"""Lets the worker processes of all nodes exchange frames over the links between the nodes.

::

    worker 2 ─ Unix socket ─▶ worker 0 ══ the node's link ══▶ worker 0 ─ Unix socket ─▶ worker 1        whole frames

Only worker 0 of each node has links to other nodes, so it forwards the frames of the other workers. The routing layer
treats every process as a node of its own, with a number from ``relay.wire.internode.process_of``. Worker 0 tells the
other nodes which local workers exist, and tells the local workers which remote processes they can reach.

A *circuit* is a virtual link to a remote process. It gets a new number whenever a frame may have been lost, and frames
with an old number are dropped. A circuit therefore gives the same guarantee as a real link. If one frame is lost, all
later frames are lost too, and the sender is notified.

This module uses three record types, each sent in a frame of its own. An *incarnation* is a number that changes when a
worker reconnects to worker 0, or when a frame for that worker is lost.

    WORKER_TABLE   MessagePack ``[[worker, incarnation, queued bytes]…]``, sent to other nodes at least once a second.
    CIRCUIT_TABLE  MessagePack ``[[process, circuit, queued bytes]…]``, sent to the local workers.
    FORWARDED      ``from u64 · to u64 · u32`` and a frame. From the sender to its own worker 0, the u32 is the number
                   of the circuit. On the remaining hops, it is the incarnation of the destination.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Final

import msgspec
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from relay.cluster.routing.codec import BATCH, CIRCUIT_TABLE, FORWARDED, LANE, WORKER_TABLE, frame_of, plain_record
from relay.errors import RemoteProtocolError
from relay.interfaces import IRaftReceiver, IRaftTransport
from relay.wire.internode import WORKERS_MAX, node_of, process_of, worker_of

POLL_INTERVAL_S: Final = 1.0
BUSY_S: Final = 0.02
"""The interval between reports of queue sizes while data is queued."""
SILENT_S: Final = 5.0
"""Another node's workers are considered lost if it has sent no WORKER_TABLE record for this many seconds."""
NUMBERS: Final = 1 << 32
OP_AT: Final = 5
CONTENT_AT: Final = 7
_FORWARDED: Final = Struct("<BIBBQQI")
_ROWS: Final = msgspec.msgpack.Decoder(list[tuple[int, int, int]])

Table = dict[int, tuple[int, int]]
"""Maps each process to ``(number, queued bytes)``. The number changes whenever a frame may have been lost."""


def forwarded_frame(source: int, to: int, number: int, frame: bytes | memoryview) -> bytes:
    """Wrap ``frame`` for forwarding from one process to another."""
    return _FORWARDED.pack(BATCH, _FORWARDED.size - CONTENT_AT + len(frame), FORWARDED, 0, source, to, number) + frame


def read_forwarded(frame: bytes) -> tuple[int, int, int, memoryview]:
    """Return the source, destination, number and payload of a FORWARDED frame. Raises ``RemoteProtocolError``."""
    if len(frame) <= _FORWARDED.size:
        raise RemoteProtocolError("a frame for another process ends inside its header")
    *_, source, to, number = _FORWARDED.unpack_from(frame)
    return source, to, number, memoryview(frame)[_FORWARDED.size :]


def _table_frame(op: int, table: Table) -> bytes:
    return frame_of([plain_record(op, [(process, *row) for process, row in table.items()])])


def _table(frame: bytes) -> Table:
    try:
        return {process: (number, waiting) for process, number, waiting in _ROWS.decode(memoryview(frame)[CONTENT_AT:])}
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"a list of processes that cannot be read: {error}") from None


@implementer(IRaftReceiver)
class ReceiverCallbacks:
    """Adapts three functions to ``IRaftReceiver``."""

    def __init__(
        self, linked: Callable[[int], None], unlinked: Callable[[int], None], received: Callable[[int, bytes], None]
    ) -> None:
        self.linked = linked
        self.unlinked = unlinked
        self.received = received

    def unreachable(self, node: int) -> None:
        """Do nothing; the loss of the link has already been reported."""


def _compare(upper: IRaftReceiver, before: Table, after: Table) -> None:
    """Notify ``upper`` of each virtual link that has ended or started."""
    for process, (circuit, _) in before.items():
        if process not in after or after[process][0] != circuit:
            upper.unlinked(process)
    for process, (circuit, _) in after.items():
        if process not in before or before[process][0] != circuit:
            upper.linked(process)


@implementer(IRaftTransport)
class PrimaryWorkerTransport:
    """The transport of worker 0, or of a node's only process. It forwards frames between workers and other nodes.

    Args:
        outer: The transport that links this node to other nodes. The caller must make this object's ``nodes`` attribute
            the receiver of that transport.
        first: The number from which virtual links are numbered. It must be different after each restart.
    """

    def __init__(self, node: int, outer: IRaftTransport, clock: IReactorTime, first: int) -> None:
        self.nodes = ReceiverCallbacks(self._linked, self._unlinked, self._received)
        self.workers = ReceiverCallbacks(self._worker_linked, self._worker_unlinked, self._from_worker)
        self._node = node
        self._outer = outer
        self._clock = clock
        self._count = first
        self._upper: IRaftReceiver = ReceiverCallbacks(_noop, _noop, _noop)
        self._inner: IRaftTransport | None = None
        self._links: dict[int, int] = {}
        """The linked nodes, each with a number that identifies its current link."""
        self._peer_workers: dict[int, tuple[float, Table]] = {}
        self._incarnations: dict[int, int] = {}
        """The linked local workers, each with a number that identifies its incarnation."""
        self._circuits: dict[int, tuple[int, int, int]] = {}
        """The virtual link to each remote process.

        Each value holds the number of the virtual link, the number of the link to the process's node, and the
        incarnation of the process.
        """
        self._circuit_table: Table = {}
        self._local_workers: Table = {}
        self._next: IDelayedCall | None = None
        self._poll_scheduled = False
        self._reported_at_s = 0.0

    def start(self, upper: IRaftReceiver) -> None:
        """Start reporting frames and link events for all processes to ``upper``."""
        self._upper = upper
        self._poll()

    def join(self, inner: IRaftTransport) -> IRaftReceiver:
        """Attach ``inner``, the transport to the local workers, and return the object that must be its receiver.

        On that transport, worker 1 has the node number 2, worker 2 has the number 3, and so on.
        """
        self._inner = inner
        return self.workers

    def stop(self) -> None:
        """Stop polling."""
        if self._next is not None:
            self._next.cancel()
            self._next = None

    # --- IRaftTransport ---------------------------------------------------------------------------------------------

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Queue a frame for a process."""
        worker = worker_of(node)
        if not worker:
            return self._outer.send(node, lane, frame)
        if node_of(node) == self._node:
            return self._inner is not None and self._inner.send(worker + 1, lane, frame)
        circuit = self._circuits.get(node)
        return circuit is not None and self._outer.send(
            node_of(node), lane, forwarded_frame(self._node, node, circuit[2], frame)
        )

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the last known number of bytes queued along the circuit to a process."""
        worker, node = worker_of(node), node_of(node)
        if node == self._node:
            return 0 if self._inner is None else self._inner.waiting_bytes(worker + 1, lane)
        is_listed = worker and node in self._peer_workers
        remote_bytes = self._peer_workers[node][1].get(worker, (0, 0))[1] if is_listed else 0
        return self._outer.waiting_bytes(node, lane) + remote_bytes

    def drop(self, node: int) -> None:
        """End the link to a node."""
        self._outer.drop(node)

    # --- other nodes ------------------------------------------------------------------------------------------------

    def _linked(self, node: int) -> None:
        self._links[node] = self._number()
        if self._inner is not None:
            self._outer.send(node, LANE, _table_frame(WORKER_TABLE, self._local_workers))
        self._upper.linked(node)
        self._update_circuits()

    def _unlinked(self, node: int) -> None:
        self._links.pop(node, None)
        self._upper.unlinked(node)
        self._update_circuits()

    def _received(self, node: int, frame: bytes) -> None:
        op = frame[OP_AT] if len(frame) > OP_AT else 0
        if op == WORKER_TABLE:
            workers = {worker: row for worker, row in _table(frame).items() if 0 < worker < WORKERS_MAX}
            self._peer_workers[node] = self._clock.seconds(), workers
            self._update_circuits()
        elif op != FORWARDED:
            self._upper.received(node, frame)
        else:
            source, to, incarnation, content = read_forwarded(frame)
            worker = worker_of(to)
            if node_of(source) != node or worker_of(source) >= WORKERS_MAX:
                raise RemoteProtocolError(f"node {node} sent a frame for a process of node {node_of(source)}")
            if not worker:
                self._upper.received(source, bytes(content))
            elif self._inner is not None and self._incarnations.get(worker) == incarnation:
                if not self._inner.send(worker + 1, LANE, frame):
                    self._incarnations[worker] = self._number()
                self._poll_soon()

    # --- this node's workers ----------------------------------------------------------------------------------------

    def _worker_linked(self, number: int) -> None:
        assert self._inner is not None
        self._incarnations[number - 1] = self._number()
        self._inner.send(number, LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))
        self._upper.linked(process_of(self._node, number - 1))
        self._poll_soon()

    def _worker_unlinked(self, number: int) -> None:
        self._incarnations.pop(number - 1, None)
        self._upper.unlinked(process_of(self._node, number - 1))
        self._poll_soon()

    def _from_worker(self, number: int, frame: bytes) -> None:
        source = process_of(self._node, number - 1)
        if len(frame) <= OP_AT or frame[OP_AT] != FORWARDED:
            self._upper.received(source, frame)
            return
        _, to, requested_circuit, content = read_forwarded(frame)
        circuit, link, incarnation = self._circuits.get(to, (-1, 0, 0))
        if circuit != requested_circuit:
            return
        if not self._outer.send(node_of(to), LANE, forwarded_frame(source, to, incarnation, content)):
            self._circuits[to] = self._number(), link, incarnation
        self._poll_soon()

    # --- reachability reports ---------------------------------------------------------------------------------------

    def _number(self) -> int:
        self._count = (self._count + 1) % NUMBERS
        return self._count

    def _poll_soon(self) -> None:
        if not self._poll_scheduled and self._next is not None:
            self._poll_scheduled = True
            self._next.reset(BUSY_S)

    def _poll(self) -> None:
        """Send changed tables, and repeat the list of workers to other nodes once a second."""
        self._poll_scheduled = False
        self._next = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        now_s, inner = self._clock.seconds(), self._inner
        self._peer_workers = {node: each for node, each in self._peer_workers.items() if now_s - each[0] < SILENT_S}
        self._update_circuits()
        if inner is None:
            return
        workers = {
            worker: (incarnation, inner.waiting_bytes(worker + 1, LANE))
            for worker, incarnation in self._incarnations.items()
        }
        if workers != self._local_workers or now_s - self._reported_at_s >= POLL_INTERVAL_S / 2:
            self._local_workers, self._reported_at_s = workers, now_s
            for node in self._links:
                self._outer.send(node, LANE, _table_frame(WORKER_TABLE, workers))
            for worker in self._incarnations:  # resent in case a worker's queue was full last time
                inner.send(worker + 1, LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))
        if any(waiting for _, waiting in (*workers.values(), *self._circuit_table.values())):
            self._poll_soon()

    def _update_circuits(self) -> None:
        """Recompute the circuits (virtual links) to remote processes.

        A virtual link ends when the link to its node is replaced, or when its destination process restarts.
        """
        circuits = {}
        for node, link in self._links.items():
            for worker, (incarnation, _) in {0: (0, 0), **self._peer_workers.get(node, (0.0, {}))[1]}.items():
                known = self._circuits.get(process_of(node, worker))
                unchanged = known is not None and known[1:] == (link, incarnation)
                circuits[process_of(node, worker)] = (
                    known if known and unchanged else (self._number(), link, incarnation)
                )
        before, self._circuits = self._circuit_table, circuits
        self._circuit_table = {
            process: (circuit, self.waiting_bytes(process, LANE)) for process, (circuit, *_) in circuits.items()
        }
        if self._circuit_table == before:
            return
        for worker in self._incarnations:
            self.send(process_of(self._node, worker), LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))
        workers = (
            {each: row for each, row in table.items() if worker_of(each)} for table in (before, self._circuit_table)
        )
        _compare(self._upper, *workers)


@implementer(IRaftTransport)
class SecondaryWorkerTransport:
    """The transport of a worker other than worker 0. It reaches other nodes through worker 0.

    Args:
        inner: The transport to the other local workers, on which worker 0 has the node number 1. The caller must make
            this object's ``workers`` attribute the receiver of that transport.
    """

    def __init__(self, node: int, inner: IRaftTransport) -> None:
        self.workers = ReceiverCallbacks(self._linked, self._unlinked, self._received)
        self._node = node
        self._inner = inner
        self._upper: IRaftReceiver = ReceiverCallbacks(_noop, _noop, _noop)
        self._up = False
        self._circuits: Table = {}

    def start(self, upper: IRaftReceiver) -> None:
        """Start reporting frames and link events for all processes to ``upper``."""
        self._upper = upper

    def expected(self) -> list[int]:
        """Return the process numbers of worker 0 and of every remote process that worker 0 can reach."""
        return [self._node, *self._circuits]

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        """Queue a frame for a process."""
        if node_of(node) == self._node:
            return self._inner.send(worker_of(node) + 1, lane, frame)
        circuit = self._circuits.get(node)
        return circuit is not None and self._inner.send(1, lane, forwarded_frame(0, node, circuit[0], frame))

    def waiting_bytes(self, node: int, lane: int) -> int:
        """Return the last known number of bytes queued along the circuit to a process."""
        if node_of(node) == self._node:
            return self._inner.waiting_bytes(worker_of(node) + 1, lane)
        return self._inner.waiting_bytes(1, lane) + self._circuits.get(node, (0, 0))[1]

    def drop(self, node: int) -> None:
        """Do nothing, because worker 0 owns the links to other nodes."""

    def _linked(self, number: int) -> None:
        self._upper.linked(process_of(self._node, number - 1))
        if number == 1:
            self._up = True
            _compare(self._upper, {}, self._circuits)

    def _unlinked(self, number: int) -> None:
        self._upper.unlinked(process_of(self._node, number - 1))
        if number == 1 and self._up:
            self._up = False
            _compare(self._upper, self._circuits, {})

    def _received(self, number: int, frame: bytes) -> None:
        op = frame[OP_AT] if len(frame) > OP_AT else 0
        if op == FORWARDED:
            source, _, _, content = read_forwarded(frame)
            self._upper.received(source, bytes(content))
        elif op == CIRCUIT_TABLE:
            before, self._circuits = self._circuits, _table(frame)
            if self._up:
                _compare(self._upper, before, self._circuits)
        else:
            self._upper.received(process_of(self._node, number - 1), frame)


def _noop(*args: object) -> None:
    """Ignore events that arrive before ``start``."""
