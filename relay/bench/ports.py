"""Ports for servers that benchmarks and tests start, and start again.

One that the kernel chooses is free for a moment only: before the server is there, or while it is killed, any outgoing
connection may be given the same. These are below the kernel's range, and a lock keeps other processes from them.
"""

from __future__ import annotations

import fcntl
import functools
import os
import random
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PORTS: Final = range(23_000, 32_000)
"""Those from 20 000 up to here are for tunnels, whose nodes take them without asking for the lock."""


def free_port() -> int:
    """A port on which nobody listens, by TCP or UDP, and that no other caller gets while this process lives."""
    locks, untried = _state()
    for port in untried:
        try:
            fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue  # somebody has it
        return port
    raise OSError(f"no port from {PORTS.start} to {PORTS.stop} is left")


@functools.cache
def _state() -> tuple[int, Iterator[int]]:
    """The file in which a byte is locked for each port, and the ports that were not tried yet."""
    path = Path(tempfile.gettempdir()) / f"relay-ports-{os.getuid()}.lock"
    locks = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    return locks, iter(random.Random().sample(PORTS, len(PORTS)))
