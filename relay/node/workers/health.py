"""Shares health problems between worker processes, so that each worker reports the state of the whole node.

At each periodic tick, each secondary worker sends a report to worker 0, the primary worker. The response lists the
problems of all other workers.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from relay.errors import RelayError
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.node.workers.links import WorkerLinkService
from relay.util.coroutines import error_as_result
from relay.util.process_limits import resident_bytes


class WorkerReport(msgspec.Struct, frozen=True):
    """A secondary worker's own problems and resource usage."""

    problems: list[Problem]
    sessions: int
    resident_bytes: int


class WorkerHealthService(NodeService):
    """Exchanges this worker's problems with the other workers.

    Attributes:
        reports: In worker 0, the latest report of each connected worker.
    """

    def __init__(self, node: NodeServices) -> None:
        self.reports: dict[int, WorkerReport] = {}
        self._node = node
        self._rpc = node[WorkerLinkService].rpc
        self._received: list[Problem] = []
        self._in_flight = False
        self._rpc.register_with_sender("health", WorkerReport, self._report_received)
        self._rpc.observe_peers(on_lost=lambda worker: self.reports.pop(worker, None))

    def other_workers_problems(self) -> Iterator[Problem]:
        """Yield the problems of the other workers."""
        yield from self._received
        for report in self.reports.values():
            yield from report.problems

    def startService(self) -> None:
        """Send the first report, so that a restarted worker knows the node's problems before it serves clients."""
        super().startService()
        self._send_report()

    def tick(self, now_s: float) -> None:
        """Send a report to worker 0."""
        self._send_report()

    def _send_report(self) -> None:
        if self._node.owns_data or self._in_flight:
            return
        self._in_flight = True
        report = WorkerReport(self._node.problems(), len(self._node[CoreService].hub.sessions), resident_bytes())
        response = self._rpc.call(0, "health", report, list[Problem])
        response.addErrback(error_as_result).addCallback(self._response_received)

    def _response_received(self, problems: list[Problem] | RelayError) -> None:
        self._in_flight = False
        if not isinstance(problems, RelayError):  # After an error, the last list stays in use until the next tick.
            self._received = problems

    def _report_received(self, worker: int, report: WorkerReport) -> list[Problem]:
        self.reports.pop(worker, None)
        others = [*self._node.problems(), *self.other_workers_problems()]
        self.reports[worker] = report
        return others
