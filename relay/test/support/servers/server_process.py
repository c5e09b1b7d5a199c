"""Base class for third-party servers that a test can stop and restart with the same ports and data. All calls block."""

from __future__ import annotations

import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar


class ServerProcess:
    """A third-party server process.

    Attributes:
        folder: The directory for its files and output.
        wait_s: The timeout for starting and stopping.
    """

    wait_s: ClassVar[float] = 30.0

    def __init__(self, name: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=f"relay-{name}-"))
        self.process: subprocess.Popen[bytes] | None = None

    def launch(self, command: list[str], answers: Callable[[], object]) -> None:
        """Run ``command``, and wait until ``answers()`` is true."""
        self.process = self._run(command)
        until = time.monotonic() + self.wait_s
        while not answers():
            if self.process.poll() is not None or time.monotonic() > until:
                raise RuntimeError(f"{command[0]} did not start:\n{(self.folder / 'output').read_text()[-4000:]}")
            time.sleep(0.02)

    def _run(self, command: list[str]) -> subprocess.Popen[bytes]:
        with (self.folder / "output").open("ab") as output:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.folder)

    def send(self, number: int) -> None:
        """Send the server a signal, such as SIGSTOP or SIGCONT."""
        assert self.process is not None
        self.process.send_signal(number)

    def end(self, number: int = signal.SIGTERM) -> None:
        """Send the server a signal, and wait for it to exit."""
        if self.process is not None and self.process.poll() is None:
            self.send(number)
            self.process.wait(self.wait_s)

    def close(self) -> None:
        """Kill the server and delete its files."""
        self.end(signal.SIGKILL)
        shutil.rmtree(self.folder, ignore_errors=True)
