"""Runs the proxy's external programs, such as HAProxy, nginx and ACME clients."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from relay.util.reactor_interface import IReactor

OUTPUT_BYTES_MAX: Final = 2000
"""The number of bytes of a program's most recent output that are kept for the log."""
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/sbin:/sbin"
"""Directories in which server programs are installed, but which are often missing from a user's PATH."""


class ProcessResult(NamedTuple):
    """The outcome of a process.

    ``succeeded`` is True if the exit status was 0. ``output`` is the last part of the process's output, or the reason
    for its exit if there was no output.
    """

    succeeded: bool
    output: str


def find_executable(name: str) -> str | None:
    """Return the path of the executable ``name``, or None."""
    return shutil.which(name) or shutil.which(name, path=SYSTEM_PATH)


class ChildProcess(ProcessProtocol):
    """A running process. ``ended`` fires when it exits, and cancelling that Deferred kills it."""

    def __init__(self) -> None:
        self.ended: Deferred[ProcessResult] = Deferred(self._cancelled)
        self._output = b""

    def signal(self, number: int) -> None:
        """Send a signal to the process if it is still running."""
        assert self.transport is not None
        with suppress(ProcessExitedAlready):
            self.transport.signalProcess(number)

    def _cancelled(self, ended: Deferred[ProcessResult]) -> None:
        self.signal(signal.SIGKILL)
        ended.callback(ProcessResult(succeeded=False, output="it was killed before it ended"))

    # --- IProcessProtocol -------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Close the process's standard input."""
        assert self.transport is not None
        self.transport.closeStdin()

    def childDataReceived(self, childFD: int, data: bytes) -> None:  # noqa: N802, N803 - Twisted's names
        """Keep the last ``OUTPUT_BYTES_MAX`` bytes of output."""
        self._output = (self._output + data)[-OUTPUT_BYTES_MAX:]

    def processEnded(self, reason: Failure) -> None:  # noqa: N802 - Twisted's name
        """Fire ``ended`` with the result."""
        if not self.ended.called:
            output = " ".join(self._output.decode(errors="replace").split())
            succeeded = getattr(reason.value, "exitCode", 1) == 0
            self.ended.callback(ProcessResult(succeeded, output or reason.getErrorMessage()))


def start(reactor: IReactor, command: Sequence[str]) -> ChildProcess:
    """Start ``command`` without a shell. The executable must exist."""
    program = ChildProcess()
    executable = find_executable(command[0]) or command[0]
    reactor.spawnProcess(program, executable, [executable, *command[1:]], env=dict(os.environ))
    return program


def run(reactor: IReactor, command: Sequence[str], timeout_s: float) -> Deferred[ProcessResult]:
    """Run ``command`` to completion, killing it after ``timeout_s``."""
    if find_executable(command[0]) is None:
        return succeed(ProcessResult(succeeded=False, output=f"there is no program {command[0]}"))
    return start(reactor, command).ended.addTimeout(timeout_s, reactor)
