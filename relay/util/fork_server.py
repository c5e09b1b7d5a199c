"""Starts nodes and commands by forking a process that has already imported relay. Linux only.

Imports are nine tenths of a node's start. ``fork_client`` runs this file as a script, for ``relay.testing`` and for
relay's own test runner.

Each connection carries one ``Request`` and the three standard streams. The server declines the request if a fork could
behave differently from a new interpreter, and the client then starts one. Otherwise it forks a monitor, which forks the
requested process, and reports first its pid and later its exit status. The server thus keeps no state, and nothing
that a client does can stop it.

These differences remain:

- The processes of one server share its hash seed.
- The modules in ``PRELOADED`` are there whether or not the process imports them.
- The process is not the test's child, and ``/proc`` shows the server's command line for it.
- Its resident memory starts lower, and grows as it touches the pages of shared libraries.
"""

import contextlib
import dataclasses
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading
import time
from collections.abc import Buffer, Mapping, Sequence, Set
from importlib import machinery
from pathlib import Path
from typing import Any, Final, NoReturn

PRELOADED: Final = (
    "jwt",
    "twisted.cred.strcred",
    "twisted.scripts.twistd",
    "twisted.trial.itrial",
    "relay.tap",
    "relay.reactor.uv",
    "relay.cli.main",
    "relay.cli.reloader",
    "relay.cli.server",
    "relay.client.aio",
    "relay.compat.cable.check",
    "relay.compat.centrifuge.api",
    "relay.compat.centrifuge.check",
    "relay.compat.centrifuge.http_transports",
    "relay.compat.due.check",
    "relay.compat.majula.check",
    "relay.dialects.mqtt.protocol",
    "relay.node.cluster.deployment",
    "relay.node.signatures",
    "relay.node.workers.deployment",
    "relay.protocols.grpc",
    "relay.store.sqlite.store",
)
"""What most nodes import. The Redis modules cannot be among them, because txredisapi installs a reactor."""
EARLY_VARIABLES: Final = (
    # The interpreter and the C libraries read these.
    "PYTHON", "_PYTHON", "LD_", "MALLOC_", "GLIBC_", "LANG", "LC_", "TZ", "OPENSSL_", "SSL_", "UV_",
    # The start-up hooks of coverage.py and pytest-cov read these.
    "COVERAGE_", "COV_CORE_",
    # The preloaded modules read these.
    "LISTEN_", "HOME", "PROMETHEUS_", "prometheus_", "CRYPTOGRAPHY_", "ZOPE_", "PURE_PYTHON",
    "PYREPL_", "WEBSOCKETS_", "SPHINX_BUILD",
)  # fmt: skip
"""The prefixes of the environment variables that it is too late to change after a fork, except ``PYTHONPATH``."""
INHERITED_STATUS: Final = ("Umask", "Uid", "Gid", "Groups", "NSpgid", "NSsid", "SigBlk", "CapEff", "Cpus_allowed")
MESSAGE_BYTES_MAX: Final = 1 << 20
PARENT_CHECK_S: Final = 1.0
_CUSTOMIZATIONS: Final = frozenset(("sitecustomize", "usercustomize"))
_MONITORING_TOOLS: Final = range(6)
_SETTLED_SOURCE_S: Final = 2.0


@dataclasses.dataclass
class Request:
    """A process to start.

    Attributes:
        command: The interpreter, possibly ``-P``, then a script or ``-m`` with a module, and then the arguments.
        inheritance: The result of ``describe_inheritance`` in the thread that asks.
        process_group: The process group to join, or None for the server's.
    """

    command: list[str]
    directory: str
    environment: dict[str, str]
    inheritance: list[str]
    process_group: int | None = None

    @property
    def has_safe_path(self) -> bool:
        return self.command[1] == "-P"

    @property
    def program(self) -> list[str]:
        """The command without the interpreter and its option."""
        return self.command[2:] if self.has_safe_path else self.command[1:]

    @property
    def runs_module(self) -> bool:
        return self.program[0] == "-m"

    def search_path(self, standard_path: list[str]) -> list[str]:
        """Return the ``sys.path`` of a new interpreter, given the one that it has without ``PYTHONPATH``."""
        variable = self.environment.get("PYTHONPATH")
        entries = variable.split(os.pathsep) if variable else []
        directories = [os.path.normpath(os.path.join(self.directory, entry)) for entry in entries]
        path = list(dict.fromkeys([*directories, *standard_path]))
        if self.has_safe_path or self.environment.get("PYTHONSAFEPATH"):
            return path
        first = self.directory if self.runs_module else os.path.dirname(os.path.realpath(self.program[0]))
        return [first, *path]


