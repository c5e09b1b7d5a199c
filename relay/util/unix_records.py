"""Sends a byte stream over a Unix socket of the type SOCK_SEQPACKET, which Go calls ``unixpacket``."""

from __future__ import annotations

import socket
from typing import Final

RECORD_BYTES_MAX: Final = 1024
"""The largest record that is written. This is the size of the read buffer in Go's erpc library.

The kernel discards the part of a record that does not fit in the reader's buffer.
"""


def send_records(connection: socket.socket, data: bytes | bytearray) -> int:
    """Send as much of ``data`` as a non-blocking socket accepts, and return how much that is. Raises ``OSError``."""
    sent = 0
    try:
        while sent < len(data):
            sent += connection.send(data[sent : sent + RECORD_BYTES_MAX])
    except BlockingIOError:
        pass  # The caller tries again when the socket has room.
    return sent
