"""Preflight checks of the host: ports that are in use and directories that are not writable.

The checks run before start-up, while errors can still be printed to the terminal. ``relay config check`` runs them too.
This module also implements ``--port``, which moves a listener to another port.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from relay.config import Config, Listener
from relay.config.addresses import PORT_MAX
from relay.errors import ConfigError
from relay.node.endpoints import parse_endpoint
from relay.protocols.listener import describe_bind_error, endpoint_words, remove_stale
from relay.util import platforms

TRIES_MAX: Final = 100
"""How many ports to try when looking for a free one to suggest."""
IN_USE: Final = "in use by another program"


def with_port_overrides(config: Config, ports: Iterable[str]) -> Config:
    """Return ``config`` with the ``--port`` options applied.

    Args:
        ports: Values such as ``8081`` for the first HTTP listener, or ``NAME=8001`` for a named listener.

    Raises:
        ConfigError: If a port is invalid or the listener does not exist.
    """
    listeners = list(config.listeners)
    for option in ports:
        name, _, port = option.rpartition("=")
        if not port.isdecimal() or int(port) > PORT_MAX:
            raise ConfigError(f"--port {option}: expected a port from 0 to {PORT_MAX}, or NAME=PORT")

        index = _find_listener(config, name)
        if index is None:
            names = ", ".join(listener.label for listener in listeners if _port(listener))
            raise ConfigError(f"--port {option}: no such listener has a port; choose from: {names or 'none'}")

        address = _with_port(listeners[index].address, port)
        listeners[index] = msgspec.structs.replace(listeners[index], address=address)
    return msgspec.structs.replace(config, listeners=tuple(listeners))


def _find_listener(config: Config, name: str) -> int | None:
    """Return the index of the listener called ``name``. If ``name`` is empty, prefer the first HTTP listener."""
    with_port = [index for index, listener in enumerate(config.listeners) if _port(listener)]
    if name:
        return next((index for index in with_port if config.listeners[index].label == name), None)
    with_http = [index for index in with_port if "http" in config.listeners[index].protocols]
    return next(iter(with_http or with_port), None)


def _port(listener: Listener) -> str:
    return parse_endpoint(listener.address).options.get("port", "")


def _with_port(address: str, port: str) -> str:
    words = endpoint_words(address)
    if words[0] == "udp":
        return ":".join([*words[:-1], port])
    port_index = next((index for index, word in enumerate(words) if word.startswith("port=")), None)
    if port_index:
        words[port_index] = f"port={port}"
    else:
        words[1] = port
    return ":".join(words)


# --- ports ----------------------------------------------------------------------------------------------------------


def check_ports(config: Config, own_ports: Container[str] = ()) -> Iterator[str]:
    """Yield a message for each address that this user cannot bind.

    Ports that are already in use are reported first, together with free ports to use instead. ``own_ports`` are in use
    by a node that will have released them.
    """
    default_index = _find_listener(config, "")
    reserved_ports = {_port(listener) for listener in config.listeners}
    in_use = []
    suggested_options = []
    other_errors = []
    for index, listener in enumerate(config.listeners):
        port = _port(listener)
        if port in ("", "0"):
            continue
        error = _try_bind(listener, int(port))
        if error is None or (error.errno == errno.EADDRINUSE and port in own_ports):
            continue
        if error.errno != errno.EADDRINUSE:
            other_errors.append(f"cannot listen on {listener.address}: {describe_bind_error(error)}")
            continue

        in_use.append(port)
        for candidate in range(int(port) + 1, min(int(port) + TRIES_MAX, PORT_MAX)):
            if str(candidate) not in reserved_ports and _try_bind(listener, candidate) is None:
                reserved_ports.add(str(candidate))
                suggested_options.append(
                    f"--port {candidate}" if index == default_index else f"--port {listener.label}={candidate}"
                )
                break

    if in_use:
        if len(in_use) == 1:
            subject = f"port {in_use[0]} is"
        else:
            subject = f"ports {' and '.join(in_use)} are"
        if suggested_options:
            suggestion = f"to use free ones, add {' '.join(suggested_options)}"
        else:
            suggestion = "there is no free one nearby"
        yield f"{subject} {IN_USE}; {suggestion}"
    yield from other_errors


def check_address(listener: Listener, released: Iterable[Listener]) -> None:
    """Raise ``ConfigError`` if a running node could not open ``listener`` after closing those in ``released``."""
    is_own = _socket_name(listener) in map(_socket_name, released)
    port = _port(listener)
    path = parse_endpoint(listener.address).options.get("address")
    error = None
    if port:
        error = _try_bind(listener, int(port))
    elif path:
        for problem in unwritable_socket_files([listener]):
            raise ConfigError(problem)
        remove_stale(path)
        if os.path.lexists(path):
            error = OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    if error is not None and not (is_own and error.errno == errno.EADDRINUSE):
        raise ConfigError(f"cannot listen on {listener.address}: {describe_bind_error(error)}")


def _socket_name(listener: Listener) -> tuple[bool, str | None]:
    """Return whether the listener uses UDP, and its port or its path."""
    address = parse_endpoint(listener.address)
    return address.kind == "udp", address.options.get("port") or address.options.get("address")


def _try_bind(listener: Listener, port: int) -> OSError | None:
    """Try to bind the listener to ``port``, and return the error if that fails."""
    address = parse_endpoint(listener.address)
    interface = "127.0.0.1" if address.interface == "localhost" else address.interface
    family = socket.AF_INET6 if address.kind == "tcp6" or ":" in interface else socket.AF_INET
    is_udp = address.kind == "udp"

    try:
        with socket.socket(family, socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM) as probe:
            if not is_udp:
                platforms.allow_rebinding(probe)
            if listener.reuse_port:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            probe.bind((interface, port))
    except OSError as error:
        return error
    return None


# --- folders --------------------------------------------------------------------------------------------------------


def unwritable_socket_files(listeners: Iterable[Listener]) -> Iterator[str]:
    """Yield a message for each Unix socket whose file this user cannot create."""
    for listener in listeners:
        path = parse_endpoint(listener.address).options.get("address")
        directory = os.path.dirname(os.path.abspath(path)) if path else ""
        if directory and not os.access(directory, os.W_OK | os.X_OK):
            yield f"cannot listen on {listener.address}: {directory} is missing, or this user may not write to it"


def unwritable_directories(config: Config) -> Iterator[tuple[str, bool]]:
    """Yield ``(message, for_all_users)`` for each directory that the node cannot write to.

    ``for_all_users`` is true if the path is missing or is not a directory, and false if this user lacks permission.
    """
    directories = {"data": Path(config.data).absolute()}
    if config.log.file:
        directories["log.file"] = Path(config.log.file).absolute().parent
    for setting, directory in directories.items():
        existing = directory
        while setting == "data" and not os.path.lexists(existing):
            existing = existing.parent  # the node creates missing data directories
        if not existing.is_dir():
            yield f"{setting}: {existing} is {'not a directory' if existing.exists() else 'missing'}", True
        elif not os.access(existing, os.W_OK | os.X_OK):
            yield f"{setting}: this user may not write to {existing}", False
