"""The listening sockets of all workers. Worker 0 makes them, while low ports may be had, and keeps a copy of each.

The kernel spreads connections over the sockets of a port (SO_REUSEPORT). It does so by address, and by the number of
sockets: as the copies stay open, a worker that dies loses no connection that it had not accepted, and datagrams of one
client always come to the same worker. Of a Unix socket, and of one that systemd passes, all workers have the same one:
whoever is free accepts. Endpoints of other kinds, and STUN, are worker 0's alone.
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
"""Ports below are for who is privileged."""
SHARED: Final = ("tcp", "tcp6", "udp", "unix", "systemd")

Key = tuple[str, str]
"""Label and address of a listener."""


class SharedSockets:
    """Of one process: worker 0 makes those of all ``count``; another one has what it was ``given``."""

    def __init__(self, count: int = 0, given: dict[Key, socket.socket] | None = None) -> None:
        self.listeners: tuple[Listener, ...] = ()
        """In a further worker: all of the node, also those that are worker 0's alone."""
        self._count = count
        self._given = given or {}
        self._made: dict[Key, list[socket.socket]] = {}

    def own(self, listener: Listener) -> socket.socket | None:
        """This process's socket for ``listener``; None: it has to make one itself. Raises ``OSError``."""
        if not self._count:
            return self._given.get(_key(listener))
        return self._all(listener)[0] if can_share(listener) else None

    def of(self, number: int, listeners: Iterable[Listener]) -> dict[Key, socket.socket]:
        """Those of the worker ``number``. Raises ``OSError``."""
        found = {}
        for each in listeners:
            if can_share(each):
                made = self._all(each)
                if made[number].fileno() < 0:
                    made[number] = _bound(_at_port(each, made[0].getsockname()[1]))
                found[_key(each)] = made[number]
        return found

    def give_up(self, number: int) -> None:
        """That worker is away for longer: have the others get its connections. Those of low ports may not be had again,
        and datagrams are to find their worker: these sockets stay."""
        for made in self._made.values():
            each = made[number]
            if each.fileno() < 0:
                continue
            if each.family in (socket.AF_INET, socket.AF_INET6) and each.type == socket.SOCK_STREAM:
                if each.getsockname()[1] >= FREE_PORT or os.geteuid() == 0:
                    each.close()

    def give(self, given: dict[Key, socket.socket]) -> None:
        """There are other listeners."""
        before, self._given = self._given, given
        for each in before.values():
            each.close()

    def keep(self, listeners: Iterable[Listener]) -> None:
        """Close those of all other listeners."""
        wanted = {_key(each) for each in listeners}
        for key in self._made.keys() - wanted:
            made = self._made.pop(key)
            if made[0].family == socket.AF_UNIX and key[1].startswith("unix:"):
                Path(made[0].getsockname()).unlink(missing_ok=True)
            for each in made:
                each.close()

    def _all(self, listener: Listener) -> list[socket.socket]:
        key = _key(listener)
        found = self._made.get(key)
        if found is None:
            found = self._made[key] = list(_sockets(listener, self._count))
        return found


def _sockets(listener: Listener, count: int) -> Iterator[socket.socket]:
    """So many for one listener. Raises ``OSError``, ``ConfigError``."""
    kind = endpoint_words(listener.address)[0]
    if kind in ("unix", "systemd"):
        first = unix_socket(listener) if kind == "unix" else _passed(listener)
        yield first
        yield from (first.dup() for _ in range(1, count))
        return
    first = _bound(listener)
    yield first
    listener = _at_port(listener, first.getsockname()[1])
    for _ in range(1, count):
        yield _bound(listener)


def _bound(listener: Listener) -> socket.socket:
    return shared_socket(listener) if listener.transport == "stream" else bound_socket(listener.address, True)


def _passed(listener: Listener) -> socket.socket:
    """That of systemd."""
    found = serverFromString(cast(Any, None), listener.address)  # no reactor is needed to read it
    assert isinstance(found, AdoptedStreamServerEndpoint)
    return socket.fromfd(found.fileno, found.addressFamily, socket.SOCK_STREAM)


def can_share(listener: Listener) -> bool:
    """Whether all workers serve it."""
    return endpoint_words(listener.address)[0] in SHARED and listener.transport != "stun"


def _key(listener: Listener) -> Key:
    return listener.label, listener.address


def _at_port(listener: Listener, port: int) -> Listener:
    """The others get the port that the system chose for the first."""
    words = endpoint_words(listener.address)
    if words[0] == "udp":
        return msgspec.structs.replace(listener, address=":".join([*words[:-1], str(port)]))
    at = next((at for at, word in enumerate(words) if word.startswith("port=")), 1)
    words[at] = f"port={port}"
    return msgspec.structs.replace(listener, address=":".join(words))
