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
from typing import Final, NamedTuple

import msgspec
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from relay.errors import RemoteProtocolError
from relay.interfaces import INodeTransport, IRaftReceiver
from relay.internode.codec import BATCH, CIRCUIT_TABLE, FORWARDED, LANE, WORKER_TABLE, join_records, plain_record
from relay.util.node_ids import NodeId
from relay.wire.internode import WORKERS_MAX, node_of, process_of, worker_of

POLL_INTERVAL_S: Final = 1.0
BUSY_POLL_INTERVAL_S: Final = 0.02
"""The interval between reports of queue sizes while data is queued."""
SILENT_S: Final = 5.0
"""Another node's workers are considered lost if it has sent no WORKER_TABLE record for this many seconds."""
NUMBER_MODULUS: Final = 1 << 32
OP_AT: Final = 5
CONTENT_AT: Final = 7
_PRIMARY: Final = 1
"""The node number of worker 0 on the links between local workers."""
_FORWARDED: Final = Struct("<BIBBQQI")
_ROWS: Final = msgspec.msgpack.Decoder(list[tuple[int, int, int]])

Table = dict[int, tuple[int, int]]
"""Maps each process to ``(number, queued bytes)``. The number changes whenever a frame may have been lost."""


class _Circuit(NamedTuple):
    """A virtual link to one ``incarnation`` of a remote process, over one link to its node."""

    number: int
    link_number: int
    incarnation: int


def forwarded_frame(source: int, destination: int, number: int, frame: bytes | memoryview) -> bytes:
    """Wrap ``frame`` for forwarding from one process to another."""
    return (
        _FORWARDED.pack(BATCH, _FORWARDED.size - CONTENT_AT + len(frame), FORWARDED, 0, source, destination, number)
        + frame
    )


def read_forwarded(frame: bytes) -> tuple[int, int, int, memoryview]:
    """Return the source, destination, number and payload of a FORWARDED frame. Raises ``RemoteProtocolError``."""
    if len(frame) <= _FORWARDED.size:
        raise RemoteProtocolError("a frame for another process ends inside its header")
    *_, source, destination, number = _FORWARDED.unpack_from(frame)
    return source, destination, number, memoryview(frame)[_FORWARDED.size :]


def _table_frame(op: int, table: Table) -> bytes:
    return join_records([plain_record(op, [(process, *row) for process, row in table.items()])])


def _decode_table(frame: bytes) -> Table:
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

    def unreachable(self, node: NodeId) -> None:
        """Do nothing; the loss of the link has already been reported."""


def _report_circuit_changes(upper: IRaftReceiver, before: Table, after: Table) -> None:
    """Notify ``upper`` of each virtual link that has ended or started."""
    for process, (circuit, _) in before.items():
        if process not in after or after[process][0] != circuit:
            upper.unlinked(process)
    for process, (circuit, _) in after.items():
        if process not in before or before[process][0] != circuit:
            upper.linked(process)


