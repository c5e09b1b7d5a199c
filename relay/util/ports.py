"""Reserves ports for the servers that benchmarks and tests start and restart.

Letting the kernel choose a free port is not safe. An outgoing connection could take that port before the server binds
it, or while the server restarts. This module therefore uses ports below the kernel's ephemeral range. A lock file
prevents two processes from choosing the same port.
"""

from __future__ import annotations

import functools
import os
import random
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from relay.util.platforms import IS_POSIX

if IS_POSIX:  # ``relay bench`` imports this module before it can refuse to run on Windows.
    import fcntl

PORTS: Final = range(23_000, 32_000)
"""The ports that can be reserved.

Ports 20,000 to 22,999 are left for tunnels, because nodes bind tunnel ports without taking the lock.
"""


def free_port() -> int:
    """Return a port that is free for TCP and UDP, and reserve it for the lifetime of this process."""
    locks, untried = _state()
    for port in untried:
        try:
            fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue  # locked or in use
        return port
    raise OSError(f"no free port between {PORTS.start} and {PORTS.stop}")


@functools.cache
def _state() -> tuple[int, Iterator[int]]:
    """Return the lock file's descriptor, and an iterator over the ports that have not been tried yet.

    A port is reserved by locking the byte of the file whose offset is the port number.
    """
    path = Path(tempfile.gettempdir()) / f"relay-ports-{os.getuid()}.lock"
    locks = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    return locks, iter(random.Random().sample(PORTS, len(PORTS)))
