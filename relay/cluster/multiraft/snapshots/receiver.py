"""Receives snapshots from the Raft leader and writes them to disk.

::

    chunk 0 carries the MsgSnap ─▶ background writer, which acknowledges each chunk ─▶ commit and read back
                                ─▶ core: MsgSnap ─▶ if accepted, machine.restore and a restore record in the log

The snapshot is written to disk before the Raft core sees it. If the core accepts it, a "restore record" is written to
the log, stating that the log now starts at this snapshot. If the node crashes after writing the snapshot but before
writing that record, ``startup`` finds the snapshot and writes the missing record.

A state machine that keeps its state in a file stores the chunks itself. The snapshot store then holds only a reference
to that file. If the file is damaged, a snapshot is accepted even if the Raft core does not need one. That snapshot
replaces only the state machine (see ``rebuild``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from relay.cluster.links.frames import SnapshotChunk, SnapshotChunkResponse
from relay.cluster.multiraft.interfaces import Snapshots, ignore_outcome
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import SnapshotHost
from relay.cluster.raft.codec import decode_message
from relay.cluster.raft.types import MSG_SNAP, Message, Snapshot
from relay.errors import RemoteProtocolError
from relay.util.node_ids import NodeId


class _IncomingTransfer:
    """The state of an incoming transfer from ``node``."""

    __slots__ = ("ended", "for_raft", "message", "next_chunk", "node", "stored", "tick", "writer")

    def __init__(self, node: NodeId, message: Message, tick: int, *, for_raft: bool) -> None:
        self.for_raft = for_raft  # otherwise it replaces only the state machine
        self.node = node
        self.message = message
        self.tick = tick
        self.next_chunk = 0
        self.stored = 0  # the number of chunks written
        self.writer: Any = None
        self.ended = False


class SnapshotReceiver:
    """Receives the snapshots of one group. ``stored`` is called with each snapshot once it is on disk."""

    __slots__ = ("_host", "_on_stored", "_replica", "_stores", "_transfer")

    def __init__(self, replica: Replica, host: SnapshotHost, stored: Callable[[Snapshot], object]) -> None:
        self._replica = replica
        self._host = host
        self._stores = host.stores
        self._on_stored = stored
        self._transfer: _IncomingTransfer | None = None

    @property
    def busy(self) -> bool:
        """Whether a transfer is in progress."""
        return self._transfer is not None

    def receive(self, node: NodeId, frame: SnapshotChunk) -> None:
        """Handle a snapshot chunk. Raises RemoteProtocolError if a first chunk lacks a valid MsgSnap."""
        transfer = self._transfer
        if frame.number == 0:
            if transfer is not None:
                self._abort(transfer)
            transfer = self._start_transfer(node, frame)
        if transfer is None or transfer.ended or transfer.node != node:
            return

        snapshot = transfer.message.snapshot
        assert snapshot is not None
        if (frame.index, frame.term) != (snapshot.index, snapshot.term):
            return
        if frame.number != transfer.next_chunk:
            if frame.number > transfer.next_chunk:  # a chunk was lost, so the transfer must restart
                self._refuse(transfer)
            return

        transfer.next_chunk += 1
        transfer.tick = self._host.ticks
        self._store_chunk(transfer, frame)

    def _start_transfer(self, node: NodeId, frame: SnapshotChunk) -> _IncomingTransfer | None:
        message = decode_message(frame.message)
        snapshot = message.snapshot
        if (
            message.type != MSG_SNAP
            or message.from_ != node
            or snapshot is None
            or snapshot.data
            or (snapshot.index, snapshot.term) != (frame.index, frame.term)
        ):
            raise RemoteProtocolError("the first chunk of a snapshot has no valid message")

        raft = self._replica.raw.raft
        refused = SnapshotChunkResponse(self._replica.number, frame.index, frame.term, number=0, accepted=False)
        # A copy that serves only to rebuild the state machine has ``reject`` set, and may come from a follower.
        unneeded = snapshot.index <= raft.log.committed or message.term < raft.term or message.reject
        file_machine = self._replica.file_machine
        rebuilding = file_machine is not None and 0 < file_machine.needed_index <= snapshot.index
        if unneeded and not rebuilding:
            self._host.outbound.send_chunk_response(node, refused)
            if not message.reject:
                self._replica.receive(message)  # the core responds with its own position
            return None
        if self._host.receiving >= self._host.options.snapshots_receiving_max:
            self._host.outbound.send_chunk_response(node, refused)
            return None

        self._host.receiving += 1
        self._replica.wake()
        self._transfer = _IncomingTransfer(node, message, self._host.ticks, for_raft=not unneeded)
        return self._transfer

    def _store_chunk(self, transfer: _IncomingTransfer, frame: SnapshotChunk) -> None:
        """Write a chunk in the background. The first chunk creates the file, and the last chunk commits it."""
        stores = self._stores
        number = self._replica.number
        file_machine = self._replica.file_machine
        snapshot = transfer.message.snapshot
        assert snapshot is not None

        def work() -> object:
            if transfer.ended:
                return None
            if transfer.writer is None and file_machine is not None:
                transfer.writer = file_machine.receive()
            elif transfer.writer is None:
                transfer.writer = stores.snapshots.create(number, snapshot.index, snapshot.term, snapshot.conf_state)
            if frame.data:
                transfer.writer.write(frame.data)
            if not frame.last:
                return None

            if file_machine is not None:
                reference = transfer.writer.commit()
                if transfer.for_raft:
                    writer = stores.snapshots.create(number, snapshot.index, snapshot.term, snapshot.conf_state)
                    writer.write(reference)
                    writer.commit()
                return [reference]
            transfer.writer.commit()
            identity = stores.find_snapshot(number, snapshot.index, snapshot.term)
            return list(_read_chunks(stores.snapshots, identity))

        def stored(chunks: Any, error: BaseException | None) -> None:
            if transfer.ended:
                return
            if error is not None:
                self._host.warn("group {group}: storing a snapshot failed: {error}", group=number, error=str(error))
                self._refuse(transfer)
                return

            transfer.tick = self._host.ticks
            transfer.stored += 1
            response = SnapshotChunkResponse(number, snapshot.index, snapshot.term, frame.number, accepted=True)
            self._host.outbound.send_chunk_response(transfer.node, response)
            if frame.last:
                transfer.writer = None
                self._stop_receiving(transfer)
                if chunks is not None:
                    self._host.counters.snapshots_received += 1
                    self._install(transfer, snapshot, chunks)

        stores.background(work, stored)

    def _install(self, transfer: _IncomingTransfer, snapshot: Snapshot, chunks: list[bytes]) -> None:
        replica = self._replica
        if transfer.for_raft:
            self._on_stored(snapshot)
            replica.receive_snapshot(transfer.message, chunks)
        if replica.file_machine is not None:
            replica.file_machine.restore(chunks)  # does nothing if the Raft core has just restored it
            self._host.schedule(replica)

    def _refuse(self, transfer: _IncomingTransfer) -> None:
        snapshot = transfer.message.snapshot
        assert snapshot is not None
        number = self._replica.number
        response = SnapshotChunkResponse(number, snapshot.index, snapshot.term, number=0, accepted=False)
        self._host.outbound.send_chunk_response(transfer.node, response)
        self._abort(transfer)

    def _abort(self, transfer: _IncomingTransfer) -> None:
        self._host.counters.snapshot_receive_failures += 1
        self._stop_receiving(transfer)

    def _stop_receiving(self, transfer: _IncomingTransfer) -> None:
        transfer.ended = True
        self._host.receiving -= 1
        if self._transfer is transfer:
            self._transfer = None

        def work() -> None:
            if transfer.writer is not None:
                transfer.writer.abort()

        self._stores.background(work, ignore_outcome)

    def unlinked(self, node: NodeId) -> None:
        """Abort the transfer from ``node``, whose link was lost."""
        if self._transfer is not None and self._transfer.node == node:
            self._abort(self._transfer)

    def tick(self) -> None:
        """Abort the transfer if it has stalled."""
        transfer = self._transfer
        if transfer is None:
            return

        is_writing = 0 < transfer.stored < transfer.next_chunk
        if is_writing and self._replica.file_machine is not None:
            self._keep_alive(transfer)
        elif self._host.ticks - transfer.tick > self._host.options.snapshot_ticks:
            self._abort(transfer)

    def _keep_alive(self, transfer: _IncomingTransfer) -> None:
        """Repeat the last acknowledgement while the disk is busy, so that the sender does not give up.

        Syncing a large file can take longer than the sender's timeout.
        """
        snapshot = transfer.message.snapshot
        assert snapshot is not None
        if self._host.ticks - transfer.tick >= self._host.options.election_ticks:
            transfer.tick = self._host.ticks
            number = self._replica.number
            response = SnapshotChunkResponse(number, snapshot.index, snapshot.term, transfer.stored - 1, accepted=True)
            self._host.outbound.send_chunk_response(transfer.node, response)


def _read_chunks(snapshots: Snapshots, identity: Any) -> Iterator[bytes]:
    """Yield the chunks of a snapshot, holding the file open until the last one."""
    reader = snapshots.read(identity)
    try:
        yield from reader
    finally:
        reader.close()