@implementer(INodeTransport)
class PrimaryWorkerTransport:
    """The transport of worker 0, or of a node's only process. It forwards frames between workers and other nodes.

    Args:
        outer: The transport that links this node to other nodes. The caller must make this object's ``nodes`` attribute
            the receiver of that transport.
        first: The number from which virtual links are numbered. It must be different after each restart.
    """

    def __init__(self, node: NodeId, outer: INodeTransport, clock: IReactorTime, first: int) -> None:
        self.nodes = ReceiverCallbacks(self._linked, self._unlinked, self._received)
        self.workers = ReceiverCallbacks(self._worker_linked, self._worker_unlinked, self._worker_frame_received)
        self._node = node
        self._node_links = outer
        self._clock = clock
        self._last_number = first
        self._upper: IRaftReceiver = ReceiverCallbacks(_noop, _noop, _noop)
        self._worker_links: INodeTransport | None = None
        self._link_numbers: dict[int, int] = {}
        """The linked nodes, each with a number that identifies its current link."""
        self._peer_workers: dict[int, tuple[float, Table]] = {}
        self._incarnations: dict[int, int] = {}
        """The linked local workers, each with a number that identifies its incarnation."""
        self._circuits: dict[NodeId, _Circuit] = {}
        """The virtual link to each remote process."""
        self._circuit_table: Table = {}
        self._local_workers: Table = {}
        self._poll_call: IDelayedCall | None = None
        self._poll_scheduled = False
        self._reported_at_s = 0.0

    def start(self, upper: IRaftReceiver) -> None:
        """Start reporting frames and link events for all processes to ``upper``."""
        self._upper = upper
        self._poll()

    def join(self, inner: INodeTransport) -> IRaftReceiver:
        """Attach ``inner``, the transport to the local workers, and return the object that must be its receiver.

        On that transport, worker 1 has the node number 2, worker 2 has the number 3, and so on.
        """
        self._worker_links = inner
        return self.workers

    def stop(self) -> None:
        """Stop polling."""
        if self._poll_call is not None:
            self._poll_call.cancel()
            self._poll_call = None

    # --- INodeTransport ---------------------------------------------------------------------------------------------

    def send(self, node: NodeId, lane: int, frame: bytes) -> bool:
        """Queue a frame for a process."""
        worker = worker_of(node)
        if not worker:
            return self._node_links.send(node, lane, frame)
        if node_of(node) == self._node:
            return self._worker_links is not None and self._worker_links.send(worker + 1, lane, frame)

        circuit = self._circuits.get(node)
        if circuit is None:
            return False
        return self._node_links.send(node_of(node), lane, forwarded_frame(self._node, node, circuit.incarnation, frame))

    def waiting_bytes(self, node: NodeId, lane: int) -> int:
        """Return the last known number of bytes queued along the circuit to a process."""
        worker = worker_of(node)
        node = node_of(node)
        if node == self._node:
            return 0 if self._worker_links is None else self._worker_links.waiting_bytes(worker + 1, lane)

        remote_bytes = 0
        if worker and node in self._peer_workers:
            _, workers = self._peer_workers[node]
            _, remote_bytes = workers.get(worker, (0, 0))
        return self._node_links.waiting_bytes(node, lane) + remote_bytes

    def drop(self, node: NodeId) -> None:
        """End the link to a node."""
        self._node_links.drop(node)

    # --- other nodes ------------------------------------------------------------------------------------------------

    def _linked(self, node: NodeId) -> None:
        self._link_numbers[node] = self._next_number()
        if self._worker_links is not None:
            self._node_links.send(node, LANE, _table_frame(WORKER_TABLE, self._local_workers))
        self._upper.linked(node)
        self._update_circuits()

    def _unlinked(self, node: NodeId) -> None:
        self._link_numbers.pop(node, None)
        self._upper.unlinked(node)
        self._update_circuits()

    def _received(self, node: NodeId, frame: bytes) -> None:
        op = frame[OP_AT] if len(frame) > OP_AT else 0
        if op == WORKER_TABLE:
            workers = {worker: row for worker, row in _decode_table(frame).items() if 0 < worker < WORKERS_MAX}
            self._peer_workers[node] = self._clock.seconds(), workers
            self._update_circuits()
        elif op != FORWARDED:
            self._upper.received(node, frame)
        else:
            source, destination, incarnation, content = read_forwarded(frame)
            worker = worker_of(destination)
            if node_of(source) != node or worker_of(source) >= WORKERS_MAX:
                raise RemoteProtocolError(f"node {node} sent a frame for a process of node {node_of(source)}")
            if not worker:
                self._upper.received(source, bytes(content))
            elif self._worker_links is not None and self._incarnations.get(worker) == incarnation:
                if not self._worker_links.send(worker + 1, LANE, frame):
                    self._incarnations[worker] = self._next_number()
                self._poll_soon()

    # --- this node's workers ----------------------------------------------------------------------------------------

    def _worker_linked(self, number: int) -> None:
        assert self._worker_links is not None
        self._incarnations[number - 1] = self._next_number()
        self._worker_links.send(number, LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))
        self._upper.linked(process_of(self._node, number - 1))
        self._poll_soon()

    def _worker_unlinked(self, number: int) -> None:
        self._incarnations.pop(number - 1, None)
        self._upper.unlinked(process_of(self._node, number - 1))
        self._poll_soon()

    def _worker_frame_received(self, number: int, frame: bytes) -> None:
        source = process_of(self._node, number - 1)
        if len(frame) <= OP_AT or frame[OP_AT] != FORWARDED:
            self._upper.received(source, frame)
            return

        _, destination, requested_circuit, content = read_forwarded(frame)
        circuit = self._circuits.get(destination)
        if circuit is None or circuit.number != requested_circuit:
            return

        forwarded = forwarded_frame(source, destination, circuit.incarnation, content)
        if not self._node_links.send(node_of(destination), LANE, forwarded):
            self._circuits[destination] = circuit._replace(number=self._next_number())
        self._poll_soon()

    # --- reachability reports ---------------------------------------------------------------------------------------

    def _next_number(self) -> int:
        self._last_number = (self._last_number + 1) % NUMBER_MODULUS
        return self._last_number

    def _poll_soon(self) -> None:
        if not self._poll_scheduled and self._poll_call is not None:
            self._poll_scheduled = True
            self._poll_call.reset(BUSY_POLL_INTERVAL_S)

    def _poll(self) -> None:
        """Send changed tables, and repeat the list of workers to other nodes once a second."""
        self._poll_scheduled = False
        self._poll_call = self._clock.callLater(POLL_INTERVAL_S, self._poll)

        now_s = self._clock.seconds()
        worker_links = self._worker_links
        self._peer_workers = {
            node: (received_at_s, table)
            for node, (received_at_s, table) in self._peer_workers.items()
            if now_s - received_at_s < SILENT_S
        }
        self._update_circuits()
        if worker_links is None:
            return

        workers = {
            worker: (incarnation, worker_links.waiting_bytes(worker + 1, LANE))
            for worker, incarnation in self._incarnations.items()
        }
        if workers != self._local_workers or now_s - self._reported_at_s >= POLL_INTERVAL_S / 2:
            self._local_workers = workers
            self._reported_at_s = now_s
            for node in self._link_numbers:
                self._node_links.send(node, LANE, _table_frame(WORKER_TABLE, workers))
            for worker in self._incarnations:  # resent in case a worker's queue was full last time
                worker_links.send(worker + 1, LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))

        if any(waiting for _, waiting in (*workers.values(), *self._circuit_table.values())):
            self._poll_soon()

    def _update_circuits(self) -> None:
        """Recompute the circuits (virtual links) to remote processes.

        A virtual link ends when the link to its node is replaced, or when its destination process restarts.
        """
        circuits = {}
        for node, link_number in self._link_numbers.items():
            _, secondary_workers = self._peer_workers.get(node, (0.0, {}))
            workers = {0: (0, 0), **secondary_workers}
            for worker, (incarnation, _) in workers.items():
                process = process_of(node, worker)
                circuit = self._circuits.get(process)
                if circuit is None or circuit.link_number != link_number or circuit.incarnation != incarnation:
                    circuit = _Circuit(self._next_number(), link_number, incarnation)
                circuits[process] = circuit
        self._circuits = circuits

        old_table = self._circuit_table
        self._circuit_table = {
            process: (circuit.number, self.waiting_bytes(process, LANE)) for process, circuit in circuits.items()
        }
        if self._circuit_table == old_table:
            return

        for worker in self._incarnations:
            self.send(process_of(self._node, worker), LANE, _table_frame(CIRCUIT_TABLE, self._circuit_table))
        _report_circuit_changes(self._upper, _secondary_workers(old_table), _secondary_workers(self._circuit_table))


