"""The service that starts and stops the application's plugins and handlers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config import Config
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.node.start_errors import StartErrorFile

log = Logger(namespace="relay.parts")


class HandlerService(NodeService):
    """Starts and stops plugins and handlers. While the node runs, the core calls them directly."""

    def __init__(self, node: NodeServices) -> None:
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

    def stopService(self) -> Deferred[None] | None:
        """Fail the calls that are still in flight, and stop the plugins."""
        was_running = self.running
        super().stopService()
        self._core.application.stop(keep_built_in=True)  # A plugin's ``stop`` may still use keys and locks.
        self._core.plugin_settings.stop()
        if not was_running:  # start-up failed before the plugins were started
            return None
        return Deferred.fromCoroutine(self._core.hooks.stop())

    def _plugin_start_succeeded(self, _: None) -> None:
        self._start_errors.delete()
        self._core.plugin_settings.start()
        self._plugins_started.callback(None)

    def _plugin_start_failed(self, failure: Failure) -> None:
        """Stop the node. A plugin that fails to start is a configuration error."""
        log.critical("{error}", error=failure.getErrorMessage())
        self._start_errors.save()
        self._stop_node()
