"""Implements ``relay run --reload``: runs the node in a child process, and restarts it when its files change.

The supervisor imports no application code, so no mistake in that code can stop it. The child reports each local module
over a socket just before it imports it, which includes a module that then fails to compile. When that socket closes,
the child knows that the supervisor has been killed, and stops too.

A child that is still running restarts in place (``relay.node.process.restart``), so that its ports stay open. The
socket stays open too, and the child reports over it that it has started again.

SIGHUP and SIGUSR2 restart the node. SIGINT and SIGTERM stop it gracefully, and a second signal kills it.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import cache_from_source
from pathlib import Path
from types import FrameType, ModuleType
from typing import Final

from relay.cli.terminal import echo
from relay.node.process.early_signals import request_restart
from relay.node.process.reload_supervisor import follow_stop_deadline

SOCKET_VARIABLE: Final = "_RELAY_RELOADER_FD"
UNCHECKED_VARIABLE: Final = "_RELAY_RESTART_UNCHECKED"
"""Makes the child restart even if it will then fail, so that no outdated code keeps running."""
STARTED: Final = ""
"""The path in the report with which a child says that it has started, and can restart in place."""
STOP_TIME: Final = "\0stop"
"""The path in the report with which a child says how long it may take to stop."""
POLL_S: Final = 0.2
DIRECTORIES_MAX: Final = 2000
"""How many directories are searched for new modules, at each poll while the node is down."""
SKIPPED_DIRECTORIES: Final = (".git", "__pycache__", "node_modules")
STOP_S_MAX: Final = 15.0
"""How long the node may take to stop before it is killed, unless ``timing.stop_max_s`` needs longer."""
STOP_MARGIN_S: Final = 5.0

FileState = list[int] | None
"""A file's modification time, size and inode, or None if it does not exist."""


