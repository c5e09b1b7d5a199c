"""The control channel between worker 0 and a secondary worker.

It carries messages and file descriptors over a socket pair that closes when either process exits. Worker 0 sends
``configure``, ``drain`` and ``reopen``. The secondary worker sends ``up``, or ``failed`` with an error text.
It sends ``draining`` if the ``close_timeout_s`` of an in-process client may prolong its drain, and repeats
``draining rooms`` for as long as it waits for its rooms.

A ``configure`` message comes with file descriptors. The first is a file that holds the configuration, and the rest are
the sockets of the listeners named in the message.
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IReactorFDSet, IReadDescriptor
from zope.interface import implementer

from relay.config import Config
from relay.config.loader.load import follow_secrets
from relay.config.loader.own_paths import record_private_paths
from relay.config.loader.plugin_values import as_resolved
from relay.errors import ConfigError
from relay.util.fork_descriptors import mark_descriptor
from relay.util.own_files import PrivatePath

MESSAGE_BYTES_MAX: Final = 65_536
FILES_MAX: Final = 250
"""The kernel passes at most 253 descriptors in one message."""


class ControlMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message on the control channel. A worker may run a later release than worker 0, so fields are only added.

    Attributes:
        what: The message's type.
        path: The configuration file's path.
        link_version: In ``configure``, worker 0's ``LINK_VERSION``, or 0 if it names none.
    """

    what: str
    number: int = 0
    count: int = 0
    folder: str = ""
    start: str = ""
    path: str | None = None
    logfile: str = ""
    listeners: tuple[tuple[str, str], ...] = ()
    text: str = ""
    node: int = 0
    close_timeout_s: float = 0.0
    link_version: int = 0


_encode: Final = msgspec.msgpack.Encoder(enc_hook=str).encode
"""Encodes a configuration. Secrets are instances of a ``str`` subclass, so ``enc_hook`` converts them to ``str``."""
_decode: Final = msgspec.msgpack.Decoder(ControlMessage).decode


def create_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Create both ends of a control channel."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(end: socket.socket, message: ControlMessage, files: Sequence[int] = ()) -> None:
    """Send a message with file descriptors. Raise ``OSError`` if the peer has exited or is not reading."""
    if len(files) > FILES_MAX:
        raise ConfigError(f"workers: at most {FILES_MAX - 1} listeners")
    socket.send_fds(end, [_encode(message)], files)


def receive(end: socket.socket) -> tuple[ControlMessage, list[int]] | None:
    """Return the next message and its descriptors, or None if the peer has exited. May raise ``BlockingIOError``."""
    data, files, _, _ = socket.recv_fds(end, MESSAGE_BYTES_MAX, FILES_MAX)
    return (_decode(data), files) if data else None


def config_to_fd(config: Config, private_paths: Sequence[PrivatePath] = ()) -> int:
    """Write ``config`` to an unnamed file and return its descriptor. This keeps the control message small.

    Args:
        private_paths: The files that the receiver must not serve. It cannot derive all of them from ``config``.
    """
    with tempfile.TemporaryFile() as file:
        file.write(_encode((config, private_paths)))
        file.seek(0)
        return os.dup(file.fileno())


def config_from_fd(file: int) -> Config:
    """Read the configuration from a descriptor created by ``config_to_fd``, and close it."""
    with os.fdopen(file, "rb") as opened:
        config, private_paths = msgspec.msgpack.decode(opened.read(), type=tuple[Config, list[PrivatePath]])
    record_private_paths(private_paths)
    config = follow_secrets(config, {})
    return msgspec.structs.replace(config, plugin_settings=as_resolved(config.plugin_settings))


@implementer(IReadDescriptor)
class ControlChannel:
    """One end of a control channel, read by the reactor.

    Args:
        on_message: Called with each message and its file descriptors.
        on_lost: Called once, when the channel closes.
    """

    def __init__(
        self,
        end: socket.socket,
        reactor: IReactorFDSet,
        on_message: Callable[[ControlMessage, list[int]], object],
        on_lost: Callable[[], object],
    ) -> None:
        end.setblocking(False)
        mark_descriptor(end.fileno())  # Otherwise a forked child would hide this process's death from the peer.
        self._end = end
        self._reactor = reactor
        self._on_message = on_message
        self._on_lost = on_lost
        reactor.addReader(self)

    def send(self, message: ControlMessage, files: Sequence[int] = ()) -> None:
        """Send a message, closing the channel if the peer is gone."""
        try:
            send(self._end, message, files)
        except OSError:
            self.close()

    def close(self) -> None:
        """Close the channel and call ``on_lost``, unless it is already closed."""
        if self._end.fileno() >= 0:
            self._reactor.removeReader(self)
            self._end.close()
            self._on_lost()

    # --- IReadDescriptor --------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the descriptor, or -1 after closing."""
        return self._end.fileno()

    def doRead(self) -> None:  # noqa: N802 - Twisted's name
        """Read one message."""
        try:
            received = receive(self._end)
        except BlockingIOError:
            return
        except OSError:
            received = None
        if received is None:
            self.close()
        else:
            self._on_message(*received)

    def connectionLost(self, reason: Any) -> None:
        """Close the socket when the reactor stops."""
        self._end.close()

    def logPrefix(self) -> str:
        return "workers"
