"""Shares per-address connection counts between workers, so that connection limits apply to the whole node.

Each worker sends its changed counts to the other workers after ``STEP_S`` seconds. A worker that has just connected
receives all counts. When a worker dies, the other workers discard its counts.
"""

from __future__ import annotations

from typing import Final

from relay.node.admission import AdmissionService
from relay.node.service import NodeService, NodeServices
from relay.node.workers.links import WorkerLinkService

STEP_S: Final = 0.02
"""The delay before sending changed counts. A limit can be exceeded during this time."""
ROWS_MAX: Final = 10_000
"""The most addresses in one message."""


class ConnectionCountService(NodeService):
    """Exchanges one worker's connection counts with the other workers.

    Connections that are exempt from the per-address limit, such as those from a proxy, are counted under the address
    "".
    """

    def __init__(self, node: NodeServices) -> None:
        self._reactor = node.reactor
        self._workers = [number for number in range(node.process.count) if number != node.process.number]
        self._addresses = node[AdmissionService].admission.addresses
        self._rpc = node[WorkerLinkService].rpc
        self._changed: set[str] = set()
        self._send_scheduled = False
        self._worker_counts: dict[int, dict[str, int]] = {}
        self._totals: dict[int, int] = {}
        self._rpc.register_with_sender("connections", tuple[int, dict[str, int]], self._counts_received)
        self._rpc.observe_peers(on_ready=self._worker_ready, on_lost=self._worker_lost)
        self._addresses.set_change_callback(self._count_changed)

    def _count_changed(self, address: str) -> None:
        self._changed.add(address)
        if not self._send_scheduled:
            self._send_scheduled = True
            self._reactor.callLater(STEP_S, self._flush)

    def _flush(self) -> None:
        self._send_scheduled = False
        changed = self._changed
        self._changed = set()
        counts = self._addresses.counts
        self._send_counts(self._workers, {address: counts.get(address, 0) for address in changed})

    def _send_counts(self, workers: list[int], counts: dict[str, int]) -> None:
        rows = list(counts.items())
        for start in range(0, max(len(rows), 1), ROWS_MAX):
            for worker in workers:
                self._rpc.notify(worker, "connections", (self._addresses.total, dict(rows[start : start + ROWS_MAX])))

    def _counts_received(self, worker: int, content: tuple[int, dict[str, int]]) -> None:
        self._totals[worker], counts = content
        worker_counts = self._worker_counts.setdefault(worker, {})
        for address, count in counts.items():
            if count:
                worker_counts[address] = count
            else:
                worker_counts.pop(address, None)
        self._update_totals()

    def _worker_lost(self, worker: int) -> None:
        self._worker_counts.pop(worker, None)
        self._totals.pop(worker, None)
        self._update_totals()

    def _worker_ready(self, worker: int) -> None:
        self._send_counts([worker], self._addresses.counts)

    def _update_totals(self) -> None:
        self._addresses.in_other_workers = sum(self._totals.values())
        self._addresses.other_worker_counts = tuple(self._worker_counts.values())