def file_state(path: str) -> FileState:
    """Return a value that changes whenever the file at ``path`` is written, replaced, created or deleted."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return [status.st_mtime_ns, status.st_size, status.st_ino]


class Supervisor:
    """Runs ``command``, and restarts it whenever ``config_file`` or a module that it has reported changes."""

    def __init__(self, command: Sequence[str], config_file: str) -> None:
        self._command = command
        self._config_file = config_file
        self._directory = Path(config_file).absolute().parent if config_file else Path.cwd()
        self._stop_requests = 0
        self._is_restart_requested = False

    def run(self) -> None:
        """Supervise until SIGINT or SIGTERM arrives. Call this in the main thread."""
        signal.signal(signal.SIGINT, self._request_stop)
        signal.signal(signal.SIGTERM, self._request_stop)
        signal.signal(signal.SIGHUP, self._request_restart)
        signal.signal(signal.SIGUSR2, self._request_restart)
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # The node notices by itself that its log has been rotated.

        child = None
        try:
            while not self._stop_requests:
                self._is_restart_requested = False
                # The states are taken first, so that a change during start-up is not missed.
                watched = {self._config_file: file_state(self._config_file)}
                nearby_modules = set(self._nearby_modules())
                if child is not None and not self._restart_in_place(child):
                    self._stop(child)
                    child = None
                    continue
                child = child or _Child(self._command)
                self._wait_for_change(child, watched, nearby_modules)
                _remove_bytecode(_changed_files(watched))
        finally:
            if child is not None:
                self._stop(child)

    def _restart_in_place(self, child: _Child) -> bool:
        """Have the child start again in its own process, and return whether it has."""
        if not child.can_restart or child.process.poll() is not None:
            return False
        child.can_restart = False
        child.request_restart()
        deadline = time.monotonic() + child.stop_s_max
        while not child.can_restart and child.process.poll() is None and not self._stop_requests:
            if time.monotonic() >= deadline:
                _say(f"the node did not stop within {child.stop_s_max:g} s; killing it")
                child.kill()
            child.receive(POLL_S)
        return child.can_restart

    def _wait_for_change(self, child: _Child, watched: dict[str, FileState], nearby_modules: set[str]) -> None:
        """Return when the child must be restarted or stopped. The modules that it reports are added to ``watched``."""
        has_exited = False
        while not (self._stop_requests or self._is_restart_requested):
            for path, state in child.read_reports(POLL_S):
                watched.setdefault(path, state)
            if not has_exited and child.process.poll() is not None:
                has_exited = True
                child.kill()  # It may have left processes behind.
                _say(f"the node exited with status {child.process.returncode}; waiting for a change")

            changed = _changed_files(watched)
            if has_exited:
                # The node cannot have reported a module that it failed to find.
                changed += sorted(set(self._nearby_modules()) - nearby_modules)
            if changed:
                _say(f"{os.path.relpath(changed[0])} changed; restarting")
                time.sleep(POLL_S)  # An editor may save in several steps, or save several files.
                return

    def _stop(self, child: _Child) -> None:
        """Let the child stop gracefully, unless it takes too long or the user insists."""
        child.process.terminate()
        deadline = time.monotonic() + child.stop_s_max
        while child.process.poll() is None and self._stop_requests < 2:
            if time.monotonic() >= deadline:
                _say(f"the node did not stop within {child.stop_s_max:g} s; killing it")
                break
            child.read_reports(POLL_S)  # Otherwise, an import during shutdown could block.
        child.kill()
        child.close()

    def _nearby_modules(self) -> Iterable[str]:
        """Yield the Python files in and below the configuration's directory, nearest first, as far as is cheap."""
        pending = deque([str(self._directory)])
        for _ in range(DIRECTORIES_MAX):
            if not pending:
                return
            # A directory may be closed to this user, or disappear while it is listed, as the node's temporary ones do.
            with suppress(OSError), os.scandir(pending.popleft()) as entries:
                for entry in entries:
                    if entry.name.endswith(".py"):
                        yield entry.path
                    elif self._may_have_modules(entry):
                        pending.append(entry.path)

    def _may_have_modules(self, entry: os.DirEntry[str]) -> bool:
        if entry.name in SKIPPED_DIRECTORIES or not entry.is_dir():
            return False
        # A directory at the top may be on the search path. Below it, only a package can be imported from.
        is_at_top = Path(entry.path).parent == self._directory
        return (is_at_top or entry.name.isidentifier()) and not os.path.exists(os.path.join(entry.path, "pyvenv.cfg"))

    def _request_stop(self, number: int, frame: FrameType | None) -> None:
        self._stop_requests += 1

    def _request_restart(self, number: int, frame: FrameType | None) -> None:
        self._is_restart_requested = True


