"""Sends a snapshot to a Raft member when the entries that it needs have already been removed from the log.

::

    MsgSnap from the core ─▶ background reader ─▶ chunks, at most ``snapshot_window`` unacknowledged
                                                  ─▶ the last one acknowledged ─▶ core: delivered

"The core" is the Raft algorithm (``relay.cluster.raft``). It requests a transfer by emitting a MsgSnap message.

Snapshot chunks have the lowest priority on the connection, so heartbeats and entries overtake them. A failed transfer
is reported to the Raft core, which retries after the member's next heartbeat response.

If a state machine keeps its state in a file, each transfer makes a temporary copy of that file. To limit the disk space
that these copies use, a large file is copied only when no other transfer is in progress.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from relay.cluster.links.frames import SnapshotChunk, SnapshotChunkResponse
from relay.cluster.multiraft.replica import Replica
from relay.cluster.multiraft.snapshots.builder import SnapshotHost
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import Message


class _Sending:
    """The state of an outgoing transfer to ``node``."""

    __slots__ = ("acknowledged", "chunks", "ended", "message", "node", "reader", "reading", "sent", "tick")

    def __init__(self, node: int, message: Message, tick: int) -> None:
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

    __slots__ = ("_host", "_replica", "_sending", "_stores")

    def __init__(self, replica: Replica, host: SnapshotHost) -> None:
        self._replica = replica
        self._host = host
        self._stores = host.stores
        self._sending: dict[int, _Sending] = {}

    @property
    def busy(self) -> bool:
        """Whether any transfer is in progress."""
        return bool(self._sending)

    def is_sending_to(self, node: int) -> bool:
        """Return whether a transfer to ``node`` is in progress."""
        return node in self._sending

    def send(self, message: Message) -> None:
        """Start the transfer that the core's MsgSnap requests."""
        node, snapshot = message.to, message.snapshot
        assert snapshot is not None
        self._stop_sending(node)
        if self._host.sending >= self._host.options.snapshots_sending_max or not self._can_copy(snapshot.index):
            self._report(node, failed=True)
            return
        self._host.sending += 1
        sending = self._sending[node] = _Sending(node, message, self._host.ticks)
        self._replica.copying_to.add(node)
        self._replica.wake()
        stores, number = self._stores, self._replica.number

        def opened(reader: Any, error: BaseException | None) -> None:
            if sending.ended:
                if error is None:
                    stores.background(reader.close, _ignore)
            elif error is not None:
                self._failed(sending, str(error))
            else:
                sending.reader, sending.chunks, sending.reading = reader, iter(reader), False
                self._pump(sending)

        file_machine = self._replica.file_machine
        if file_machine is None:
            stores.background(lambda: stores.snapshots.read(stores.find(number, snapshot.index, snapshot.term)), opened)
        else:
            file_machine.settle(lambda: opened(file_machine.export(snapshot.index, self._host.level.active), None))

    def _can_copy(self, index: int) -> bool:
        """Return whether the state file can be copied now, with all entries up to ``index`` applied.

        Return True if the group's state machine does not use a file.
        """
        replica, host = self._replica, self._host
        if replica.file_machine is None:
            return True
        if replica.file_machine.needed_index or replica.applier.index < index:
            return False
        return not host.sending or replica.file_machine.size_bytes <= host.options.snapshot_log_bytes

    def _pump(self, sending: _Sending) -> None:
        """Read and send the next chunk, unless too many chunks are unacknowledged."""
        if sending.reading or sending.chunks is None or sending.ended:
            return
        if sending.sent - sending.acknowledged >= self._host.options.snapshot_window:
            return
        sending.reading = True
        chunks = sending.chunks

        def read(chunk: Any, error: BaseException | None) -> None:
            sending.reading = False
            if sending.ended:
                return
            if error is not None:
                self._failed(sending, str(error))
                return
            if chunk is None:
                sending.chunks = None
            if self._replica.file_machine is not None:
                sending.tick = self._host.ticks
            self._send_chunk(sending, chunk)

        self._stores.background(lambda: next(chunks, None), read)

    def _send_chunk(self, sending: _Sending, chunk: bytes | None) -> None:
        snapshot = sending.message.snapshot
        assert snapshot is not None
        first = encode_message(sending.message) if not sending.sent else b""
        frame = SnapshotChunk(
            self._replica.number, snapshot.index, snapshot.term, sending.sent, chunk is None, first, chunk or b""
        )
        if not self._host.outbound.send_chunk(sending.node, frame):
            self._failed(sending, "the link is gone, or its queue is full")
            return
        sending.sent += 1
        self._pump(sending)

    def acknowledged(self, node: int, frame: SnapshotChunkResponse) -> None:
        """Handle the receiver's response to a chunk."""
        sending = self._sending.get(node)
        if sending is None or sending.ended:
            return
        snapshot = sending.message.snapshot
        assert snapshot is not None
        if (frame.index, frame.term) != (snapshot.index, snapshot.term):
            return
        if not frame.accepted:
            self._failed(sending, "the other node aborted the transfer")
            return
        sending.acknowledged = max(sending.acknowledged, min(frame.number + 1, sending.sent))
        sending.tick = self._host.ticks
        if sending.chunks is None and sending.acknowledged == sending.sent:
            self._host.counters.snapshots_sent += 1
            self._stop_sending(node)
            self._report(node, failed=False)
        else:
            self._pump(sending)

    def _failed(self, sending: _Sending, why: str) -> None:
        self._host.counters.snapshots_unsent += 1
        self._host.warn(
            "group {group}: sending a snapshot to node {node} failed: {why}",
            group=self._replica.number,
            node=sending.node,
            why=why,
        )
        self._stop_sending(sending.node)
        self._report(sending.node, failed=True)

    def _stop_sending(self, node: int) -> None:
        sending = self._sending.pop(node, None)
        if sending is not None:
            sending.ended = True
            self._host.sending -= 1
            self._replica.copying_to.discard(node)
            if sending.reader is not None:
                self._stores.background(sending.reader.close, _ignore)

    def _report(self, node: int, *, failed: bool) -> None:
        self._replica.raw.report_snapshot(node, failed=failed)
        self._host.schedule(self._replica)

    def unlinked(self, node: int) -> None:
        """Abort the transfer to ``node``, whose link was lost."""
        sending = self._sending.get(node)
        if sending is not None:
            self._failed(sending, "the link ended")

    def tick(self) -> None:
        """Abort stalled transfers."""
        before = self._host.ticks - self._host.options.snapshot_ticks
        for sending in list(self._sending.values()):
            if sending.reading and self._replica.file_machine is not None:
                self._keep_alive(sending)
            elif sending.tick < before:
                self._failed(sending, "no progress")

    def _keep_alive(self, sending: _Sending) -> None:
        """Send an empty chunk while a large file is being copied, so that the receiver does not ask another node."""
        due = self._host.ticks - sending.tick >= self._host.options.election_ticks
        if due and sending.chunks is not None and sending.acknowledged == sending.sent:
            self._send_chunk(sending, b"")


def _ignore(_: object, error: BaseException | None) -> None:
    """Ignore the result of closing a reader."""
