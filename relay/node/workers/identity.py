"""Identifies a worker process within its node, and determines how many workers to run."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import attrs

from relay.config import Config
from relay.node.workers.sockets import SharedSockets
from relay.util.cpu_limit import usable_cores
from relay.util.platforms import BALANCES_REUSED_PORTS


@attrs.define(eq=False)
class WorkerIdentity:
    """A worker's number, and the settings that it shares with the other workers.

    Attributes:
        number: The worker's number. The primary worker is 0.
        path: The path of the configuration file.
        logfile: The path of the log file.
        socket_directory: The directory of the Unix sockets that link the workers.
        start: A token that is different for each start of the node.
        complete: Whether all workers have come up.
        node: The node's number in its cluster or among the nodes that share its Redis, or else 0.
    """

    number: int
    count: int
    sockets: SharedSockets
    path: str | None = None
    logfile: str = ""
    socket_directory: str = ""
    start: str = ""
    complete: bool = True
    node: int = 0

    @property
    def primary_process(self) -> int:
        """The number by which other processes address the primary worker."""
        return self.node or 1


def primary_identity(config: Config, path: str | None, logfile: str) -> WorkerIdentity | None:
    """Return the identity of worker 0, or None if the node has a single process."""
    count = worker_count(config)
    return WorkerIdentity(0, count, SharedSockets(count), path, logfile, complete=False) if count > 1 else None


def worker_count(config: Config) -> int:
    """Return the number of worker processes, resolving ``auto`` from the available cores."""
    if config.workers != "auto":
        return config.workers
    return min(usable_cores(), 64) if can_share() else 1


def can_share() -> bool:
    """Return whether the OS balances connections across processes that share a port."""
    return BALANCES_REUSED_PORTS and hasattr(socket, "SO_REUSEPORT")


def problems(config: Config) -> Iterator[str]:
    """Yield a message for each setting that is incompatible with multiple workers."""
    if not can_share() and config.workers != "auto":
        yield "workers: this system does not spread the connections of a port over processes (Linux does); set it to 1"
    if config.redis is not None and config.store.kind != "redis" and worker_count(config) > 1:
        yield "workers: cannot be combined with the redis section unless store.kind is redis"
    for name in ("mesh", "bus"):
        if getattr(config, name) is not None and worker_count(config) > 1:
            yield f"workers: cannot be combined with the {name} section; run a separate node on each core"
