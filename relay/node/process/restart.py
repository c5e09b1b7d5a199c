"""Restarts a node in its own process, with the code that is installed now.

    SIGUSR2, node.restart ─▶ check ─▶ wait for running work ─▶ keep the sockets, stop ─▶ exec ─▶ adopt them, start
                               └─ fails: nothing changes

The check runs in a child process, so that it sees the installed code rather than the loaded one. ``exec`` runs the
original command line again, and passes a ``RestartState`` in an environment variable. Meanwhile the kernel queues new
connections. Whatever twistd does only once stays done: the process is still a daemon, in its PID file, and under the
user that it has switched to.

If SIGTERM arrives while the node is still finishing its work, it exits instead of starting again. If its user may not
enter the directory of the first start, it restarts in twistd's ``--rundir``, or else in ``/``. The check may take 60
seconds beyond the ``--timeout`` of ``relay node restart``, and does not count towards its ``--wait``.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import _SystemdParser
from twisted.logger import Logger

from relay.admin.schema.node import RESTART_CHECK_S_MAX
from relay.errors import ConfigError
from relay.node.process.directories import Directories, find_return_directory, name_in_shell
from relay.node.process.early_signals import block_signals
from relay.node.process.kept_sockets import KeptListener
from relay.util import platforms
from relay.util.fork_descriptors import mark_listener
from relay.util.reactor_interface import IReactor

log = Logger()

STATE_VARIABLE: Final = "_RELAY_RESTART"
UNCHECKED_VARIABLE: Final = "_RELAY_RESTART_UNCHECKED"
"""Set by ``relay run --reload``, which shows the errors of a failed start and then waits for a correction."""
CHECK_MODULE: Final = "relay.cli.restart_check"


class RestartState(msgspec.Struct, frozen=True):
    """What a node tells its successor. That may be a later version, so a new field needs a default.

    Attributes:
        path: The configuration file, or "" if there is none.
        ports: The ``--port`` options.
        origins: The ``--allow-origin`` options.
        first_directories: Where the node was first started.
        is_directory_lost: Whether the node could not return to the directory of its command.
        log_file: The absolute path of the log, or "".
        link_version: The node's ``LINK_VERSION``, or 0 if it names none.
        rundir: twistd's ``--rundir``, or "".
    """

    path: str
    ports: tuple[str, ...]
    listeners: tuple[KeptListener, ...]
    origins: tuple[str, ...] = ()
    first_directories: Directories | None = None
    is_directory_lost: bool = False
    log_file: str = ""
    link_version: int = 0
    rundir: str = ""


def take_restart_state() -> RestartState | None:
    """Return the state if this start is a restart. Child processes inherit neither it nor its sockets."""
    encoded = os.environ.pop(STATE_VARIABLE, None)
    if encoded is None:
        return None
    state = msgspec.json.decode(encoded, type=RestartState)
    for listener in state.listeners:
        for descriptor in listener.descriptors:
            os.set_inheritable(descriptor, False)
            mark_listener(descriptor)
    return state


def _is_closed(directory: str) -> bool:
    """Return whether this user lacks the right to enter ``directory``. The check reports any other obstacle."""
    try:
        os.stat(os.path.join(directory, os.curdir))
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


@attrs.frozen
class Launch:
    """How this process was started, before twistd or a plugin changed its directory or environment.

    Attributes:
        obstacle: Why it cannot be started again, or "".
        directory_name: The name by which the shell has entered ``directory``, which may lead through a link.
        config_argument: The configuration file, as the command line names it.
        first_directories, is_directory_lost, rundir: As in ``RestartState``.
        imports_from_directory: Whether ``directory`` is on the module search path.
        return_directory: The application's working directory, if a restart has left it to follow a link.
        was_checked: Whether this start is a restart that has passed the check.
    """

    arguments: Sequence[str]
    directory: str
    environment: dict[str, str]
    obstacle: str = ""
    executable: str = sys.executable
    directory_name: str = ""
    config_argument: str = ""
    first_directories: Directories | None = None
    is_directory_lost: bool = False
    imports_from_directory: bool = False
    return_directory: str = ""
    rundir: str = ""
    was_checked: bool = False

    @classmethod
    def record(cls, twistd: Any, config_argument: str = "", state: RestartState | None = None) -> Launch:
        """Describe the present process.

        Args:
            twistd: twistd's options, or None if twistd does not run it.
            state: What the previous run has passed on, if this start is a restart.
        """
        obstacle = ""
        if not platforms.IS_POSIX:
            obstacle = "a process cannot replace itself on Windows"
        elif twistd is None:
            obstacle = "it was not started by relay run or twistd relay"
        elif twistd.get("chroot"):
            obstacle = "the installed code is outside its --chroot"

        present = Directories.find(twistd)
        first = (state and state.first_directories) or present
        return cls(
            sys.orig_argv,
            present.start,
            dict(os.environ),
            obstacle,
            directory_name=name_in_shell(present.start),
            config_argument=config_argument,
            first_directories=first,
            is_directory_lost=state is not None and state.is_directory_lost,
            imports_from_directory=bool({"", present.start} & set(sys.path)),
            return_directory=find_return_directory(first, present, twistd),
            rundir=(twistd or {}).get("rundir") or "",
            was_checked=state is not None and UNCHECKED_VARIABLE not in os.environ,
        )

    @property
    def is_for_reloader(self) -> bool:
        """Whether ``relay run --reload`` has started the process."""
        return UNCHECKED_VARIABLE in self.environment

    def plan(self, path: str) -> tuple[Launch, str]:
        """Return how to start the node now, and the file that then takes the place of its configuration ``path``.

        A link is followed only here, so that the restart runs the same release as its check.
        """
        directory = os.path.realpath(self.directory_name) if self.directory_name else self.directory
        if not os.path.isdir(directory) or _is_closed(directory):
            directory = self.directory
        if _is_closed(directory):
            return self._without_directory(), path
        if directory == self.directory:
            return self, path

        if path and self.config_argument and not os.path.isabs(os.path.expanduser(self.config_argument)):
            path = os.path.normpath(os.path.join(directory, self.config_argument))
        executable = self.executable
        if Path(executable).is_relative_to(self.directory):  # The release has its own virtual environment.
            candidate = Path(directory, Path(executable).relative_to(self.directory))
            executable = str(candidate) if candidate.exists() else executable
        return attrs.evolve(self, directory=directory, executable=executable), path

    def _without_directory(self) -> Launch:
        """Do without the first directory, which is closed to the user that twistd has switched to."""
        directory = os.sep if _is_closed(os.curdir) else os.curdir
        return attrs.evolve(self, directory=directory, rundir="", is_directory_lost=True)

    def check(self, reactor: IReactor, state: RestartState) -> Deferred[None]:
        """Fail with ``ConfigError`` unless the installed code, run by the present user, accepts the configuration."""
        checked: Deferred[None] = Deferred()
        if self.is_for_reloader:
            checked.callback(None)
            return checked

        def run() -> None:
            problem = self._run_check(state)
            if problem:
                reactor.callFromThread(checked.errback, ConfigError(problem))
            else:
                reactor.callFromThread(checked.callback, None)

        # A thread of the reactor's pool would delay a shutdown until the check has ended.
        threading.Thread(target=run, name="restart check", daemon=True).start()
        return checked

    def _run_check(self, state: RestartState) -> str:
        """Return the problems that the check has found, or ""."""
        # "python -m" would add the working directory to the path, which a script does not.
        python_options = [] if self.imports_from_directory else ["-P"]
        try:
            result = subprocess.run(
                [self.executable, *python_options, "-m", CHECK_MODULE],
                input=msgspec.json.encode(state),
                capture_output=True,
                cwd=self.directory,
                env=self.environment,
                timeout=RESTART_CHECK_S_MAX,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return f"checking the configuration took more than {RESTART_CHECK_S_MAX:g} s"
        except OSError as error:
            return f"the configuration cannot be checked: {error}"
        if result.returncode == 0:
            return ""
        return result.stderr.decode(errors="replace").strip() or f"the check ended with status {result.returncode}"

    def execute(self, state: RestartState) -> NoReturn:
        """Replace this process's program. Call this from any thread, when nothing is left to clean up."""
        block_signals()
        environment = {**self.environment, STATE_VARIABLE: msgspec.json.encode(state).decode()}
        descriptors = [descriptor for listener in state.listeners for descriptor in listener.descriptors]

        # Twisted has removed the variables with which systemd announced its sockets.
        activated = _SystemdParser._sddaemon.inheritedDescriptors()
        if activated:
            environment |= {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(activated))}

        try:
            for descriptor in (*descriptors, *activated):
                os.set_inheritable(descriptor, True)
            os.chdir(self.directory)
            os.execve(self.executable, [self.executable, *self.arguments[1:]], environment)
        except OSError as error:
            log.critical("the node cannot start again: {error}", error=str(error))
        os._exit(1)
