"""Detects that a client has closed its connection, without reading the data that it sent before."""

from __future__ import annotations

import select
from typing import Any, Final

from twisted.protocols.policies import ProtocolWrapper

_CLOSED: Final = getattr(select, "POLLRDHUP", 0)
"""The poll event for a received FIN. Only Linux has it, and other systems report only a reset."""


def has_hung_up(io: Any) -> bool:
    """Return whether the kernel has received a FIN or a reset for the transport ``io``, which may be wrapped in TLS.

    The result is False for a transport that has no socket of its own.
    """
    io = getattr(io, "below", io)
    while isinstance(io, ProtocolWrapper):
        io = io.transport
    descriptor = io.fileno() if hasattr(io, "fileno") else -1
    if descriptor < 0:
        return False
    poll = select.poll()
    poll.register(descriptor, _CLOSED)
    return bool(poll.poll(0))
