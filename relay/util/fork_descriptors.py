"""Makes a forked child release the node's sockets and locks, so that it cannot keep a dead node from restarting.

The node marks its descriptors when it opens them. The child then scans all that it has inherited, because libuv and the
workers hold duplicates that no Python object describes. An accepted connection has the local address of its listener,
so connections need no marks, and cost nothing until a fork.

Marks are never removed. One lapses when its descriptor is closed, or refers to something else.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Iterable
from typing import Final, NamedTuple

from relay.util import platforms

_DESCRIPTORS_DIRECTORY: Final = "/dev/fd"
_BLIND_SCAN_MAX: Final = 65_536
"""How many descriptors a child tries if it cannot list them, as in a chroot."""
_WILDCARDS: Final[dict[int, str]] = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


class _LocalAddress(NamedTuple):
    """Where a socket is bound. For a Unix socket, ``host`` is the path."""

    family: int
    type: int
    host: str | bytes
    port: int = 0


class _Identity(NamedTuple):
    """What a descriptor refers to. macOS gives internet sockets no inode, so ``address`` must tell them apart."""

    device: int
    inode: int
    address: _LocalAddress | None


class _Mark(NamedTuple):
    identity: _Identity
    is_listener: bool


_marks: Final[dict[int, _Mark]] = {}
"""The marks by descriptor. The limit on open files bounds their number."""


def mark_descriptor(descriptor: int) -> None:
    """Make forked children release a descriptor and its duplicates."""
    _mark(descriptor, is_listener=False)


def mark_listener(descriptor: int) -> None:
    """Make forked children release a bound socket, the others on its address, and the connections that they accept."""
    _mark(descriptor, is_listener=True)


def mark_port(port: object) -> None:
    """Apply ``mark_listener`` to a Twisted port, if it has a socket."""
    sock = getattr(port, "socket", None)
    if isinstance(sock, socket.socket):
        mark_listener(sock.fileno())


def _mark(descriptor: int, is_listener: bool) -> None:
    identity = _identify(descriptor) if platforms.IS_POSIX else None
    if identity is not None:
        _marks[descriptor] = _Mark(identity, is_listener)


def release_marked_descriptors() -> None:
    """Release what has been marked. Call this only in a child that has just been forked.

    Each descriptor is replaced rather than closed, because the inherited object that owns it may yet close that number,
    which the child could have reused. ``shutdown``, unlocking and changes to epoll would all affect the parent too.
    """
    marks = [mark for descriptor, mark in _marks.items() if _identify(descriptor) == mark.identity]
    if not marks:
        return
    identities = {mark.identity for mark in marks}
    addresses = {mark.identity.address for mark in marks if mark.is_listener}

    # With a default timeout, inspecting one of the application's sockets would make it non-blocking, in the parent too.
    default_timeout_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    placeholder, write_end = os.pipe()  # A chroot may have no /dev/null.
    os.close(write_end)
    try:
        for descriptor in _list_descriptors():
            identity = _identify(descriptor)
            if identity is not None and (identity in identities or _is_served(identity.address, addresses)):
                os.dup2(placeholder, descriptor, inheritable=False)
    finally:
        os.close(placeholder)
        socket.setdefaulttimeout(default_timeout_s)


def _is_served(address: _LocalAddress | None, listeners: set[_LocalAddress | None]) -> bool:
    """Return whether a socket with this local address belongs to one of the listeners."""
    if address is None:
        return False
    wildcard = _WILDCARDS.get(address.family, address.host)
    return address in listeners or address._replace(host=wildcard) in listeners


def _list_descriptors() -> Iterable[int]:
    try:
        return [int(name) for name in os.listdir(_DESCRIPTORS_DIRECTORY)]
    except OSError:
        return range(_BLIND_SCAN_MAX)


def _identify(descriptor: int) -> _Identity | None:
    """Return what a descriptor refers to, or None if it is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    address = _local_address(descriptor) if stat.S_ISSOCK(status.st_mode) else None
    return _Identity(status.st_dev, status.st_ino, address)


def _local_address(descriptor: int) -> _LocalAddress | None:
    """Return a socket's address, or None if it has none that a listener could have."""
    try:
        sock = socket.socket(fileno=descriptor)
    except OSError:
        return None
    try:
        name = sock.getsockname()
    except OSError:
        return None
    finally:
        sock.detach()

    if sock.family in _WILDCARDS:
        host, port, *_ = name
        return _LocalAddress(sock.family, sock.type, host, port)
    return _LocalAddress(sock.family, sock.type, name) if name else None
