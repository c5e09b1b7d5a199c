"""Keeps the fork servers from which a test process starts its nodes; see ``relay.util.fork_server``."""

from __future__ import annotations

import atexit
import functools
import os
import subprocess
import threading
from collections.abc import Mapping
from typing import IO

from relay.util import fork_client, fork_server, platforms


class ForkPool:
    """Starts fork servers as they are needed, and replaces one when the test process no longer matches it.

    Tests that follow each other use the same server. Nodes that a test runs side by side, or restarts, come from
    different ones, so that a plugin which relies on ``hash`` fails as it would in production.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._servers: dict[int, fork_client.ForkServer] = {}
        self._conditions: dict[int, object] = {}
        self._uses: list[tuple[int, int]] = []
        """The process group and the server's number, for each start in a group that has not been released."""
        atexit.register(self._close)

    def fork(
        self, command: list[str], log: IO[bytes], environment: Mapping[str, str], process_group: int, timeout_s: float
    ) -> fork_client.ForkedProcess | None:
        """Start ``python -P ...`` with its output in ``log``. Return None if it needs a new interpreter.

        Raises:
            TimeoutError: If the server has not answered in time.
        """
        if not platforms.HAS_PROCFS:
            return None
        variables = {name: os.fsdecode(value) for name, value in environment.items()}
        with self._lock:
            try:
                inheritance = fork_server.describe_inheritance()
                request = fork_server.Request(command, os.getcwd(), variables, inheritance, process_group)
                server = self._choose_server(request)
            except OSError:
                return None  # A sandbox hides /proc or refuses Unix sockets, or the working directory is deleted.
            with open(os.devnull, "r+b", 0) as null:
                return fork_client.fork(server.address, request, [null, log, log], timeout_s)

    def release(self, process_group: int) -> None:
        """Forget which servers the nodes of a process group have come from."""
        with self._lock:
            self._uses = [(group, number) for group, number in self._uses if group != process_group]

    def _choose_server(self, request: fork_server.Request) -> fork_client.ForkServer:
        assert request.process_group is not None
        used = [number for _, number in self._uses]
        number = min(range(fork_client.SERVER_COUNT), key=used.count)
        self._uses.append((request.process_group, number))

        conditions = (request.command[0], request.inheritance, fork_server.early_variables(request.environment))
        if number in self._servers and (self._conditions[number] != conditions or self._servers[number].was_killed):
            self._servers.pop(number).close()
        if number not in self._servers:
            interpreter = request.command[:2]
            library_path = request.search_path([])
            self._servers[number] = fork_client.ForkServer(
                interpreter,
                request.environment,
                library_path,
                stderr=subprocess.DEVNULL,  # If it fails, a new interpreter shows the same error in the node's log.
            )
            self._conditions[number] = conditions
        return self._servers[number]

    def _close(self) -> None:
        # A forked child inherits this exit handler, but ``Popen`` signals only the caller's own children.
        for server in self._servers.values():
            server.close()


def current_pool() -> ForkPool:
    """Return this process's pool. A forked child gets its own, since another thread may have held its parent's lock."""
    return _pool_of(os.getpid())


@functools.cache
def _pool_of(pid: int) -> ForkPool:
    return ForkPool()