def describe_inheritance() -> list[str]:
    """Describe what a child of the calling thread would inherit, such as its user, limits and namespaces."""
    thread = Path("/proc/thread-self")
    lines = (thread / "status").read_text("utf-8", "replace").splitlines()
    status = [line for line in lines if line.startswith(INHERITED_STATUS)]
    namespaces = [os.readlink(link) for link in sorted((thread / "ns").iterdir())]
    ignored = [number.name for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN]
    resources = [(thread / name).read_text("utf-8", "replace") for name in ("limits", "cgroup")]
    return [*status, *namespaces, *ignored, *resources]


def early_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables in which a request must agree with its server."""
    names = environment.keys() - {"PYTHONPATH"}
    return {name: environment[name] for name in names if name.startswith(EARLY_VARIABLES)}


def _modification_time(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except FileNotFoundError:
        return None


def _is_instrumented() -> bool:
    """Return whether a tool such as coverage.py or a debugger has attached itself to this interpreter."""
    has_monitor = any(map(sys.monitoring.get_tool, _MONITORING_TOOLS))
    return has_monitor or sys.gettrace() is not None or threading.active_count() > 1


def _locate(name: str, path: list[str]) -> str | None:
    """Return the file that a search of ``path`` finds for a top-level module, if any."""
    spec = machinery.PathFinder.find_spec(name, path)
    return spec.origin if spec else None


def _list_candidates(names: Set[str], path: list[str]) -> dict[str, list[str]]:
    """Return for each module name the entries of ``path`` that may have it. This is much cheaper than ``_locate``."""
    candidates: dict[str, list[str]] = {name: [] for name in names}
    for entry in filter(os.path.exists, path):
        try:
            present = names & {file.partition(".")[0] for file in os.listdir(entry)}
        except OSError:
            present = names  # It is an archive, for example.
        for name in present:
            candidates[name].append(entry)
    return candidates


def _preload() -> list[str]:
    """Import the modules and prepare the static files. Return the paths of those files."""
    for name in PRELOADED:
        importlib.import_module(name)
    return list(sys.modules["relay.admin.site"].preload_static_files())


class _SettledSourceLoader(machinery.SourceFileLoader):
    """Caches no bytecode for a source file that has only just been written.

    Python recognizes a source by its size and by its modification time in whole seconds. Forked nodes follow each other
    within a second, so the next one could otherwise run the old code of a plugin that a test has changed.
    """

    def set_data(self, path: str, data: Buffer, **options: Any) -> None:
        if time.time() - self.path_stats(self.path)["mtime"] > _SETTLED_SOURCE_S:
            super().set_data(path, data, **options)


def _install_source_loader() -> None:
    hook = machinery.FileFinder.path_hook(
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (_SettledSourceLoader, machinery.SOURCE_SUFFIXES),
        (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
    )
    sys.path_hooks.insert(0, hook)
    sys.path_importer_cache.clear()


class Template:
    """The preloaded state of this process. Creating it imports the modules.

    Args:
        library_path: Directories in which to look for the modules first, as if they were in ``PYTHONPATH``.
    """

    def __init__(self, library_path: Sequence[str] = ()) -> None:
        self._inheritance = describe_inheritance()
        self._variables = early_variables(os.environ)
        self._standard_path = sys.path.copy()

        _install_source_loader()
        sys.path[:] = dict.fromkeys([*library_path, *sys.path])
        gc.disable()
        static_files = _preload()
        gc.freeze()  # Otherwise a child's first full collection would copy every page.
        gc.enable()

        imported = {name for name in sys.modules if name.isidentifier()} - {"__main__", *_CUSTOMIZATIONS}
        self._locations: dict[str, str | None] = {}
        self._candidates: dict[str, list[str]] = {}
        for names, path in ((imported, sys.path), (_CUSTOMIZATIONS, self._standard_path)):
            self._locations |= {name: _locate(name, path) for name in names}
            self._candidates |= _list_candidates(names, path)
        self._modification_times = {file: _modification_time(file) for file in self._editable_sources() + static_files}

    def _editable_sources(self) -> list[str]:
        """Return the files of relay's imported modules, and of those that are not installed."""
        installed = tuple(self._standard_path)
        files = {name: getattr(module, "__file__", None) for name, module in sys.modules.copy().items()}
        return [
            file
            for name, file in files.items()
            if file and (name.partition(".")[0] == "relay" or not file.startswith(installed))
        ]

    def can_serve(self, request: Request) -> bool:
        """Return whether a fork of this process would behave like a new interpreter."""
        return (
            request.command[0] == sys.executable
            and request.has_safe_path == ("-P" in sys.orig_argv)
            and request.inheritance == self._inheritance
            and early_variables(request.environment) == self._variables
            and not self._changes_imports(request.search_path(self._standard_path))
            and all(_modification_time(file) == time for file, time in self._modification_times.items())
        )

    def _changes_imports(self, path: list[str]) -> bool:
        """Return whether a search path has code that would run first, or replace a module that is already imported."""
        importlib.invalidate_caches()  # The directories may have changed since the server listed them.
        candidates = _list_candidates(self._locations.keys(), path)
        suspects = [name for name, entries in candidates.items() if entries != self._candidates[name]]
        return any(_locate(name, path) != self._locations[name] for name in suspects)

    def run(self, request: Request, streams: list[int]) -> None:
        """Turn this process, which is a fork of the server, into the requested one."""
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
            os.close(descriptor)
        os.chdir(request.directory)
        os.environ.clear()
        os.environ.update(request.environment)

        sys.path[:] = request.search_path(self._standard_path)
        sys.orig_argv = request.command  # A node restarts by executing this.
        if request.runs_module:
            sys.argv = request.program[1:]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.argv = request.program
            runpy.run_path(sys.argv[0], run_name="__main__")


