"""The service that runs the plugins' ``@singleton`` methods."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred, gatherResults

from relay.app.tasks import singletons_of
from relay.errors import ConfigError
from relay.interfaces.problems import Problem
from relay.node.checks.singletons import singleton_problems
from relay.node.core import CoreService
from relay.node.handlers import HandlerService
from relay.node.service import NodeService, NodeServices

if TYPE_CHECKING:
    from relay.node.singletons.task import SingletonState, SingletonTask


class SingletonService(NodeService):
    """Enters the node in one election for each singleton.

    Only the node's first worker is a candidate. The other workers cannot outlive it, so they could never take over.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._tasks: list[SingletonTask] = []
        self._methods = [
            (plugin, f"{plugin.name}.{name}", method)
            for plugin in node[CoreService].plugins
            for name, method in singletons_of(plugin).items()
        ]
        for problem in singleton_problems(node.config, node[CoreService].plugins):
            raise ConfigError(problem)

    def startService(self) -> None:
        """Campaign once all plugins have started."""
        super().startService()
        if self._methods and self._node.process.number == 0:
            self._node[HandlerService].when_plugins_started(self._start_tasks)

    def states(self) -> list[SingletonState]:
        """Return what this process knows about each task. The list is empty except in the first worker."""
        return [task.state for task in self._tasks]

    def problems(self) -> list[Problem]:
        """Return a problem for each task that has outlived its cancellation."""
        return [problem for task in self._tasks for problem in task.problems()]

    def wind_down(self) -> Deferred[None]:
        """Cancel the tasks, and resign once they have ended."""
        stopped = [Deferred.fromCoroutine(task.stop(self._node.stop_deadline)) for task in self._tasks]
        return gatherResults(stopped).addCallback(lambda _: None)

    def stopService(self) -> Deferred[None]:
        """Stop the tasks, in case the node has not drained."""
        super().stopService()
        return self.wind_down()

    def _start_tasks(self) -> None:
        # Imported lazily: they load the client, which adds to start-up time.
        from relay.node.singletons.elections import LightElections, StrictElections
        from relay.node.singletons.task import SingletonTask

        node = self._node
        if not self.running or node.is_draining:
            return
        core = node[CoreService]
        peers = core.hub.remote_nodes
        if peers is not None and not peers.startup.is_finished:
            # A node that has not met the others yet would win its light elections alone.
            peers.startup.when_finished(self._start_tasks)
            return

        strict = StrictElections(node.api.connect, core.node_id, node.config)
        light = LightElections(core.hub.peer_requests, core.node_id, node.reactor, node.config)
        for plugin, name, method in self._methods:
            elections = light if method.is_light else strict
            self._tasks.append(SingletonTask(name, plugin, method, elections, node.reactor, core.host))
        for task in self._tasks:
            task.start()
