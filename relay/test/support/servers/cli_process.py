"""Runs a ``relay`` command while the reactor reads its output."""

from __future__ import annotations

import os
import sys
import tempfile

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.process import ProcessReader
from twisted.python.failure import Failure

from relay.test.support.servers import forking
from relay.test.support.servers.node_process import inherited

EXIT_POLL_S = 0.01


class Command:
    """A running command. ``ended`` fires with its exit status, or with the negated signal number."""

    def __init__(self, *words: str, stdin: bytes = b"") -> None:
        self.out = b""
        self.err = b""
        self.ended: Deferred[int] = Deferred()
        self._waiters: list[tuple[bytes, Deferred[None]]] = []
        self._readers: dict[str, ProcessReader] = {}
        with tempfile.TemporaryFile() as file, self._open_pipe("out") as out, self._open_pipe("err") as err:
            file.write(stdin)
            file.seek(0)
            command = [sys.executable, "-m", "relay", *words]
            self.process = forking.start(command, stdin=file, stdout=out, stderr=err, env=inherited())

    def _open_pipe(self, name: str):
        """Start reading from a new pipe, and return its other end."""
        read_end, write_end = os.pipe()
        self._readers[name] = ProcessReader(reactor, self, name, read_end)
        return open(write_end, "wb")

    def close_stdout(self) -> None:
        """Stop reading the command's output, as ``head`` does."""
        self._readers["out"].loseConnection()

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

    def _report_exit(self) -> None:
        status = self.process.poll()
        if status is None:
            reactor.callLater(EXIT_POLL_S, self._report_exit)
            return
        for _, deferred in self._waiters:
            deferred.errback(AssertionError(f"ended with {status}: {self.out!r} {self.err!r}"))
        self.ended.callback(status)

    # --- Called by ProcessReader ----------------------------------------------------------------------------------

    def childDataReceived(self, name: str, data: bytes) -> None:  # noqa: N802 - Twisted's name
        if name == "out":
            self.out += data
        else:
            self.err += data
        self._notify_waiters()

    def childConnectionLost(self, name: str, reason: Failure) -> None:  # noqa: N802 - Twisted's name
        os.close(self._readers.pop(name).fileno())
        if not self._readers:
            self._report_exit()
