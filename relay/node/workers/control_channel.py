"""What worker 0 and another worker say to each other: notes with open files, over a socket that ends with either.

    worker 0 ─▶   configure (number, count, folder; files: the configuration, then the sockets of ``listeners``)
                  drain, reopen
    the other ─▶  up, failed (text)
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IReadDescriptor
from zope.interface import implementer

from relay.config import Config
from relay.config.loader.load import follow_secrets
from relay.errors import ConfigError

NOTE_BYTES_MAX: Final = 65_536
FILES_MAX: Final = 250
"""The kernel passes 253 at once."""


class ControlMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """``what`` is a word of the module's list; ``path``: of the configuration's file."""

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


_encode: Final = msgspec.msgpack.Encoder(enc_hook=str).encode
"""Secrets are a kind of text."""
_decode: Final = msgspec.msgpack.Decoder(ControlMessage).decode


def pair() -> tuple[socket.socket, socket.socket]:
    """Both ends."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(line: socket.socket, note: ControlMessage, files: Sequence[int] = ()) -> None:
    """Raises ``OSError`` when nobody is there, or does not listen."""
    if len(files) > FILES_MAX:
        raise ConfigError(f"workers: at most {FILES_MAX - 1} listeners")
    socket.send_fds(line, [_encode(note)], files)


def receive(line: socket.socket) -> tuple[ControlMessage, list[int]] | None:
    """The next one; None: the other side has ended. Raises ``BlockingIOError``."""
    data, files, _, _ = socket.recv_fds(line, NOTE_BYTES_MAX, FILES_MAX)
    return (_decode(data), files) if data else None


def written(config: Config) -> int:
    """An open file with ``config``, without a name: however long it is, the note with it is short."""
    with tempfile.TemporaryFile() as file:
        file.write(_encode(config))
        file.seek(0)
        return os.dup(file.fileno())


def read(file: int) -> Config:
    """The opposite."""
    with os.fdopen(file, "rb") as opened:
        return follow_secrets(msgspec.msgpack.decode(opened.read(), type=Config), {})


@implementer(IReadDescriptor)
class ControlChannel:
    """One end, in a reactor. ``heard(note, files)`` gets what comes; ``lost()`` is called once."""

    def __init__(
        self,
        end: socket.socket,
        reactor: Any,
        heard: Callable[[ControlMessage, list[int]], object],
        lost: Callable[[], object],
    ) -> None:
        end.setblocking(False)
        self._end = end
        self._reactor = reactor
        self._heard = heard
        self._lost = lost
        reactor.addReader(self)

    def send(self, note: ControlMessage, files: Sequence[int] = ()) -> None:
        """Who has ended hears nothing."""
        try:
            send(self._end, note, files)
        except OSError:
            self.close()

    def close(self) -> None:
        """Say and hear nothing more."""
        if self._end.fileno() >= 0:
            self._reactor.removeReader(self)
            self._end.close()
            self._lost()

    # --- IReadDescriptor --------------------------------------------------------------------------------------------

    def fileno(self) -> int:
        """The descriptor, -1 once closed."""
        return self._end.fileno()

    def doRead(self) -> None:  # noqa: N802 - Twisted's name
        """Something has come."""
        try:
            found = receive(self._end)
        except BlockingIOError:
            return
        except OSError:
            found = None
        if found is None:
            self.close()
        else:
            self._heard(*found)

    def connectionLost(self, reason: Any) -> None:
        """The reactor stops."""
        self._end.close()

    def logPrefix(self) -> str:
        """In the log."""
        return "workers"