def _accept(listener: socket.socket, owner_pid: int) -> socket.socket:
    """Return the next connection. Exit if the server's owner has, since it cannot stop this process if it is killed."""
    listener.settimeout(PARENT_CHECK_S)
    while os.getppid() == owner_pid:
        try:
            return listener.accept()[0]
        except TimeoutError:
            continue
        except KeyboardInterrupt:
            break
    sys.exit()


def _monitor(connection: socket.socket, pid: int) -> NoReturn:
    """Report a child's pid, and then its exit status and CPU time."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group.
    with contextlib.suppress(ConnectionError):  # A test need not wait for its process.
        connection.send(json.dumps(pid).encode())
        _, status, usage = os.wait4(pid, 0)
        connection.send(json.dumps([os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime]).encode())
    os._exit(0)


def main() -> None:
    if _is_instrumented():
        return  # The tool would count on being started once in each process, and its threads do not survive a fork.
    if not sys.flags.safe_path:
        del sys.path[0]  # This file's directory.
    descriptor, owner_pid = map(int, sys.argv[1:3])

    # 1. The server. It preloads only when it is first asked, because many runs start no node.
    with socket.socket(fileno=descriptor) as listener:
        connection = _accept(listener, owner_pid)
        template = Template(sys.argv[3:])
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the monitors.
        while os.fork():
            connection.close()
            connection = _accept(listener, owner_pid)

    # 2. A monitor.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with connection:
        message, streams, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 3)
        request = Request(**json.loads(message)) if message else None
        if request is None or not template.can_serve(request):
            os._exit(0)
        if request.process_group is not None:
            os.setpgid(0, request.process_group)  # Before the fork, so that the process is never outside its group.
        pid = os.fork()
        if pid:
            if request.process_group is not None:
                os.setpgid(0, 0)  # The monitor must outlive the group to report.
            _monitor(connection, pid)

    # 3. The requested process. It leaves through the interpreter's usual exit.
    template.run(request, streams)


if __name__ == "__main__":
    main()
