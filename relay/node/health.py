"""Combines the problems that a node's services report, and decides whether the node is ready.

``/readyz``, gRPC health checks, the metrics and the admin API all read this one list. The list is not cached. The
services are queried each time it is read, so a problem disappears as soon as its cause does.

The kind ``capacity`` lasts for a minute after a refused call or an exceeded budget, and for up to five minutes after a
job's result could not be stored. A node that was down while it was removed reports ``removed`` only once it reaches
most of the other voters that it knew. In the list of ended problems, overlapping ones of one kind count as one.
"""

from __future__ import annotations

import copy
import math
import socket
from collections import deque
from collections.abc import Collection, Iterator
from typing import Final

from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.logger import Logger, LogLevel, LogPublisher

from relay.admin.schema._problems import PROBLEMS_MAX, EndedProblem
from relay.admin.schema.node import NodeProblem
from relay.admin.schema.status import NodeHealth
from relay.config import Config
from relay.core.budgets.refusals import BUDGETS_EXCEEDED
from relay.interfaces.problems import CONNECTING_TO_REDIS, PROBLEM_KINDS, Problem
from relay.node._outages import OutageTracker
from relay.node.admission import AdmissionService
from relay.node.application_start import ApplicationStartService
from relay.node.checks.guards.report import guard_warnings
from relay.node.checks.per_node import per_node_warnings
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.store.filesystem import disk_space
from relay.util.process_limits import resident_bytes
from relay.util.version import installed_version

log = Logger()

READY: Final = "ready"
NAME_ID_DIGITS: Final = 6
ACCESS_WARNINGS_MAX: Final = 20
DISCONNECT_OVER_S: Final = 3.0
"""Disconnections are spread over this many seconds, so that the clients do not all reach other nodes at once."""
STARTUP_KINDS: Final = ("majority", "catching-up", "missing-node")
"""The kinds of problem that every node has while its cluster is starting."""
STARTUP_S_MAX: Final = 60.0
NO_MAJORITY: Final = "this node has no majority in its cluster; connect to another node"


