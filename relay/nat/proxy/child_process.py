"""Other programs that the proxy runs."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

SAID_BYTES_MAX: Final = 2000
"""The end of a program's output is kept, for the log."""
SYSTEM: Final = "/usr/local/sbin:/usr/sbin:/sbin"
"""Where servers are installed, and the PATH of users does not look."""


class ProcessResult(NamedTuple):
    """``good``: with status 0. ``said``: the end of its output as one line, or how it ended."""

    good: bool
    said: str


def found(name: str) -> str | None:
    """The file of the program ``name``."""
    return shutil.which(name) or shutil.which(name, path=SYSTEM)


class ChildProcess(ProcessProtocol):
    """``ended`` fires when it has; cancelling that kills it."""

    def __init__(self) -> None:
        self.ended: Deferred[ProcessResult] = Deferred(self._cancelled)
        self._said = b""

    def signal(self, number: int) -> None:
        """Send it a signal, if it still runs."""
        assert self.transport is not None
        with suppress(ProcessExitedAlready):
            self.transport.signalProcess(number)

    def _cancelled(self, ended: Deferred[ProcessResult]) -> None:
        self.signal(signal.SIGKILL)
        ended.callback(ProcessResult(False, "it was killed before it ended"))

    # --- IProcessProtocol -------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """It is told nothing."""
        assert self.transport is not None
        self.transport.closeStdin()

    def childDataReceived(self, childFD: int, data: bytes) -> None:  # noqa: N802, N803 - Twisted's names
        """Keep the end."""
        self._said = (self._said + data)[-SAID_BYTES_MAX:]

    def processEnded(self, reason: Failure) -> None:  # noqa: N802 - Twisted's name
        """Tell who waits."""
        if not self.ended.called:
            said = " ".join(self._said.decode(errors="replace").split())
            self.ended.callback(
                ProcessResult(getattr(reason.value, "exitCode", 1) == 0, said or reason.getErrorMessage())
            )


def start(reactor: Any, command: Sequence[str]) -> ChildProcess:
    """Run ``command``, whose program is there, without a shell."""
    program = ChildProcess()
    file = found(command[0]) or command[0]
    reactor.spawnProcess(program, file, [file, *command[1:]], env=dict(os.environ))
    return program


def run(reactor: Any, command: Sequence[str], timeout_s: float) -> Deferred[ProcessResult]:
    """Run ``command`` to its end, or for ``timeout_s``."""
    if found(command[0]) is None:
        return succeed(ProcessResult(False, f"there is no program {command[0]}"))
    return start(reactor, command).ended.addTimeout(timeout_s, reactor)
