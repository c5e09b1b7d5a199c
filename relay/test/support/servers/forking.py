"""Starts nodes and ``relay`` commands through the runner's fork servers; see ``relay.util.fork_server``.

Without such servers, as under plain trial, every process starts in a new interpreter.
"""

import itertools
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from relay.util import fork_client, fork_server

VARIABLE = "TEST_FORK_SERVERS"
"""The environment variable that has the addresses of the servers, separated as in ``PATH``."""
SCRIPTS = [str(Path(sys.executable).with_name(name)) for name in ("relay", "twistd")]

_turns = itertools.count()


class ForkServers:
    """Fork servers that take turns. There are none where they cannot work.

    They run ``python``, and serve only the tests that do too.

    Attributes:
        environment: The variables with which a process finds them.
    """

    def __init__(self, count, python=sys.executable):
        count = count if sys.platform == "linux" else 0
        self._servers = [fork_client.ForkServer([python], os.environ) for _ in range(count)]
        self.environment = {VARIABLE: os.pathsep.join(server.address for server in self._servers)}

    def close(self):
        """Stop the servers, but not the processes that they have started."""
        for server in self._servers:
            server.close()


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
    with open(os.devnull, "r+b", 0) as null:
        return fork_client.fork(addresses[next(_turns) % len(addresses)], request, [stdin or null, stdout, stderr])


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
