"""Runs a ``fork_server``, and asks it to start processes. Linux only."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Mapping, Sequence
from typing import IO, Any, ClassVar, Final

from relay.util import fork_server

SERVER_COUNT: Final = 3
"""How many servers to use. Each has its own hash seed, so a cluster's nodes still disagree on the order of sets."""


class ForkServer:
    """A fork server, which runs until it is closed or this process ends.

    Args:
        interpreter: The interpreter, and ``-P`` if the requests will have it.
        library_path: Directories in which the server looks for relay and its dependencies first.
        stderr: Where the server reports that it cannot import relay, as for ``Popen``.

    Attributes:
        address: The path of its socket, which only this user's processes can reach.
    """

    def __init__(
        self,
        interpreter: Sequence[str],
        environment: Mapping[str, str],
        library_path: Sequence[str] = (),
        stderr: int | None = None,
    ) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            self._socket_file = _listen_privately(listener)
            self.address = f"/proc/{os.getpid()}/fd/{self._socket_file.fileno()}"
            self._process = subprocess.Popen(
                [*interpreter, fork_server.__file__, str(listener.fileno()), str(os.getpid()), *library_path],
                env={**environment, "PYTHONPATH": ""},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                pass_fds=[listener.fileno()],
            )

    @property
    def was_killed(self) -> bool:
        """Whether a signal has ended the server. One that exits by itself would do so again."""
        status = self._process.poll()
        return status is not None and status < 0

    def close(self) -> None:
        """Stop the server, but not the processes that it has started."""
        self._process.kill()
        self._process.wait()
        self._socket_file.close()


def _listen_privately(listener: socket.socket) -> IO[bytes]:
    """Listen on a socket file that is deleted at once, so that a killed process leaves nothing behind.

    Returns:
        A handle of the file. Clients connect to its link in ``/proc``.
    """
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "socket")
        descriptor = os.open(directory, os.O_PATH)
        try:
            listener.bind(f"/proc/self/fd/{descriptor}/socket")  # The real path may be too long for an address.
        finally:
            os.close(descriptor)
        listener.listen()
        return open(os.open(path, os.O_PATH), "rb", buffering=0)


class ForkedProcess:
    """A process that a fork server has started. It has the members of ``Popen`` that do not involve pipes."""

    total_cpu_s: ClassVar[float] = 0.0
    """The CPU time of all such processes that have been waited for, which ``os.times`` does not include."""

    def __init__(self, args: Sequence[str], pid: int, connection: socket.socket) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._connection = connection
        self._lock = threading.Lock()

    def __del__(self) -> None:
        # Not earlier, since another thread may be waiting on the descriptor.
        self._connection.close()

    def _has_report(self, timeout_s: float | None) -> bool:
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        return bool(poller.poll(None if timeout_s is None else max(timeout_s, 0) * 1000))

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None and self._has_report(0):
                # The report stays in the socket, which a forked child of this process may share.
                report = self._connection.recv(fork_server.MESSAGE_BYTES_MAX, socket.MSG_PEEK)
                if not report:
                    raise ChildProcessError(f"the status of process {self.pid} is lost: its monitor was killed")
                self.returncode, cpu_s = json.loads(report)
                ForkedProcess.total_cpu_s += cpu_s
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._has_report(timeout)
        status = self.poll()
        if status is None:
            assert timeout is not None
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # It has exited, and the report is on its way.
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def fork(
    address: str, request: fork_server.Request, streams: Sequence[IO[Any]], timeout_s: float | None = None
) -> ForkedProcess | None:
    """Ask the server at ``address`` for a process with these three standard streams.

    Returns:
        The process, or None if it needs a new interpreter, because the server has declined or is not running.

    Raises:
        TimeoutError: If the server has not answered in time. It may still start the process.
    """
    message = json.dumps(dataclasses.asdict(request)).encode()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(timeout_s)
        if connection.connect_ex(address):
            return None
        try:
            socket.send_fds(connection, [message], [stream.fileno() for stream in streams])
            reply = connection.recv(fork_server.MESSAGE_BYTES_MAX)
        except OSError as error:
            if isinstance(error, ConnectionError) or error.errno == errno.EMSGSIZE:
                return None
            raise
        return ForkedProcess(request.command, json.loads(reply), connection.dup()) if reply else None