def _secondary_workers(table: Table) -> Table:
    return {process: row for process, row in table.items() if worker_of(process)}


@implementer(INodeTransport)
class SecondaryWorkerTransport:
    """The transport of a worker other than worker 0. It reaches other nodes through worker 0.

    Args:
        inner: The transport to the other local workers, on which worker 0 has the node number 1. The caller must make
            this object's ``workers`` attribute the receiver of that transport.
    """

    def __init__(self, node: NodeId, inner: INodeTransport) -> None:
        self.workers = ReceiverCallbacks(self._linked, self._unlinked, self._received)
        self._node = node
        self._worker_links = inner
        self._upper: IRaftReceiver = ReceiverCallbacks(_noop, _noop, _noop)
        self._is_linked_to_primary = False
        self._circuits: Table = {}

    def start(self, upper: IRaftReceiver) -> None:
        """Start reporting frames and link events for all processes to ``upper``."""
        self._upper = upper

    def expected(self) -> list[int]:
        """Return the process numbers of worker 0 and of every remote process that worker 0 can reach."""
        return [self._node, *self._circuits]

    def send(self, node: NodeId, lane: int, frame: bytes) -> bool:
        """Queue a frame for a process."""
        if node_of(node) == self._node:
            return self._worker_links.send(worker_of(node) + 1, lane, frame)
        circuit = self._circuits.get(node)
        if circuit is None:
            return False
        circuit_number, _ = circuit
        return self._worker_links.send(_PRIMARY, lane, forwarded_frame(0, node, circuit_number, frame))

    def waiting_bytes(self, node: NodeId, lane: int) -> int:
        """Return the last known number of bytes queued along the circuit to a process."""
        if node_of(node) == self._node:
            return self._worker_links.waiting_bytes(worker_of(node) + 1, lane)
        _, forwarded_bytes = self._circuits.get(node, (0, 0))
        return self._worker_links.waiting_bytes(_PRIMARY, lane) + forwarded_bytes

    def drop(self, node: NodeId) -> None:
        """Do nothing, because worker 0 owns the links to other nodes."""

    def _linked(self, number: int) -> None:
        self._upper.linked(process_of(self._node, number - 1))
        if number == _PRIMARY:
            self._is_linked_to_primary = True
            _report_circuit_changes(self._upper, {}, self._circuits)

    def _unlinked(self, number: int) -> None:
        self._upper.unlinked(process_of(self._node, number - 1))
        if number == _PRIMARY and self._is_linked_to_primary:
            self._is_linked_to_primary = False
            _report_circuit_changes(self._upper, self._circuits, {})

    def _received(self, number: int, frame: bytes) -> None:
        op = frame[OP_AT] if len(frame) > OP_AT else 0
        if op == FORWARDED:
            source, _, _, content = read_forwarded(frame)
            self._upper.received(source, bytes(content))
        elif op == CIRCUIT_TABLE:
            before = self._circuits
            self._circuits = _decode_table(frame)
            if self._is_linked_to_primary:
                _report_circuit_changes(self._upper, before, self._circuits)
        else:
            self._upper.received(process_of(self._node, number - 1), frame)


def _noop(*args: object) -> None:
    """Ignore events that arrive before ``start``."""
