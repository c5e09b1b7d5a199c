"""Tracks whether the plugins have started and the components have joined, which the node's readiness waits for.

Nothing else waits for this, because a plugin's ``start`` may itself need the listeners, the links or a handler. The
first worker decides for the whole node. Each other worker asks it, once its own plugins have started.
"""

from __future__ import annotations

import math
from typing import Final

from relay.core.internode.interfaces import PeerRequests
from relay.errors import RelayError
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.handlers import HandlerService
from relay.node.service import NodeService, NodeServices
from relay.util.coroutines import error_as_result

ASK_AGAIN_S: Final = 0.05


class ApplicationStartService(NodeService):
    """Says whether the application is still starting, and reports a start that has run out of time."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._deadline_s = math.inf
        self._has_started = not (node[CoreService].plugins or node.config.components)
        self._awaited_workers = set(range(1, node.process.count))
        self._rpc: PeerRequests | None = None
        if node.worker is not None:
            from relay.node.workers.links import WorkerLinkService

            self._rpc = node[WorkerLinkService].rpc
            self._rpc.register_with_sender("application-started", None, self._worker_started)

    def startService(self) -> None:
        """Start the clock."""
        super().startService()
        self._deadline_s = self._node.reactor.seconds() + self._node.config.handlers.start_wait_s
        if not self._node.owns_data and not self._has_started:
            self._node[HandlerService].when_plugins_started(self._ask_first_worker)

    @property
    def is_starting(self) -> bool:
        """Whether the node's readiness is still waiting for the application."""
        self._update()
        return not self._has_started and not self._is_overdue()

    def tick(self, now_s: float) -> None:
        """Notice the end of the start even if nobody asks, so that a component that rejoins later does not count."""
        self._update()

    def _update(self) -> None:
        if self._node.owns_data and not self._has_started:
            self._has_started = not self._unfinished_parts() and not self._awaited_workers

    def problems(self) -> list[Problem]:
        """Report this process's parts that have not started in time."""
        if self._has_started or not self._is_overdue():
            return []
        limit = f"handlers.start_wait_s ({self._node.config.handlers.start_wait_s:g} s)"
        return [
            Problem("application", f"{part} within {limit}, so the node is ready without it; see `relay application`")
            for part in self._unfinished_parts()
        ]

    def _is_overdue(self) -> bool:
        return self._node.reactor.seconds() >= self._deadline_s

    def _unfinished_parts(self) -> list[str]:
        core = self._node[CoreService]
        waiting = [plugin for plugin in core.plugins if not core.hooks.has_started(plugin)]
        parts = [f"the plugin {plugin.name} has not started" for plugin in waiting[:1]]  # The others wait for it.
        if self._node.config.components:
            from relay.node.in_process.components import ComponentService  # Lazy: it imports Autobahn.

            runners = self._node[ComponentService].runners
            parts += [f"the component {runner.name} has not joined" for runner in runners if not runner.has_joined]
        return parts

    def _ask_first_worker(self) -> None:
        assert self._rpc is not None
        if self.running:
            response = self._rpc.call(0, "application-started", None, bool)
            response.addErrback(error_as_result).addCallback(self._first_worker_answered)

    def _first_worker_answered(self, is_starting: bool | RelayError) -> None:
        if is_starting is False:
            self._has_started = True
        else:
            self._node.reactor.callLater(ASK_AGAIN_S, self._ask_first_worker)

    def _worker_started(self, worker: int, _: None) -> bool:
        self._awaited_workers.discard(worker)
        return self.is_starting
