"""Which of a node's processes this is."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator

import attrs

from relay.config import Config
from relay.node.workers.sockets import SharedSockets


@attrs.define(eq=False)
class WorkerIdentity:
    """``number``: 0 is the node itself. ``path``: the configuration's file; ``logfile``: where the log is written;
    ``folder`` has the sockets of the links; ``start`` is another text at each start of the node. ``complete``: all have
    been there. ``node``: the node's number in its cluster; 0: it has none."""

    number: int
    count: int
    sockets: SharedSockets
    path: str | None = None
    logfile: str = ""
    folder: str = ""
    start: str = ""
    complete: bool = True
    node: int = 0


def first(config: Config, path: str | None, logfile: str) -> WorkerIdentity | None:
    """Worker 0; None where the node has one process alone."""
    count = count_of(config)
    return WorkerIdentity(0, count, SharedSockets(count), path, logfile, complete=False) if count > 1 else None


def count_of(config: Config) -> int:
    """How many processes a node has."""
    if config.workers != "auto":
        return config.workers
    return min(len(os.sched_getaffinity(0)), 64) if can_share() else 1


def can_share() -> bool:
    """Whether the system spreads connections over all processes that listen on a port."""
    return sys.platform == "linux" and hasattr(socket, "SO_REUSEPORT")


def problems(config: Config) -> Iterator[str]:
    """Sentences for what does not go with several workers."""
    if not can_share() and config.workers != "auto":
        yield "workers: this system does not spread the connections of a port over processes (Linux does); set it to 1"
    for name in ("mesh", "redis", "bus"):
        if getattr(config, name) is not None and count_of(config) > 1:
            yield f"workers: does not go with the section {name}; run a node of its own for each core"
