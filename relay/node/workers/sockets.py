"""The listening sockets of all workers.

Worker 0 creates the sockets before it drops its privileges, and keeps a copy of each.

Each worker has its own socket for a port, opened with SO_REUSEPORT. The kernel chooses among these sockets based on the
client's address and on how many sockets there are. Worker 0's copy keeps a socket open when its worker dies, which has
two benefits. Connections that the worker had not accepted yet are not lost. The number of sockets also stays the same,
so a client's datagrams always reach the same worker.

A Unix socket or a socket from systemd is shared by all workers, and whichever worker is free accepts the next
connection. Other endpoint types and STUN are served by worker 0 only.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, cast

import msgspec
from twisted.internet.endpoints import AdoptedStreamServerEndpoint, serverFromString

from relay.config import Listener
from relay.protocols.datagram.sockets import bound_socket
from relay.protocols.listener import endpoint_words, shared_socket, unix_socket

FREE_PORT: Final = 1024
"""The lowest port that does not require privileges."""
SHARED: Final = ("tcp", "tcp6", "udp", "unix", "systemd")

Key = tuple[str, str]
"""A listener's label and address."""


class SharedSockets:
    """The listening sockets of one process.

    Worker 0 creates the sockets for all ``count`` workers. Each secondary worker receives its own from worker 0.
    """

    def __init__(self, count: int = 0, inherited: dict[Key, socket.socket] | None = None) -> None:
        self.listeners: tuple[Listener, ...] = ()
        """In a secondary worker, all of the node's listeners, including those that only worker 0 serves."""
        self._count = count
        self._inherited = inherited or {}
        self._created: dict[Key, list[socket.socket]] = {}
        self._kept: set[Key] = set()

    def local_socket(self, listener: Listener) -> socket.socket | None:
        """Return this process's socket for ``listener``, or None if it is not shared. May raise ``OSError``."""
        if not self._count:
            return self._inherited.get(_key(listener))
        return self._sockets_for(listener)[0] if can_share(listener) else None

    def for_worker(self, number: int, listeners: Iterable[Listener]) -> dict[Key, socket.socket]:
        """Return the sockets for worker ``number``, recreating any that were closed. May raise ``OSError``."""
        result = {}
        for listener in listeners:
            if can_share(listener):
                created = self._sockets_for(listener)
                if created[number].fileno() < 0:
                    created[number] = _bind(_with_port(listener, created[0].getsockname()[1]))
                result[_key(listener)] = created[number]
        return result

    def close_for_worker(self, number: int) -> None:
        """Close the TCP sockets of a worker that will be down for a while, so that new connections go to other workers.

        Sockets on privileged ports stay open, because they could not be bound again. UDP sockets also stay open, so
        that each client's datagrams continue to reach the same worker.
        """
        for created in self._created.values():
            sock = created[number]
            if sock.fileno() < 0:
                continue
            if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM:
                if sock.getsockname()[1] >= FREE_PORT or os.geteuid() == 0:
                    sock.close()

    def keep(self, listener: Listener) -> list[socket.socket]:
        """Return duplicates of the listener's open sockets, for a restart. ``retain`` then leaves their file alone."""
        self._kept.add(_key(listener))
        return [sock.dup() for sock in self._created.get(_key(listener), ()) if sock.fileno() >= 0]

    def adopt(self, listener: Listener, sockets: list[socket.socket]) -> bool:
        """Take over the sockets that a restart has kept. Return False if the workers cannot share the listener."""
        if not can_share(listener):
            return False
        while len(sockets) < self._count:  # A worker was down. ``for_worker`` replaces a closed socket.
            sockets.append(socket.socket())
            sockets[-1].close()
        self._created[_key(listener)] = sockets
        return True

    def replace(self, inherited: dict[Key, socket.socket]) -> None:
        """Replace this worker's sockets, closing the previous ones."""
        before = self._inherited
        self._inherited = inherited
        for sock in before.values():
            sock.close()

    def retain(self, listeners: Iterable[Listener]) -> None:
        """Close the sockets of every listener that is not in ``listeners``."""
        keys = {_key(listener) for listener in listeners}
        for key in self._created.keys() - keys:
            created = self._created.pop(key)
            if created[0].family == socket.AF_UNIX and key[1].startswith("unix:") and key not in self._kept:
                Path(created[0].getsockname()).unlink(missing_ok=True)
            for sock in created:
                sock.close()

    def _sockets_for(self, listener: Listener) -> list[socket.socket]:
        key = _key(listener)
        sockets = self._created.get(key)
        if sockets is None:
            sockets = self._created[key] = list(_create_sockets(listener, self._count))
        return sockets


def _create_sockets(listener: Listener, count: int) -> Iterator[socket.socket]:
    """Yield ``count`` sockets for one listener. May raise ``OSError`` or ``ConfigError``."""
    kind = endpoint_words(listener.address)[0]
    if kind in ("unix", "systemd"):
        first = unix_socket(listener) if kind == "unix" else _systemd_socket(listener)
        yield first
        yield from (first.dup() for _ in range(1, count))
        return
    first = _bind(listener)
    yield first
    listener = _with_port(listener, first.getsockname()[1])
    for _ in range(1, count):
        yield _bind(listener)


def _bind(listener: Listener) -> socket.socket:
    return (
        shared_socket(listener) if listener.transport == "stream" else bound_socket(listener.address, reuse_port=True)
    )


def _systemd_socket(listener: Listener) -> socket.socket:
    """Return the socket that systemd passed for the listener."""
    endpoint = serverFromString(cast(Any, None), listener.address)  # no reactor is needed to read it
    assert isinstance(endpoint, AdoptedStreamServerEndpoint)
    sock = socket.fromfd(endpoint.fileno, endpoint.addressFamily, socket.SOCK_STREAM)
    sock.setblocking(False)  # Otherwise ``dup`` would make the socket block, in every process that shares it.
    return sock


def can_share(listener: Listener) -> bool:
    """Return whether all workers can serve the listener."""
    return endpoint_words(listener.address)[0] in SHARED and listener.transport != "stun"


def _key(listener: Listener) -> Key:
    return listener.label, listener.address


def _with_port(listener: Listener, port: int) -> Listener:
    """Return ``listener`` with its port set to ``port``, so that all workers bind the same port as the first socket."""
    words = endpoint_words(listener.address)
    if words[0] == "udp":
        return msgspec.structs.replace(listener, address=":".join([*words[:-1], str(port)]))
    index = next((index for index, word in enumerate(words) if word.startswith("port=")), 1)
    words[index] = f"port={port}"
    return msgspec.structs.replace(listener, address=":".join(words))
