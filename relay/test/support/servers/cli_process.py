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
    """A running command. ``ended`` fires with its exit status, or with the negated signal number."""

    program = PROGRAM

    def __init__(self, *words: str, stdin: bytes = b"") -> None:
        self.out = b""
        self.err = b""
        self.ended: Deferred[int] = Deferred()
        self._stdin = stdin
        self._waiters: list[tuple[bytes, Deferred[None]]] = []
        arguments = [sys.executable, "-c", self.program, *words]
        self.process: Any = IReactorProcess(reactor).spawnProcess(self, sys.executable, arguments, inherited())

    def wait_for_output(self, text: bytes) -> Deferred[None]:
        """Return a Deferred that fires once the command has written ``text`` to either output."""
        deferred: Deferred[None] = Deferred()
        self._waiters.append((text, deferred))
        self._notify_waiters()
        return deferred

    def _notify_waiters(self) -> None:
        for waiter in self._waiters[:]:
            if waiter[0] in self.out or waiter[0] in self.err:
                self._waiters.remove(waiter)
                waiter[1].callback(None)

    # --- ProcessProtocol ------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        self.transport.write(self._stdin)  # type: ignore[union-attr]  # it is there now
        self.transport.closeStdin()  # type: ignore[union-attr]  # as above

    def outReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        self.out += data
        self._notify_waiters()

    def errReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        self.err += data
        self._notify_waiters()

    def processEnded(self, reason: Failure) -> None:  # noqa: N802 - Twisted's name
        value: Any = reason.value
        for _, deferred in self._waiters:
            deferred.errback(AssertionError(f"ended with {value.exitCode}: {self.out!r} {self.err!r}"))
        self.ended.callback(value.exitCode if value.signal is None else -value.signal)
