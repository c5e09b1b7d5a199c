"""The application's code in the node: its plugins begin and end, and its handlers stop."""

from __future__ import annotations

import atexit
import os

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices

log = Logger(namespace="relay.parts")


class HandlerService(NodeService):
    """The core calls handlers and hooks; this is their life."""

    def __init__(self, node: NodeServices) -> None:
        self._core = node[CoreService]
        self._reactor = node.reactor

    def startService(self) -> None:
        """Start the plugins."""
        super().startService()
        core = self._core
        Deferred.fromCoroutine(core.hooks.start(core.access)).addErrback(self._not_started)

    def stopService(self) -> Deferred[None] | None:
        """Tell callers of what is under way that the node stops, and stop the plugins."""
        started = self.running
        super().stopService()
        self._core.application.stop()
        if not started:  # the node could not start: nor have the plugins
            return None
        return Deferred.fromCoroutine(self._core.hooks.stop())

    def _not_started(self, failure: Failure) -> None:
        """A plugin that does not start is a mistake of the configuration: the node stops, with status 1."""
        log.critical("{error}", error=failure.getErrorMessage())
        # twistd has no way to say with which status it is to end; this one comes after all its own.
        atexit.register(os._exit, 1)
        self._reactor.callWhenRunning(self._reactor.stop)
