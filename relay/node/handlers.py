"""The service that starts and stops the application's plugins and handlers."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config import Config
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.node.start_errors import StartErrorFile
from relay.node.stop_deadline import StopStep

log = Logger(namespace="relay.parts")


class HandlerService(NodeService):
    """Starts and stops plugins and handlers. While the node runs, the core calls them directly."""

    is_always_awaited = True  # It spans several steps of a stop, and keeps their limits by itself.

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._core = node[CoreService]
        self._stop_node = node.plugin_failed
        self._plugins_started: Deferred[None] = Deferred()
        self._start_errors = StartErrorFile(Path(node.config.data), node.process.number, self._core.errors)

    def startService(self) -> None:
        """Start the plugins."""
        super().startService()
        self._start_errors.load()
        core = self._core
        started = Deferred.fromCoroutine(core.hooks.start(core.node_api))
        started.addCallbacks(self._plugin_start_succeeded, self._plugin_start_failed)

    def when_plugins_started(self, function: Callable[[], None]) -> None:
        """Call ``function`` once all plugins have started. It is never called if one of them fails."""
        self._plugins_started.addCallback(lambda _: function())
        self._plugins_started.addErrback(lambda failure: log.failure("{function} failed", failure, function=function))

    def reconfigure(self, config: Config) -> None:
        """Reject invalid plugin settings. The plugins get valid ones only when no other service can reject them."""
        self._core.plugin_settings.check(config)

    def reconfigured(self, config: Config) -> None:
        """Give the plugins their new settings."""
        self._core.plugin_settings.apply(config)

    def stopService(self) -> Deferred[None]:
        """Fail the calls that are still in flight, and stop the plugins."""
        was_running = bool(self.running)
        super().stopService()
        return Deferred.fromCoroutine(self._stop(was_running))

    async def _stop(self, was_running: bool) -> None:
        deadline = self._node.stop_deadline
        try:
            self._core.application.stop(keep_built_in=True)  # A plugin's ``stop`` may still use keys and locks.
            self._core.plugin_settings.stop()
            deadline.advance(StopStep.STOP_HOOKS)
            if was_running:  # Otherwise start-up failed before the plugins were started.
                stopped = Deferred.fromCoroutine(self._core.hooks.stop())
                await deadline.wait_for("the plugins to stop", stopped, math.inf)
        finally:
            deadline.advance(StopStep.SERVICES)
        await self._node.process.wait_for_others(self._node)

    def _plugin_start_succeeded(self, _: None) -> None:
        self._start_errors.delete()
        self._core.plugin_settings.start()
        self._plugins_started.callback(None)

    def _plugin_start_failed(self, failure: Failure) -> None:
        """Stop the node. A plugin that fails to start is a configuration error."""
        log.critical("{error}", error=failure.getErrorMessage())
        self._start_errors.save()
        self._stop_node()
