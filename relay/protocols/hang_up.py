"""Detects that a client has closed its connection, even if some of the data that it sent has not been read yet."""

from __future__ import annotations

from typing import Any

from twisted.protocols.policies import ProtocolWrapper

from relay.util.platforms import is_closed_by_peer


def has_hung_up(io: Any) -> bool:
    """Return whether the kernel has received a FIN or a reset for the transport ``io``, which may be wrapped in TLS.

    The result is False for a transport that has no socket of its own.
    """
    io = getattr(io, "below", io)
    while isinstance(io, ProtocolWrapper):
        io = io.transport
    if getattr(io, "takes_turns", False) and io.disconnected:
        return True  # The reactor is busy, and has not notified the protocol yet.
    descriptor = io.fileno() if hasattr(io, "fileno") else -1
    return descriptor >= 0 and is_closed_by_peer(descriptor)
