"""Runs a server as a child process, which a test can stop and restart with the same files. All calls block."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, ClassVar

from relay.test.support import polling
from relay.test.support.servers import forking
from relay.testing import _process
from relay.testing.server import LOG_TAIL_BYTES

STOP_S = 30.0


def is_listening(port: int) -> bool:
    """Return whether a loopback TCP port accepts connections."""
    with socket.socket() as probe:
        probe.settimeout(5)
        return probe.connect_ex(("127.0.0.1", port)) == 0


class ServerProcess:
    """A relay node or a third-party server.

    Attributes:
        folder: The directory in which it runs, by default a temporary one. ``close`` deletes it.
        log_file: The file that collects its output, across restarts.
        wait_s: The timeout of ``launch`` and ``end``.
    """

    wait_s: ClassVar[float] = 30.0

    def __init__(self, name: str, folder: Path | None = None) -> None:
        self._name = name
        self.folder = folder or Path(tempfile.mkdtemp(prefix=f"relay-{name}-"))
        self.log_file = self.folder / "output"
        self.process: _process.Process | None = None

    @property
    def log(self) -> str:
        """The server's output so far. While the server runs, this has only whole lines."""
        if not self.log_file.exists():
            return ""
        was_running = self.running
        output = self.log_file.read_text("utf-8", "replace")
        # A write becomes visible one page at a time, so a reader can see the first part of a line.
        return output[: output.rfind("\n") + 1] if was_running else output

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def spawn(self, command: Sequence[str], environment: Mapping[str, str] | None = None, **options: Any) -> None:
        """Run ``command`` without waiting for it to become ready. ``options`` are passed to ``Popen``."""
        self.process = self._run(command, env=environment, **options)

    def launch(
        self, command: Sequence[str], is_ready: Callable[[], object], environment: Mapping[str, str] | None = None
    ) -> None:
        """Run ``command``, and wait until ``is_ready()`` is true."""
        self.process = self._run(command, env=environment)
        failure = _process.wait_for_startup(self.process, is_ready, self.wait_s)
        if failure is not None:
            raise RuntimeError(f"the {self._name} did not start: it {failure}:\n{self.log[-LOG_TAIL_BYTES:]}")

    def _run(self, command: Sequence[str], **options: Any) -> _process.Process:
        with self._open_log() as log:
            can_fork = options.keys() == {"env"}
            forked = forking.fork(command, log, log, self.folder, **options) if can_fork else None
            return forked or _process.spawn(command, log, cwd=self.folder, **options)

    def _open_log(self) -> IO[bytes]:
        return self.log_file.open("ab")

    def wait_until(self, condition: Callable[[], object], interval_s: float = polling.INTERVAL_S) -> None:
        """Wait until ``condition()`` is true. Raise ``AssertionError`` with the log on a timeout or an exit."""

        def check() -> object:
            result = condition()
            assert result or self.running, self.log
            return result

        polling.wait_until(check, lambda: f"the {self._name}, which logged:\n{self.log}", interval_s=interval_s)

    def rss(self) -> int:
        """Return the server's resident memory in bytes."""
        pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    def cpu_s(self) -> float:
        """Return the server's user and system CPU time."""
        fields = self._read_stat()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def is_suspended(self) -> bool:
        """Return whether the server is stopped by a signal such as SIGSTOP."""
        return self._read_stat()[0] == "T"

    def _read_stat(self) -> list[str]:
        """Return the fields of proc_pid_stat(5) that follow the command's name."""
        return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()

    def child_pids(self) -> list[int]:
        """Return the IDs of the server's child processes. For a node, these are all workers but the first."""
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()
        return [int(pid) for pid in children.split()]

    def send(self, number: int) -> None:
        """Send the server a signal, such as SIGSTOP or SIGCONT."""
        assert self.process is not None
        self.process.send_signal(number)

    def end(self, number: int = signal.SIGTERM) -> None:
        """Send the server a signal if it is running, and wait for it to exit."""
        if self.process is not None and self.running:
            self.send(number)
            self.process.wait(self.wait_s)

    def kill(self) -> None:
        self.end(signal.SIGKILL)

    def stop(self) -> int:
        """Stop the server with SIGTERM, or with SIGKILL after a timeout, and return its exit status."""
        assert self.process is not None
        return _process.terminate(self.process, STOP_S)

    def close(self) -> None:
        """Kill the server and delete its files."""
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)
