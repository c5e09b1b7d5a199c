"""Sends a snapshot to a Raft member when the entries that it needs have already been removed from the log.

::

    MsgSnap from the core ─▶ background reader ─▶ chunks, at most ``snapshot_window`` unacknowledged
                                                  ─▶ the last one acknowledged ─▶ core: delivered

"The core" is the Raft algorithm (``relay.cluster.raft``). It requests a transfer by emitting a MsgSnap message.

Snapshot chunks have the lowest priority on the connection, so heartbeats and entries overtake them. A failed transfer
is reported to the Raft core, which retries after the member's next heartbeat response.

If a state machine keeps its state in a file, each transfer makes a temporary copy of that file. To limit the disk space
that these copies use, a large file is copied only when no other transfer is in progress. No file is copied unless
the disk has room for it.

By default, chunks have 128 KiB, four of them may be unacknowledged, and a node sends four and receives four snapshots
at a time. A failed transfer restarts from the beginning. The receiver renames a file's copy over its own file.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from relay.cluster.links.frames import SnapshotChunk, SnapshotChunkResponse
from relay.cluster.multiraft.interfaces import ignore_outcome
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import SnapshotHost
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import Message
from relay.util.node_ids import NodeId


class _OutgoingTransfer:
    """The state of an outgoing transfer to ``node``."""

    __slots__ = ("acknowledged", "chunks", "ended", "message", "node", "reader", "reading", "sent", "tick")

    def __init__(self, node: NodeId, message: Message, tick: int) -> None:
        self.node = node
        self.message = message
        self.tick = tick  # when it last made progress
        self.reader: Any = None
        self.chunks: Iterator[bytes] | None = None  # None before opening and after the last chunk
        self.reading = True
        self.sent = 0
        self.acknowledged = 0
        self.ended = False


class SnapshotSender:
    """Sends the snapshots of one group, with at most one transfer per member."""

    __slots__ = ("_host", "_replica", "_stores", "_transfers")

    def __init__(self, replica: Replica, host: SnapshotHost) -> None:
        self._replica = replica
        self._host = host
        self._stores = host.stores
        self._transfers: dict[int, _OutgoingTransfer] = {}

    @property
    def busy(self) -> bool:
        """Whether any transfer is in progress."""
        return bool(self._transfers)

    def is_sending_to(self, node: NodeId) -> bool:
        """Return whether a transfer to ``node`` is in progress."""
        return node in self._transfers

    def send(self, message: Message) -> None:
        """Start the transfer that the core's MsgSnap requests."""
        node = message.to
        snapshot = message.snapshot
        assert snapshot is not None
        self._stop_sending(node)
        if self._host.sending >= self._host.options.snapshots_sending_max or not self._can_copy(snapshot.index):
            self._report_to_core(node, failed=True)
            return

        self._host.sending += 1
        transfer = self._transfers[node] = _OutgoingTransfer(node, message, self._host.ticks)
        self._replica.copying_to.add(node)
        self._replica.wake()
        stores = self._stores
        number = self._replica.number

        def opened(reader: Any, error: BaseException | None) -> None:
            if transfer.ended:
                if error is None:
                    stores.background(reader.close, ignore_outcome)
            elif error is not None:
                self._fail_transfer(transfer, str(error))
            else:
                transfer.reader = reader
                transfer.chunks = iter(reader)
                transfer.reading = False
                self._send_next_chunk(transfer)

        file_machine = self._replica.file_machine
        if file_machine is None:
            stores.background(
                lambda: stores.snapshots.read(stores.find_snapshot(number, snapshot.index, snapshot.term)), opened
            )
        else:
            file_machine.settle(lambda: opened(file_machine.export(snapshot.index), None))

    def _can_copy(self, index: int) -> bool:
        """Return whether the state file can be copied now, with all entries up to ``index`` applied.

        Return True if the group's state machine does not use a file.
        """
        replica = self._replica
        host = self._host
        if replica.file_machine is None:
            return True
        if replica.file_machine.needed_index or replica.applier.index < index:
            return False
        if host.sending and replica.file_machine.size_bytes > host.options.snapshot_log_bytes:
            return False
        return replica.file_machine.admit_copy()

    def _send_next_chunk(self, transfer: _OutgoingTransfer) -> None:
        """Read and send the next chunk, unless too many chunks are unacknowledged."""
        if transfer.reading or transfer.chunks is None or transfer.ended:
            return
        if transfer.sent - transfer.acknowledged >= self._host.options.snapshot_window:
            return
        transfer.reading = True
        chunks = transfer.chunks

        def read(chunk: Any, error: BaseException | None) -> None:
            transfer.reading = False
            if transfer.ended:
                return
            if error is not None:
                self._fail_transfer(transfer, str(error))
                return

            if chunk is None:
                transfer.chunks = None
            if self._replica.file_machine is not None:
                transfer.tick = self._host.ticks
            self._send_chunk(transfer, chunk)

        self._stores.background(lambda: next(chunks, None), read)

    def _send_chunk(self, transfer: _OutgoingTransfer, chunk: bytes | None) -> None:
        snapshot = transfer.message.snapshot
        assert snapshot is not None
        message = encode_message(transfer.message) if not transfer.sent else b""
        frame = SnapshotChunk(
            group=self._replica.number,
            index=snapshot.index,
            term=snapshot.term,
            number=transfer.sent,
            last=chunk is None,
            message=message,
            data=chunk or b"",
        )
        if not self._host.outbound.send_chunk(transfer.node, frame):
            self._fail_transfer(transfer, "the link is gone, or its queue is full")
            return
        transfer.sent += 1
        self._send_next_chunk(transfer)

    def acknowledged(self, node: NodeId, frame: SnapshotChunkResponse) -> None:
        """Handle the receiver's response to a chunk."""
        transfer = self._transfers.get(node)
        if transfer is None or transfer.ended:
            return
        snapshot = transfer.message.snapshot
        assert snapshot is not None
        if (frame.index, frame.term) != (snapshot.index, snapshot.term):
            return
        if not frame.accepted:
            self._fail_transfer(transfer, "the other node aborted the transfer")
            return

        transfer.acknowledged = max(transfer.acknowledged, min(frame.number + 1, transfer.sent))
        transfer.tick = self._host.ticks
        if transfer.chunks is None and transfer.acknowledged == transfer.sent:
            self._host.counters.snapshots_sent += 1
            self._stop_sending(node)
            self._report_to_core(node, failed=False)
        else:
            self._send_next_chunk(transfer)

    def _fail_transfer(self, transfer: _OutgoingTransfer, reason: str) -> None:
        self._host.counters.snapshot_send_failures += 1
        self._host.warn(
            "group {group}: sending a snapshot to node {node} failed: {why}",
            group=self._replica.number,
            node=transfer.node,
            why=reason,
        )
        self._stop_sending(transfer.node)
        self._report_to_core(transfer.node, failed=True)

    def _stop_sending(self, node: NodeId) -> None:
        transfer = self._transfers.pop(node, None)
        if transfer is not None:
            transfer.ended = True
            self._host.sending -= 1
            self._replica.copying_to.discard(node)
            if transfer.reader is not None:
                self._stores.background(transfer.reader.close, ignore_outcome)

    def _report_to_core(self, node: NodeId, *, failed: bool) -> None:
        self._replica.raw.report_snapshot(node, failed=failed)
        self._host.schedule(self._replica)

    def unlinked(self, node: NodeId) -> None:
        """Abort the transfer to ``node``, whose link was lost."""
        transfer = self._transfers.get(node)
        if transfer is not None:
            self._fail_transfer(transfer, "the link ended")

    def tick(self) -> None:
        """Abort stalled transfers."""
        cutoff_tick = self._host.ticks - self._host.options.snapshot_ticks
        for transfer in list(self._transfers.values()):
            if transfer.reading and self._replica.file_machine is not None:
                self._keep_alive(transfer)
            elif transfer.tick < cutoff_tick:
                self._fail_transfer(transfer, "no progress")

    def _keep_alive(self, transfer: _OutgoingTransfer) -> None:
        """Send an empty chunk while a large file is being copied, so that the receiver does not ask another node."""
        due = self._host.ticks - transfer.tick >= self._host.options.election_ticks
        if due and transfer.chunks is not None and transfer.acknowledged == transfer.sent:
            self._send_chunk(transfer, b"")
