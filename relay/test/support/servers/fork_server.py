"""Starts nodes and commands by forking a process that has already imported relay. Linux only.

Imports are nine tenths of a node's start. The test runner runs this file as a script, and ``forking`` is its client.

Each connection carries one ``Request`` and the three standard streams. The server declines the request if a fork could
behave differently from a new interpreter, and the client then starts one. Otherwise it forks a monitor, which forks the
requested process, and reports first its pid and later its exit status. The server thus keeps no state, and nothing
that a client does can stop it.

Three differences remain, and tests that depend on one are listed in ``suites.REAL_START_MODULES``:

- The modules in ``PRELOADED`` are there whether or not the process imports them.
- The process is not the test's child, and ``/proc`` shows the server's command line for it.
- Its resident memory starts lower, and grows as it touches the pages of shared libraries.
"""

import contextlib
import dataclasses
import gc
import importlib
import inspect
import json
import os
import runpy
import signal
import socket
import sys
from pathlib import Path

PRELOADED = (
    "twisted.scripts.twistd",
    "twisted.trial.itrial",
    "relay.tap",
    "relay.reactor.uv",
    "relay.cli.main",
    "relay.client.aio",
    "relay.compat.centrifuge.api",
    "relay.compat.centrifuge.http_transports",
    "relay.dialects.mqtt.protocol",
    "relay.node.cluster.deployment",
    "relay.node.workers.deployment",
    "relay.store.sqlite.store",
)
"""What most nodes import. The Redis modules cannot be among them, because txredisapi installs a reactor."""
EARLY_VARIABLES = (
    # The interpreter and the C libraries read these.
    "PYTHON", "_PYTHON", "LD_", "MALLOC_", "GLIBC_", "LANG", "LC_", "TZ", "OPENSSL_", "SSL_", "UV_", "COVERAGE_",
    # The preloaded modules read these.
    "LISTEN_", "HOME", "PROMETHEUS_", "prometheus_", "CRYPTOGRAPHY_", "ZOPE_", "PURE_PYTHON",
    "PYREPL_", "WEBSOCKETS_",
)  # fmt: skip
"""The prefixes of the environment variables that it is too late to change after a fork, except ``PYTHONPATH``."""
INHERITED_STATUS = ("Umask", "Uid", "Gid", "Groups", "NSpgid", "SigBlk", "CapEff", "Cpus_allowed")
MESSAGE_BYTES_MAX = 1 << 20
PARENT_CHECK_S = 1.0


@dataclasses.dataclass
class Request:
    """A process to start.

    Attributes:
        command: The interpreter, then a script or ``-m`` with a module, and then the arguments.
        inheritance: The result of ``describe_inheritance`` in the thread that asks.
    """

    command: list[str]
    directory: str
    environment: dict[str, str]
    inheritance: list[str]

    @property
    def runs_module(self):
        return self.command[1] == "-m"

    @property
    def search_path(self):
        """The directories that a new interpreter would put before the standard library in ``sys.path``."""
        first = self.directory if self.runs_module else os.path.dirname(os.path.realpath(self.command[1]))
        variable = self.environment.get("PYTHONPATH")
        entries = variable.split(os.pathsep) if variable else []
        return [first, *(os.path.normpath(os.path.join(self.directory, entry)) for entry in entries)]


def describe_inheritance():
    """Describe what a child of the calling thread would inherit, such as its user, limits and namespaces."""
    thread = Path("/proc/thread-self")
    status = [line for line in (thread / "status").read_text().splitlines() if line.startswith(INHERITED_STATUS)]
    namespaces = [os.readlink(link) for link in sorted((thread / "ns").iterdir())]
    ignored = [number.name for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN]
    return [*status, *namespaces, *ignored, (thread / "limits").read_text(), (thread / "cgroup").read_text()]


def _early_variables(environment):
    names = environment.keys() - {"PYTHONPATH"}
    return {name: environment[name] for name in names if name.startswith(EARLY_VARIABLES)}


def _modification_time(path):
    try:
        return os.stat(path).st_mtime_ns
    except FileNotFoundError:
        return None


class Template:
    """The preloaded state of this process. Creating it imports the modules."""

    def __init__(self):
        self._inheritance = describe_inheritance()
        self._variables = _early_variables(os.environ)

        gc.disable()
        for name in PRELOADED:
            importlib.import_module(name)
        gc.freeze()  # Otherwise a child's first full collection would copy every page.
        gc.enable()

        self._root = str(Path(sys.modules["relay"].__file__).parent.parent)
        files = [module.__file__ for name, module in sys.modules.items() if name.partition(".")[0] == "relay"]
        self._modification_times = {file: _modification_time(file) for file in files}

    def can_serve(self, request):
        """Return whether a fork of this process would behave like a new interpreter."""
        return (
            request.command[0] == sys.executable
            and request.inheritance == self._inheritance
            and _early_variables(request.environment) == self._variables
            and not any(map(self._changes_imports, request.search_path))
            and all(_modification_time(file) == time for file, time in self._modification_times.items())
        )

    def _changes_imports(self, directory):
        """Return whether a directory has code that would run first, or replace a module that is already imported."""
        if directory == self._root:
            return False
        if not os.path.isdir(directory):
            return True
        names = {path.name if path.is_dir() else inspect.getmodulename(path) for path in Path(directory).iterdir()}
        return any(name in sys.modules or name in ("sitecustomize", "usercustomize") for name in names)

    def run(self, request, streams):
        """Turn this process, which is a fork of the server, into the requested one."""
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
            os.close(descriptor)
        os.chdir(request.directory)
        os.environ.clear()
        os.environ.update(request.environment)

        sys.path[:0] = request.search_path
        sys.orig_argv = request.command  # A node restarts by executing this.
        if request.runs_module:
            sys.argv = request.command[2:]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.argv = request.command[1:]
            runpy.run_path(sys.argv[0], run_name="__main__")


def _accept(listener, runner_pid):
    """Return the next connection. Exit if the runner has, since it cannot stop this process if it is killed."""
    listener.settimeout(PARENT_CHECK_S)
    while os.getppid() == runner_pid:
        try:
            return listener.accept()[0]
        except TimeoutError:
            continue
        except KeyboardInterrupt:
            break
    sys.exit()


def _monitor(connection, pid):
    """Report a child's pid, and then its exit status and CPU time. This function does not return."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group.
    with contextlib.suppress(ConnectionError):  # A test need not wait for its process.
        connection.send(json.dumps(pid).encode())
        _, status, usage = os.wait4(pid, 0)
        connection.send(json.dumps([os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime]).encode())
    os._exit(0)


def main():
    del sys.path[0]  # This file's directory.
    descriptor, runner_pid = map(int, sys.argv[1:])

    # 1. The server. It preloads only when it is first asked, because many runs start no node.
    with socket.socket(fileno=descriptor) as listener:
        connection = _accept(listener, runner_pid)
        template = Template()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the monitors.
        while os.fork():
            connection.close()
            connection = _accept(listener, runner_pid)

    # 2. A monitor.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with connection:
        message, streams, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 3)
        request = Request(**json.loads(message)) if message else None
        if request is None or not template.can_serve(request):
            os._exit(0)
        pid = os.fork()
        if pid:
            _monitor(connection, pid)

    # 3. The requested process. It leaves through the interpreter's usual exit.
    template.run(request, streams)


if __name__ == "__main__":
    main()
