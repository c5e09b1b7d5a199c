"""How little waits below the outbox, where nothing can be left out any more.

    outbox ─▶ transport ─▶ kernel: not sent yet ─▶ under way ─▶ the client's kernel
    newest of a key      └──── by itself up to some MB ────┘

A connection that gets messages which a newer one replaces, or which are soon worth nothing, keeps them in its outbox
as long as the path takes no more. So the kernel may hold ``limits.unsent_bytes_max`` that it has not sent
(TCP_NOTSENT_LOWAT), and the transport pauses the outbox as soon as the kernel takes no more. All others leave both as
they are: a burst that the kernel takes at once costs them nothing.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any, Final

from twisted.protocols.policies import ProtocolWrapper

_OPTION: Final = getattr(socket, "TCP_NOTSENT_LOWAT", None)
"""Linux and macOS have it."""


def hold_little(io: Any, unsent_bytes_max: int) -> None:
    """Let little wait below ``io``, a transport or TLS over one."""
    io = getattr(io, "below", io)
    while isinstance(io, ProtocolWrapper):
        io = io.transport
    if hasattr(io, "bufferSize"):
        # Twisted's transports pause their producer while more than this waits, relay's while the path takes no more.
        io.bufferSize = 0
    handle = getattr(io, "getHandle", None)
    if _OPTION is not None and handle is not None:
        # No TCP: a Unix socket holds what is not read, not what is not sent. Or closed already.
        with suppress(OSError, AttributeError):
            handle().setsockopt(socket.IPPROTO_TCP, _OPTION, unsent_bytes_max)
