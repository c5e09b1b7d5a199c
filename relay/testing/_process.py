"""Starts, probes and stops a server process. ``RelayServer`` and relay's own test suite both use these functions."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import IO, Any, Final

from relay.util.fork_client import ForkedProcess

type Process = subprocess.Popen[Any] | ForkedProcess

_POLL_INTERVAL_S: Final = 0.02
_PROBE_TIMEOUT_S: Final = 2.0


def spawn(command: Sequence[str], log: IO[bytes], **options: Any) -> subprocess.Popen[bytes]:
    """Start ``command`` with no input and with all its output in ``log``. ``options`` are passed to ``Popen``."""
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)


def wait_for_startup(process: Process, is_ready: Callable[[], object], timeout_s: float) -> str | None:
    """Wait until ``is_ready()`` is true. Return None on success, and otherwise a description of the failure."""
    deadline = time.monotonic() + timeout_s
    while not is_ready():
        if process.poll() is not None:
            return f"exited with status {process.returncode}"
        if time.monotonic() > deadline:
            return f"was not ready within {timeout_s:g} s"
        time.sleep(_POLL_INTERVAL_S)
    return None


def responds_ok(port: int, path: str = "/readyz") -> bool:
    """Return whether the HTTP server on a loopback port answers a request for ``path`` with status 200."""
    # Unlike urllib, http.client ignores the proxy variables that CI systems often set.
    connection = HTTPConnection("127.0.0.1", port, _PROBE_TIMEOUT_S)
    with suppress(OSError, HTTPException), closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status == 200
    return False


def terminate(process: Process, timeout_s: float) -> int:
    """Stop a process with SIGTERM, or with SIGKILL after ``timeout_s``, and return its exit status."""
    process.terminate()
    try:
        return process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()
