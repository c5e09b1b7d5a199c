"""Signal handling for the uvloop reactor, including reaping child processes.

Twisted detects SIGCHLD through the interpreter's wake-up descriptor (``signal.set_wakeup_fd``), but uvloop replaces
that descriptor with its own while it runs. This module uses a Python handler instead, which uvloop runs as soon as the
signal arrives.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Any

from twisted.internet import process


class Signals:
    """Installs Twisted's signal handlers, but uses its own handler for SIGCHLD.

    Args:
        twisted_handlers: The Twisted object that installs and uninstalls the handlers for SIGINT, SIGTERM and SIGBREAK.
    """

    def __init__(self, twisted_handlers: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._twisted_handlers = twisted_handlers
        self._loop = loop
        self._installed = False

    def install(self) -> None:
        """Install all handlers, and reap any processes that have already exited."""
        self._twisted_handlers.install()
        signal.signal(signal.SIGCHLD, self._child_ended)
        signal.siginterrupt(signal.SIGCHLD, False)
        self._installed = True
        process.reapAllProcesses()

    def uninstall(self) -> None:
        """Uninstall Twisted's handlers and restore the default for SIGCHLD."""
        if self._installed:
            self._installed = False
            self._twisted_handlers.uninstall()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def _child_ended(self, signum: int, frame: object) -> None:
        self._loop.call_soon_threadsafe(process.reapAllProcesses)
