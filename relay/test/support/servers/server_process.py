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
    """``folder``: its files, and what it prints. ``wait_s``: how long its start, or its end, may take."""

    wait_s: ClassVar[float] = 30.0

    def __init__(self, name: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=f"relay-{name}-"))
        self.process: subprocess.Popen[bytes] | None = None

    def launch(self, command: list[str], answers: Callable[[], object]) -> None:
        """Start it and wait until it ``answers``."""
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
        """SIGSTOP, SIGCONT, …"""
        assert self.process is not None
        self.process.send_signal(number)

    def end(self, number: int = signal.SIGTERM) -> None:
        """End it by that signal."""
        if self.process is not None and self.process.poll() is None:
            self.send(number)
            self.process.wait(self.wait_s)

    def close(self) -> None:
        """End it and remove what it left."""
        self.end(signal.SIGKILL)
        shutil.rmtree(self.folder, ignore_errors=True)
