"""Shrinks a connection's transport and kernel send buffers.

Outgoing messages first wait in the connection's outbox, a queue in which they can still be replaced or dropped. They
then move to the buffers of the transport and the kernel, where they can no longer be changed. By default, those buffers
hold several megabytes.

If a connection's messages are replaceable or expire quickly, they should stay in the outbox while the network is
congested. For such a connection, TCP_NOTSENT_LOWAT limits the kernel to ``limits.unsent_bytes_max`` of unsent data, and
the transport pauses the outbox as soon as the kernel's buffer is full. Other connections keep the default buffers,
which absorb bursts at no cost.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from twisted.internet.abstract import FileDescriptor
from twisted.protocols.policies import ProtocolWrapper

from relay.util.platforms import limit_unsent_bytes

TWISTED_BUFFER_BYTES: Final = 4096
"""Twisted's transports pause the producer above this size. They also read this much at once, so it cannot be 0."""


def shrink_send_buffer(io: Any, unsent_bytes_max: int) -> None:
    """Minimize the unsent data held by the kernel and by the transport ``io``.

    ``io`` may be wrapped in TLS.
    """
    io = getattr(io, "below", io)
    while isinstance(io, ProtocolWrapper):
        io = io.transport
    if isinstance(io, FileDescriptor):
        io.bufferSize = TWISTED_BUFFER_BYTES
    elif hasattr(io, "bufferSize"):
        io.bufferSize = 0  # relay's transports then pause the producer when the kernel is full.
    handle = getattr(io, "getHandle", None)
    if handle is not None:
        # This fails on Windows, for a closed socket, and for a Unix socket, which has no unsent data.
        with suppress(OSError, AttributeError):
            limit_unsent_bytes(handle(), unsent_bytes_max)
