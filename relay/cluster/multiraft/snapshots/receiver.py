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
from relay.cluster.multiraft.interfaces import Snapshots
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import SnapshotHost
from relay.cluster.raft.codec import decode_message
from relay.cluster.raft.types import MSG_SNAP, Message, Snapshot
from relay.errors import RemoteProtocolError


class _Receiving:
    """The state of an incoming transfer from ``node``."""

    __slots__ = ("ended", "expected", "for_raft", "message", "node", "stored", "tick", "writer")

    def __init__(self, node: int, message: Message, tick: int, *, for_raft: bool) -> None:
        self.for_raft = for_raft  # otherwise it replaces only the state machine
        self.node = node
        self.message = message
        self.tick = tick
        self.expected = 0
        self.stored = 0  # the number of chunks written
        self.writer: Any = None
        self.ended = False


class SnapshotReceiver:
    """Receives the snapshots of one group. ``stored`` is called with each snapshot once it is on disk."""

    __slots__ = ("_host", "_on_stored", "_receiving", "_replica", "_stores")

    def __init__(self, replica: Replica, host: SnapshotHost, stored: Callable[[Snapshot], object]) -> None:
        self._replica = replica
        self._host = host
        self._stores = host.stores
        self._on_stored = stored
        self._receiving: _Receiving | None = None

    @property
    def busy(self) -> bool:
        """Whether a transfer is in progress."""
        return self._receiving is not None

    def receive(self, node: int, frame: SnapshotChunk) -> None:
        """Handle a snapshot chunk. Raises RemoteProtocolError if a first chunk lacks a valid MsgSnap."""
        receiving = self._receiving
        if frame.number == 0:
            if receiving is not None:
                self._abort(receiving)
            receiving = self._begin(node, frame)
        if receiving is None or receiving.ended or receiving.node != node:
            return
        snapshot = receiving.message.snapshot
        assert snapshot is not None
        if (frame.index, frame.term) != (snapshot.index, snapshot.term):
            return
        if frame.number != receiving.expected:
            if frame.number > receiving.expected:  # a chunk was lost, so the transfer must restart
                self._refuse(receiving)
            return
        receiving.expected += 1
        receiving.tick = self._host.ticks
        self._store(receiving, frame)

    def _begin(self, node: int, frame: SnapshotChunk) -> _Receiving | None:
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
        refused = SnapshotChunkResponse(self._replica.number, frame.index, frame.term, 0, False)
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
        self._receiving = _Receiving(node, message, self._host.ticks, for_raft=not unneeded)
        return self._receiving

    def _store(self, receiving: _Receiving, frame: SnapshotChunk) -> None:
        """Write a chunk in the background. The first chunk creates the file, and the last chunk commits it."""
        stores, number, file_machine = self._stores, self._replica.number, self._replica.file_machine
        snapshot = receiving.message.snapshot
        assert snapshot is not None

        def work() -> object:
            if receiving.ended:
                return None
            if receiving.writer is None and file_machine is not None:
                receiving.writer = file_machine.receive()
            elif receiving.writer is None:
                receiving.writer = stores.snapshots.create(number, snapshot.index, snapshot.term, snapshot.conf_state)
            if frame.data:
                receiving.writer.write(frame.data)
            if not frame.last:
                return None
            if file_machine is not None:
                reference = receiving.writer.commit()
                if receiving.for_raft:
                    writer = stores.snapshots.create(number, snapshot.index, snapshot.term, snapshot.conf_state)
                    writer.write(reference)
                    writer.commit()
                return [reference]
            receiving.writer.commit()
            identity = stores.find(number, snapshot.index, snapshot.term)
            return list(_chunks(stores.snapshots, identity))

        def stored(chunks: Any, error: BaseException | None) -> None:
            if receiving.ended:
                return
            if error is not None:
                self._host.warn("group {group}: storing a snapshot failed: {error}", group=number, error=str(error))
                self._refuse(receiving)
                return
            receiving.tick = self._host.ticks
            receiving.stored += 1
            response = SnapshotChunkResponse(number, snapshot.index, snapshot.term, frame.number, True)
            self._host.outbound.send_chunk_response(receiving.node, response)
            if frame.last:
                receiving.writer = None
                self._stop_receiving(receiving)
                if chunks is not None:
                    self._host.counters.snapshots_received += 1
                    self._install(receiving, snapshot, chunks)

        stores.background(work, stored)

    def _install(self, receiving: _Receiving, snapshot: Snapshot, chunks: list[bytes]) -> None:
        replica = self._replica
        if receiving.for_raft:
            self._on_stored(snapshot)
            replica.receive_snapshot(receiving.message, chunks)
        if replica.file_machine is not None:
            replica.file_machine.restore(chunks)  # does nothing if the Raft core has just restored it
            self._host.schedule(replica)

    def _refuse(self, receiving: _Receiving) -> None:
        snapshot = receiving.message.snapshot
        assert snapshot is not None
        number = self._replica.number
        self._host.outbound.send_chunk_response(
            receiving.node, SnapshotChunkResponse(number, snapshot.index, snapshot.term, 0, False)
        )
        self._abort(receiving)

    def _abort(self, receiving: _Receiving) -> None:
        self._host.counters.snapshots_unreceived += 1
        self._stop_receiving(receiving)

    def _stop_receiving(self, receiving: _Receiving) -> None:
        receiving.ended = True
        self._host.receiving -= 1
        if self._receiving is receiving:
            self._receiving = None

        def work() -> None:
            if receiving.writer is not None:
                receiving.writer.abort()

        self._stores.background(work, _ignore)

    def unlinked(self, node: int) -> None:
        """Abort the transfer from ``node``, whose link was lost."""
        if self._receiving is not None and self._receiving.node == node:
            self._abort(self._receiving)

    def tick(self) -> None:
        """Abort the transfer if it has stalled."""
        before = self._host.ticks - self._host.options.snapshot_ticks
        receiving = self._receiving
        if (
            receiving is not None
            and self._replica.file_machine is not None
            and 0 < receiving.stored < receiving.expected
        ):
            self._keep_alive(receiving)
        elif self._receiving is not None and self._receiving.tick < before:
            self._abort(self._receiving)

    def _keep_alive(self, receiving: _Receiving) -> None:
        """Repeat the last acknowledgement while the disk is busy, so that the sender does not give up.

        Syncing a large file can take longer than the sender's timeout.
        """
        snapshot = receiving.message.snapshot
        assert snapshot is not None
        if self._host.ticks - receiving.tick >= self._host.options.election_ticks:
            receiving.tick = self._host.ticks
            number = self._replica.number
            response = SnapshotChunkResponse(number, snapshot.index, snapshot.term, receiving.stored - 1, True)
            self._host.outbound.send_chunk_response(receiving.node, response)


def _chunks(snapshots: Snapshots, identity: Any) -> Iterator[bytes]:
    """Yield the chunks of a snapshot, holding the file open until the last one."""
    reader = snapshots.read(identity)
    try:
        yield from reader
    finally:
        reader.close()


def _ignore(_: object, error: BaseException | None) -> None:
    """Ignore the result of an abort."""
