"""Starts nodes and ``relay`` commands through the runner's fork servers; see ``fork_server``.

Without such servers, as under plain trial, every process starts in a new interpreter.
"""

import contextlib
import dataclasses
import itertools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from relay.test.support.servers import fork_server

VARIABLE = "TEST_FORK_SERVERS"
"""The environment variable that has the addresses of the servers, separated as in ``PATH``."""
SERVER_COUNT = 3
"""The servers take turns. Each has its own hash seed, so the nodes of a cluster still disagree on the order of sets."""
ADDRESS_BYTES_MAX = 107
SCRIPTS = [str(Path(sys.executable).with_name(name)) for name in ("relay", "twistd")]

_turns = itertools.count()


class ForkServers:
    """Fork servers whose sockets are in ``directory``. There are none where they cannot work.

    They run ``python``, and serve only the tests that do too.

    Attributes:
        environment: The variables with which a process finds them.
    """

    def __init__(self, directory, count=SERVER_COUNT, python=sys.executable):
        addresses = [str(directory / f"fork{number}") for number in range(count)]
        if sys.platform != "linux" or any(len(os.fsencode(address)) > ADDRESS_BYTES_MAX for address in addresses):
            addresses = []
        self._processes = [self._start(address, python) for address in addresses]
        self.environment = {VARIABLE: os.pathsep.join(addresses)}

    def _start(self, address, python):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen()
            return subprocess.Popen(
                [python, fork_server.__file__, str(listener.fileno()), str(os.getpid())],
                env=os.environ | {"PYTHONPATH": ""},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
            )

    def close(self):
        """Stop the servers, but not the processes that they have started."""
        for process in self._processes:
            process.kill()
            process.wait()


class ForkedProcess:
    """A process that a fork server has started. It has the members of ``Popen`` that do not involve pipes."""

    total_cpu_s = 0.0
    """The CPU time of all such processes that have been waited for, which ``os.times`` does not include."""

    def __init__(self, args, pid, connection):
        self.args = args
        self.pid = pid
        self.returncode = None
        self._connection = connection
        self._lock = threading.Lock()

    def __del__(self):
        # Not earlier, since another thread may be waiting on the descriptor.
        self._connection.close()

    def _has_report(self, timeout_s):
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        return bool(poller.poll(None if timeout_s is None else max(timeout_s, 0) * 1000))

    def poll(self):
        with self._lock:
            if self.returncode is None and self._has_report(0):
                report = self._connection.recv(fork_server.MESSAGE_BYTES_MAX)
                if not report:
                    raise ChildProcessError(f"the status of process {self.pid} is lost: its monitor was killed")
                self.returncode, cpu_s = json.loads(report)
                ForkedProcess.total_cpu_s += cpu_s
        return self.returncode

    def wait(self, timeout=None):
        if self.returncode is None and not self._has_report(timeout):
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.poll()

    def send_signal(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # It has exited, and the report is on its way.
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _interpreter_command(command):
    """Return ``command`` with the interpreter first, or None unless it runs this installation's relay or twistd."""
    words = [os.fspath(word) for word in command]
    if words[0] in SCRIPTS:
        return [sys.executable, *words]
    if words[0] == sys.executable and (words[1] in SCRIPTS or words[1:3] == ["-m", "relay"]):
        return words
    return None


def fork(command, stdout, stderr, cwd=None, env=None, stdin=None):
    """Start ``command`` with these files as its standard streams. Return None if it needs a real start."""
    words = _interpreter_command(command)
    if words is None or not os.environ.get(VARIABLE) or stdout.isatty():
        return None

    addresses = os.environ[VARIABLE].split(os.pathsep)
    environment = {name: os.fspath(value) for name, value in (os.environ if env is None else env).items()}
    request = fork_server.Request(words, os.path.realpath(cwd or "."), environment, fork_server.describe_inheritance())
    message = json.dumps(dataclasses.asdict(request)).encode()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection, open(os.devnull, "r+b", 0) as null:
        try:
            connection.connect(addresses[next(_turns) % len(addresses)])
            socket.send_fds(connection, [message], [(stdin or null).fileno(), stdout.fileno(), stderr.fileno()])
            reply = connection.recv(fork_server.MESSAGE_BYTES_MAX)
        except ConnectionError:
            return None  # The server could not import relay, and has printed why.
        return ForkedProcess(command, json.loads(reply), connection.dup()) if reply else None


def start(command, *, stdin, stdout, stderr, cwd=None, env=None):
    """Start ``command`` with these files as its standard streams, in a new interpreter only if it needs one."""
    process = fork(command, stdout, stderr, cwd, env, stdin)
    return process or subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, cwd=cwd, env=env)


def run(command, *, input="", cwd=None, env=None, timeout=None, check=False):
    """Run a command, like ``subprocess.run`` with ``capture_output`` and ``text``."""
    with (
        tempfile.TemporaryFile("w+") as stdin,
        tempfile.TemporaryFile("a+") as stdout,
        tempfile.TemporaryFile("a+") as stderr,
    ):
        stdin.write(input)
        stdin.seek(0)
        process = start(command, stdin=stdin, stdout=stdout, stderr=stderr, cwd=cwd, env=env)
        try:
            process.wait(timeout)
        finally:
            process.kill()
            process.wait()
        stdout.seek(0)
        stderr.seek(0)
        result = subprocess.CompletedProcess(command, process.returncode, stdout.read(), stderr.read())
    if check:
        result.check_returncode()
    return result