class _Child:
    """One run of the command, with the processes that it starts."""

    def __init__(self, command: Sequence[str]) -> None:
        self._socket, child_end = socket.socketpair()
        self._unread = b""
        self._reports: list[tuple[str, FileState]] = []
        self.can_restart = False
        self.stop_s_max = STOP_S_MAX
        self._is_reporting = True
        self._is_killed = False
        with child_end:
            # In a session of its own, the child gets only the signals that the supervisor sends, and not Ctrl-C too.
            self.process = subprocess.Popen(
                command,
                env={**os.environ, SOCKET_VARIABLE: f"{os.getpid()}:{child_end.fileno()}", UNCHECKED_VARIABLE: "1"},
                pass_fds=[child_end.fileno()],
                start_new_session=True,
            )

    def request_restart(self) -> None:
        """Ask the child to restart in place. A signal would not do, because a plugin may handle SIGUSR2 itself."""
        with suppress(ConnectionError):  # The child has exited, which the caller notices next.
            self._socket.sendall(b"\n")

    def receive(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for reports, and keep those of the present run for ``read_reports``."""
        readable, _, _ = select.select([self._socket] if self._is_reporting else [], [], [], timeout_s)
        if not readable:
            return
        data = self._socket.recv(65_536)
        self._is_reporting = bool(data)
        *lines, self._unread = (self._unread + data).split(b"\n")
        for path, state in map(json.loads, lines):
            if path == STARTED:
                self.can_restart = True
                self._reports.clear()
            elif path == STOP_TIME:
                self.stop_s_max = state
            else:
                self._reports.append((path, state))

    def read_reports(self, timeout_s: float) -> list[tuple[str, FileState]]:
        """Wait up to ``timeout_s`` for reports, and return each module's file and its state at the import."""
        self.receive(timeout_s)
        reports = self._reports
        self._reports = []
        return reports

    def kill(self) -> None:
        """Kill the child and every process in its group."""
        if self._is_killed:
            return  # By now, the number may belong to another group.
        self._is_killed = True
        # macOS reports a group that has only zombies with PermissionError.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def close(self) -> None:
        self._socket.close()


def _changed_files(watched: dict[str, FileState]) -> list[str]:
    return [path for path, state in watched.items() if file_state(path) != state]


def _remove_bytecode(paths: Iterable[str]) -> None:
    """Remove cached bytecode, which Python would reuse if a file was saved twice in one second with the same size."""
    for path in paths:
        if path.endswith(".py"):
            with suppress(FileNotFoundError, PermissionError):
                os.unlink(cache_from_source(path))


def _say(text: str) -> None:
    echo(f"relay: {text}", err=True)


# --- in the child -----------------------------------------------------------------------------------------------------


def connect_to_supervisor(can_restart: bool = False) -> None:
    """If a supervisor has started this process, report imports to it, and stop when it dies.

    Args:
        can_restart: Whether this process can start again in place.
    """
    if SOCKET_VARIABLE not in os.environ:
        return  # This must come first, because os.getppid can crash under Wine 8.
    # The variable and the socket must outlast a restart, so other descendants of the supervisor may have them too.
    supervisor_pid, _, descriptor = os.environ[SOCKET_VARIABLE].partition(":")
    if supervisor_pid != str(os.getppid()):
        return
    supervisor = socket.socket(fileno=int(descriptor))
    if can_restart:
        _end_leftover_processes()
        supervisor.sendall(json.dumps([STARTED, None]).encode() + b"\n")
    sys.meta_path.insert(0, _ImportReporter(supervisor))
    follower = _SupervisorFollower(supervisor)
    follow_stop_deadline(follower.report_stop_time)
    threading.Thread(target=follower.run, name="reloader", daemon=True).start()


def _end_leftover_processes() -> None:
    """End the processes that the previous run has left in this one's group."""
    handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.killpg(0, signal.SIGTERM)
    signal.signal(signal.SIGTERM, handler)


class _SupervisorFollower:
    """Restarts for each byte from the supervisor, and stops when its socket closes."""

    def __init__(self, supervisor: socket.socket) -> None:
        self._supervisor = supervisor
        self._stop_s_max = STOP_S_MAX

    def report_stop_time(self, stop_max_s: float | None) -> None:
        self._stop_s_max = STOP_S_MAX if stop_max_s is None else max(STOP_S_MAX, stop_max_s + STOP_MARGIN_S)
        with suppress(ConnectionError):  # The supervisor has died, which ``run`` deals with.
            self._supervisor.sendall(json.dumps([STOP_TIME, self._stop_s_max]).encode() + b"\n")

    def run(self) -> None:
        with suppress(ConnectionError):  # The supervisor has left reports unread.
            while self._supervisor.recv(1):
                request_restart()
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(self._stop_s_max)
        os.killpg(0, signal.SIGKILL)


class _ImportReporter:
    """A module finder that leaves the search to the others, and reports what they find outside installed packages."""

    def __init__(self, supervisor: socket.socket) -> None:
        self._supervisor = supervisor
        self._ignored_directories = (Path(sysconfig.get_path("stdlib")), Path(__file__).parent.parent)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        for finder in sys.meta_path:
            if finder is self or not hasattr(finder, "find_spec"):
                continue
            spec = finder.find_spec(name, path, target)
            if spec is not None:
                if spec.has_location and spec.origin is not None:
                    self._report(Path(spec.origin).absolute())
                return spec
        return None

    def _report(self, file: Path) -> None:
        is_installed = "site-packages" in file.parts or "dist-packages" in file.parts
        if is_installed or any(map(file.is_relative_to, self._ignored_directories)):
            return
        with suppress(ConnectionError):  # The supervisor has died, which ``_SupervisorFollower`` deals with.
            self._supervisor.sendall(json.dumps([str(file), file_state(str(file))]).encode() + b"\n")
