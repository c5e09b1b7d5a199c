"""The node's signal handlers.

    SIGTERM, SIGINT   Drain the clients and exit with status 0. A second signal stops immediately.
    SIGHUP            Reload the configuration. Ignored while draining, so that closed listeners stay closed.
    SIGUSR1           Reopen the log file, as log rotation rules for twistd expect.
    SIGUSR2           Restart in the same process (``relay.node.process.restart``), unless the application handles it.

twistd re-raises the signal that stopped its reactor, so the process would exit with status 143 instead of 0. The node
therefore installs its own handlers. These handlers only schedule a call in the reactor, where the actual work is done.
``relay.node.process.ending`` ends the process even if the reactor never makes that call.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from twisted.internet.error import ReactorNotRunning
from twisted.logger import Logger

from relay.node.process.early_signals import DEFERRED, RESTART, forward_signals
from relay.util.platforms import available_signals
from relay.util.reactor_interface import IReactor

log = Logger()

STOPPING: Final = available_signals("SIGTERM", "SIGINT", "SIGBREAK")
"""SIGBREAK is Ctrl+Break on Windows."""


class Signals:
    """Runs a callback in the reactor for each signal.

    Args:
        drain: Starts a graceful shutdown.
        reload: Reloads the configuration.
        reopen: Reopens the log file.
        restart: Starts a restart.
        count_stop: Is told of each signal to stop. Unlike the others, it runs at once, inside the handler.
    """

    def __init__(
        self,
        reactor: IReactor,
        drain: Callable[[], None],
        reload: Callable[[], None],
        reopen: Callable[[], None] = lambda: None,
        restart: Callable[[], None] = lambda: None,
        count_stop: Callable[[], None] = lambda: None,
    ) -> None:
        self._reactor = reactor
        self._drain = drain
        self._reload = reload
        self._reopen = reopen
        self._restart = restart
        self._count_stop = count_stop
        self._draining = False
        self._previous_handlers: dict[int, Any] = {}

    def install(self) -> None:
        """Install the handlers, and handle the signals of the start-up. Call this in the running reactor."""
        for number in (*STOPPING, *DEFERRED):
            if number != RESTART:  # It keeps its early handler, or that of the application.
                self._previous_handlers[number] = signal.signal(number, self._caught)
        forward_signals(self._caught)

    def remove(self) -> None:
        """Restore the previous handlers."""
        forward_signals(None)
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        self._previous_handlers.clear()

    def stop(self) -> None:
        """Stop the reactor, unless a second signal or a finished drain has already done so."""
        with suppress(ReactorNotRunning):
            self._reactor.stop()

    def _caught(self, number: int, frame: FrameType | None = None) -> None:
        if number in STOPPING:
            self._count_stop()
        self._reactor.callFromThread(self._handle, number)

    def _handle(self, number: int) -> None:
        name = signal.Signals(number).name
        if name == "SIGUSR1":
            self._reopen()
        elif name == "SIGUSR2":
            self._restart()
        elif name == "SIGHUP":
            if self._draining:
                log.info("SIGHUP ignored: the node is stopping")
            else:
                self._reload()
        elif self._draining:
            log.info("stopping at once")
            self.stop()
        else:
            self._draining = True
            log.info("{name}: draining", name=name)
            self._drain()