class HealthService(NodeService):
    """Reports the problems and the readiness of the whole node, including its other workers.

    If this node has been removed from its cluster or cannot reach a majority, the service also disconnects the clients,
    so that they reconnect to other nodes.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._hub = node[CoreService].hub
        self._admission = node[AdmissionService].admission
        self._started_s = self._hub.clock.seconds()
        self._first_seen_s: dict[str, float] = {}  # when each current kind of problem was first seen
        self._latest_problems: dict[str, Problem] = {}  # by kind, as of the last tick
        self._ended_problems: deque[EndedProblem] = deque(maxlen=PROBLEMS_MAX)
        self._outages = OutageTracker(node)
        self._first_ready_s = math.inf
        self._has_disconnected_clients = False
        self._default_name = f"{socket.gethostname()}-{node[CoreService].node_id[:NAME_ID_DIGITS]}"
        # Every worker sees the same problems, so only one logs them.
        self._log = log if node.owns_data else Logger(observer=LogPublisher())
        self._checked_config: Config | None = None
        self._access_warnings: tuple[str, ...] = ()
        self._workers = None
        if node.worker is not None:
            from relay.node.workers.health import WorkerHealthService

            self._workers = node[WorkerHealthService]
        self.collectors = (HealthCollector(self),)

    @property
    def node_name(self) -> str:
        """The name under which operators see the node."""
        return self._node.config.node_name or self._default_name

    def current_problems(self) -> list[Problem]:
        """Return the node's problems. The problems that make the node unready come first."""
        problems = self._node.problems()
        if self._workers is not None:
            problems += self._workers.other_workers_problems()
        return sorted(dict.fromkeys(problems), key=lambda problem: (not problem.unready, _is_about_budgets(problem)))

    def ended_problems(self) -> tuple[EndedProblem, ...]:
        """Return the problems that have ended most recently. Every worker sees the same, so only one reports them."""
        if not self._node.owns_data:
            return ()
        # The admin API writes the node's number into the rows that it returns.
        return tuple(map(copy.copy, self._ended_problems))

    def state(self, exclude: Collection[str] = ()) -> str:
        """Return ``ready``, ``draining``, ``starting`` or ``unready``, ignoring the kinds of problem in ``exclude``."""
        if self._node.is_draining or self._admission.draining.is_active or self._node.config.offline:
            return "draining"

        remote_nodes = self._hub.remote_nodes
        is_waiting_for_nodes = remote_nodes is not None and not remote_nodes.startup.is_finished
        if self._node.process.is_waiting_for_workers() or is_waiting_for_nodes:
            return "starting"

        if any(problem.unready and problem.kind not in exclude for problem in self.current_problems()):
            return "unready"
        return READY

    def reported_state(self, exclude: Collection[str] = ()) -> str:
        """Return the state for ``/readyz``, which is also ``starting`` until the application has started.

        Excluding the kind ``application`` skips that wait.
        """
        state = self.state(exclude)
        if state == READY and "application" not in exclude and self._node[ApplicationStartService].is_starting:
            return "starting"
        return state

    def ready(self) -> bool:
        """Return whether the node should receive new clients."""
        return self.state() == READY

    def summary(self) -> NodeHealth:
        """Describe the node for ``cluster.status``."""
        worker_reports = []
        if self._workers is not None and self._node.deployment.groups_workers:
            worker_reports = list(self._workers.reports.values())

        free, total = disk_space(self._node.config.data)
        return NodeHealth(
            state=self.state(),
            problems=tuple(
                NodeProblem(kind=problem.kind, message=problem.message, unready=problem.unready)
                for problem in self.current_problems()
            ),
            version=installed_version(),
            uptime_s=int(self._hub.clock.seconds() - self._started_s),
            sessions=len(self._hub.sessions) + sum(report.sessions for report in worker_reports),
            resident_bytes=resident_bytes() + sum(report.resident_bytes for report in worker_reports),
            disk_free_bytes=free,
            disk_total_bytes=total,
            name=self.node_name,
            per_node=tuple(per_node_warnings(self._node.config)),
            access_warnings=self._current_access_warnings(),
            id=self._node[CoreService].node_id,
        )

    def _current_access_warnings(self) -> tuple[str, ...]:
        """Return the ineffective access settings. They are not problems, since ``/readyz`` shows those to anybody."""
        config = self._node.config
        if config is not self._checked_config:
            warnings = guard_warnings(config)
            omitted = len(warnings) - ACCESS_WARNINGS_MAX
            if omitted > 0:
                warnings[ACCESS_WARNINGS_MAX:] = [f"`relay config check` lists {omitted} more access warnings"]
            self._access_warnings = tuple(warnings)
            self._checked_config = config
        return self._access_warnings

    def tick(self, now_s: float) -> None:
        """React to the kinds of problem that have appeared or ended since the last tick."""
        problem_by_kind: dict[str, Problem] = {problem.kind: problem for problem in reversed(self.current_problems())}
        if self._first_ready_s == math.inf and self.ready():
            self._first_ready_s = now_s
        for kind, problem in problem_by_kind.items():
            if kind not in self._first_seen_s:
                self._first_seen_s[kind] = now_s
                self._problem_started(problem)
            elif self._latest_problems[kind] == CONNECTING_TO_REDIS and problem != CONNECTING_TO_REDIS:
                self._log_problem(problem)  # There has been no warning yet.
            elif _is_about_budgets(self._latest_problems[kind]) and not _is_about_budgets(problem):
                self._log_problem(problem)  # Any user can cause the earlier one, so it must not hide this one.
            elif problem.public_message == self._latest_problems[kind].message != problem.message:
                self._log_problem(problem)  # It has gained details, such as the names of the largest channels.
        for kind in self._first_seen_s.keys() - problem_by_kind.keys():
            ended = self._latest_problems[kind]
            self._record_ended(kind, ended.message, self._first_seen_s.pop(kind), now_s, unready=ended.unready)
            self._problem_ended(kind)
        self._latest_problems = problem_by_kind
        if self._node.owns_data:
            for outage, duration_s in self._outages.collect_ended(now_s):
                self._record_ended(outage.kind, outage.message, now_s - duration_s, now_s, unready=False)

        cluster = self._node.config.cluster
        if cluster is None or not cluster.disconnect_after_s or self._has_disconnected_clients:
            return
        without_majority_s = now_s - self._first_seen_s.get("majority", now_s)
        if without_majority_s >= cluster.disconnect_after_s:
            self._has_disconnected_clients = True
            # Clients may reconnect here. If no node has a majority, this node can still deliver messages that need no
            # storage.
            self._admission.draining.disconnect_clients(DISCONNECT_OVER_S, NO_MAJORITY)

    def _log_problem(self, problem: Problem) -> None:
        level = LogLevel.info if problem == CONNECTING_TO_REDIS else LogLevel.warn
        self._log.emit(level, "problem ({kind}): {message}", kind=problem.kind, message=problem.message)

    def _problem_started(self, problem: Problem) -> None:
        self._log_problem(problem)
        if problem.kind == "removed" and not self._node.is_draining:
            self._admission.draining.start(DISCONNECT_OVER_S)

    def _was_part_of_start(self, kind: str, started_s: float, ended_s: float) -> bool:
        """Return whether a problem was only the ordinary wait for the other nodes before this one was first ready."""
        return kind in STARTUP_KINDS and started_s < self._first_ready_s and ended_s - started_s < STARTUP_S_MAX

    def _record_ended(self, kind: str, message: str, started_s: float, ended_s: float, *, unready: bool) -> None:
        """Remember a problem that has just ended. The times are those of the reactor's clock."""
        unix_time = self._hub.unix_time()
        self._ended_problems.append(
            EndedProblem(
                kind=kind,
                message=message,
                unready=unready,
                started_at_ms=int((unix_time - (ended_s - started_s)) * 1000),
                ended_at_ms=int(unix_time * 1000),
                at_start=self._was_part_of_start(kind, started_s, ended_s),
            )
        )

    def _problem_ended(self, kind: str) -> None:
        self._log.info("problem ({kind}) has ended", kind=kind)
        if kind == "removed":  # The node was added back.
            self._admission.draining.cancel()
        elif kind == "majority":
            self._has_disconnected_clients = False


def _is_about_budgets(problem: Problem) -> bool:
    return problem.public_message == BUDGETS_EXCEEDED


class HealthCollector(Collector):
    """Collects ``relay_ready`` and ``relay_problems``."""

    def __init__(self, health: HealthService) -> None:
        self._health = health

    def describe(self) -> list[Metric]:
        """Return an empty list, so that Prometheus does not call ``collect`` before the services have started."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families. Every kind of problem has a series at all times."""
        # Workers exchange samples as floats, and reject a bool.
        ready = float(self._health.reported_state() == READY)
        yield GaugeMetricFamily("relay_ready", "1 while /readyz answers with 200.", value=ready)
        kinds = [problem.kind for problem in self._health.current_problems()]
        family = GaugeMetricFamily("relay_problems", "Current problems of the node, by kind.", labels=["kind"])
        for kind in PROBLEM_KINDS:
            family.add_metric([kind], kinds.count(kind))
        yield family
