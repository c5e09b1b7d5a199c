"""Runs a ``relay`` command as a child process of the reactor."""

from __future__ import annotations

import sys
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorProcess
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from relay.test.support.servers.node_process import inherited

PROGRAM = "from relay.cli.main import main; main()"


class Command(ProcessProtocol):
    """One run of a command."""

    program = PROGRAM

    def __init__(self, *words: str, stdin: bytes = b"") -> None:
        self.out = b""
        self.err = b""
        self.ended: Deferred[int] = Deferred()
        self._stdin = stdin
        self._wanted: list[tuple[bytes, Deferred[None]]] = []
        arguments = [sys.executable, "-c", self.program, *words]
        self.process: Any = IReactorProcess(reactor).spawnProcess(self, sys.executable, arguments, inherited())

    def said(self, text: bytes) -> Deferred[None]:
        """Fires when the command has written ``text`` to either output."""
        deferred: Deferred[None] = Deferred()
        self._wanted.append((text, deferred))
        self._look()
        return deferred

    def _look(self) -> None:
        for wanted in self._wanted[:]:
            if wanted[0] in self.out or wanted[0] in self.err:
                self._wanted.remove(wanted)
                wanted[1].callback(None)

    # --- ProcessProtocol ------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """It runs."""
        self.transport.write(self._stdin)  # type: ignore[union-attr]  # it is there now
        self.transport.closeStdin()  # type: ignore[union-attr]  # as above

    def outReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        """Its standard output."""
        self.out += data
        self._look()

    def errReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        """Its standard error."""
        self.err += data
        self._look()

    def processEnded(self, reason: Failure) -> None:  # noqa: N802 - Twisted's name
        """It is over."""
        value: Any = reason.value
        for _, deferred in self._wanted:
            deferred.errback(AssertionError(f"ended with {value.exitCode}: {self.out!r} {self.err!r}"))
        self.ended.callback(value.exitCode if value.signal is None else -value.signal)
