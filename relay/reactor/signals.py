"""Signal handling for the uvloop reactor, including reaping child processes.

Twisted detects SIGCHLD through the interpreter's wake-up descriptor (``signal.set_wakeup_fd``), but uvloop replaces
that descriptor with its own while it runs. This module uses a Python handler instead, which uvloop runs as soon as the
signal arrives.

That handler is lost as soon as the program starts a subprocess through asyncio, because libuv installs its own and
never restores the earlier one. So ``watch_child`` also watches each of Twisted's children without any signal.
"""

from __future__ import annotations

import asyncio
import os
import signal
from typing import Any, Final

from twisted.internet import process

CHILD_POLL_S: Final = 0.25
"""How often a child is checked on a system that has no descriptors for processes."""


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


def watch_child(child: process.Process | process.PTYProcess, loop: asyncio.AbstractEventLoop) -> None:
    """Reap ``child`` when it exits, even if no SIGCHLD arrives."""
    if child.pid is None:
        return  # It has been reaped already.
    try:
        descriptor = os.pidfd_open(child.pid)
    except AttributeError, OSError:  # Only Linux has this call, and a sandbox may forbid it.
        _poll_child(child, loop)
        return

    def exited() -> None:
        loop.remove_reader(descriptor)
        os.close(descriptor)
        _reap(child)

    loop.add_reader(descriptor, exited)


def _poll_child(child: process.Process | process.PTYProcess, loop: asyncio.AbstractEventLoop) -> None:
    def check() -> None:
        _reap(child)
        if child.pid is not None:
            _poll_child(child, loop)

    loop.call_later(CHILD_POLL_S, check)


def _reap(child: process.Process | process.PTYProcess) -> None:
    if child.pid is not None:
        child.reapProcess()
