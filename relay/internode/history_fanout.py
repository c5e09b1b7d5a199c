"""Forwards stored publications from the process that hosts a history to the other workers.

Each stored publication is delivered to the local subscribers, and sent to every worker that has subscribers. The
publisher gets its response only when no link to a worker has more than ``CONGESTED_BYTES`` queued.

A slow worker therefore slows publishers down instead of losing messages. A worker can still miss publications while it
is considered lost. When the worker returns, it is sent a ``missed`` notice. It then makes its clients reconnect and
recover the missed publications.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Final

from relay.interfaces.records import HistoryAppend, Publication
from relay.internode.exchange import MessageExchange
from relay.internode.peer_rpc import BaseRpc
from relay.internode.remote_history import PIECE_BYTES, StoredPublication
from relay.util.timer_wheel import TimerWheel

CONGESTED_BYTES: Final = 4_194_304
BEHIND_BYTES: Final = 3 * CONGESTED_BYTES
POLL_INTERVAL_S: Final = 0.01
ROWS_PER_RECORD_MAX: Final = 8
"""The receiver delivers all publications of a record in one reactor iteration."""


class HistoryFanout:
    """Sends newly stored publications to the workers that need them.

    Args:
        deliver_locally: Delivers a publication to the clients of this process.
        deliver_to_groups: Delivers a publication to the shared subscriptions that its publisher's worker leaves out.
    """

    def __init__(
        self,
        exchange: MessageExchange,
        rpc: BaseRpc,
        wheel: TimerWheel,
        deliver_locally: Callable[..., object],
        deliver_to_groups: Callable[[HistoryAppend], object] = lambda append: None,
    ) -> None:
        self._directory = exchange.directory
        self._peers = exchange.peers
        self._rpc = rpc
        self._wheel = wheel
        self._deliver_locally = deliver_locally
        self._deliver_to_groups = deliver_to_groups
        self._waiting_publishers: deque[Callable[[], None]] = deque()
        self._lost_workers: set[int] = set()

    def send_batch(self, batch: Sequence[HistoryAppend], done: Callable[[], None]) -> None:
        """Send a batch of publications to the workers that have subscribers. Retained messages go to all workers.

        ``done`` is called once no link to a worker is congested.
        """
        rows_by_worker: dict[int, list[StoredPublication]] = defaultdict(list)
        bytes_by_worker: dict[int, int] = defaultdict(int)
        peers = self._peers
        for append in batch:
            publication = Publication(append.offset, append.at_ms, append.expires_ms, append.frame, append.retained)
            row = (append.realm, append.channel, append.epoch, publication)
            node_mask = peers.usable_mask
            if not append.retained:
                node_mask &= self._directory.nodes_with_subscribers(append.realm, append.channel)
            for peer in peers.in_mask(node_mask) if node_mask else ():
                worker = self._rpc.process_id(peer.node)
                if worker < 0:
                    continue  # it is on another node, which has its own copy of the history
                rows_by_worker[worker].append(row)
                bytes_by_worker[worker] += len(append.frame)
                if bytes_by_worker[worker] > PIECE_BYTES or len(rows_by_worker[worker]) >= ROWS_PER_RECORD_MAX:
                    self._rpc.notify(worker, "stored", rows_by_worker.pop(worker))
                    bytes_by_worker[worker] = 0
            self._deliver_locally(*row)
            if append.stored_groups:
                self._deliver_to_groups(append)

        for worker, worker_rows in rows_by_worker.items():
            self._rpc.notify(worker, "stored", worker_rows)

        if self._waiting_publishers or self._is_congested():
            if not self._waiting_publishers:
                self._wheel.call_later(POLL_INTERVAL_S, self._poll_congestion)
            self._waiting_publishers.append(done)
        else:
            done()

    def forward(self, realm: str, channel: str, epoch: str, publication: Publication) -> None:
        """Forward a publication that the cluster has stored.

        This method cannot slow the publisher down. A worker that lags too far behind therefore misses the publication.
        Once that worker has caught up, it is sent a ``missed`` notice.
        """
        peers = self._peers
        node_mask = (
            peers.usable_mask if publication.retained else self._directory.nodes_with_subscribers(realm, channel)
        )
        for peer in peers.in_mask(node_mask & peers.usable_mask):
            worker = self._rpc.process_id(peer.node)
            if worker < 0 or worker in self._lost_workers:
                continue
            if peers.batcher.waiting_bytes(peer) > BEHIND_BYTES:
                self._lost_workers.add(worker)
                self._await_drain(worker)
            else:
                self._rpc.notify(worker, "stored", [(realm, channel, epoch, publication)])

    def _await_drain(self, worker: int) -> None:
        peer = self._peers.by_node.get(self._rpc.node_of(worker))
        if peer is not None and self._peers.batcher.waiting_bytes(peer) > CONGESTED_BYTES:
            self._wheel.call_later(POLL_INTERVAL_S, lambda: self._await_drain(worker))
        else:
            self.worker_ready(worker)

    def _is_congested(self) -> bool:
        peers = self._peers
        for peer in peers.in_mask(peers.usable_mask):
            is_busy_worker = peer.has_backlog and self._rpc.process_id(peer.node) >= 0
            if is_busy_worker and peers.batcher.waiting_bytes(peer) > CONGESTED_BYTES:
                return True
        return False

    def _poll_congestion(self) -> None:
        if self._is_congested():
            self._wheel.call_later(POLL_INTERVAL_S, self._poll_congestion)
            return
        waiting, self._waiting_publishers = self._waiting_publishers, deque()
        for done in waiting:
            done()

    def when_synced(self, worker: int, version: int, function: Callable[[], None], boot: int = 0) -> None:
        """Call ``function`` once this process is up to date with the subscriptions of ``worker``.

        Each worker numbers its subscription changes, and ``version`` is the number to wait for. ``boot`` identifies the
        current run of the worker's process, or is 0 if the run is not known yet. The wait also ends if the worker
        restarts, because its numbering then starts again.
        """
        peer = self._peers.by_node.get(self._rpc.node_of(worker))
        if peer is None or peer.interest.version >= version or (boot and peer.interest.boot != boot):
            function()
        else:
            boot = peer.interest.boot
            self._wheel.call_later(POLL_INTERVAL_S, lambda: self.when_synced(worker, version, function, boot))

    def worker_lost(self, worker: int) -> None:
        """Record that a worker has exited or gone silent."""
        self._lost_workers.add(worker)

    def worker_ready(self, worker: int) -> None:
        """Notify a returning worker if it has missed publications."""
        if worker in self._lost_workers:
            self._lost_workers.discard(worker)
            self._rpc.notify(worker, "missed", None)
