"""An asyncio transport for ``unixpacket:`` addresses. asyncio's own accept only stream sockets."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from relay.util.unix_records import send_records

READ_BYTES: Final = 65_536
"""More than the largest record that a node writes."""
RECORDS_PER_READ: Final = 64
HIGH_WATER_BYTES: Final = 65_536


async def open_packet_connection(protocol: asyncio.Protocol, path: str) -> None:
    """Connect ``protocol`` to the socket at ``path``. Raises ``OSError``."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.setblocking(False)
        connection.connect(path)  # A Unix socket connects or fails at once.
    except OSError:
        connection.close()
        raise
    protocol.connection_made(_PacketTransport(asyncio.get_running_loop(), connection, protocol))


class _PacketTransport(asyncio.Transport):
    """Presents the records as a byte stream."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: socket.socket, protocol: asyncio.Protocol) -> None:
        super().__init__({"socket": connection})
        self._loop = loop
        self._socket = connection
        self._protocol = protocol
        self._unsent = bytearray()
        self._is_writing_paused = False
        self._is_closing = False
        self._is_closed = False
        loop.add_reader(connection.fileno(), self._read)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        was_empty = not self._unsent
        self._unsent += data
        if was_empty and self._send() and self._unsent:
            self._loop.add_writer(self._socket.fileno(), self._resume_sending)
        if len(self._unsent) > HIGH_WATER_BYTES and not self._is_writing_paused:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        self._loop.remove_reader(self._socket.fileno())
        if not self._unsent:
            self._finish(None)

    def abort(self) -> None:
        self._finish(None)

    def _read(self) -> None:
        for _ in range(RECORDS_PER_READ):
            try:
                record = self._socket.recv(READ_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                self._finish(error)
                return
            if not record:
                self._finish(None)
                return
            self._protocol.data_received(record)
            if self._is_closing:
                return

    def _send(self) -> bool:
        """Send what the socket accepts, and return whether the connection still works."""
        try:
            sent = send_records(self._socket, self._unsent)
        except OSError as error:
            self._finish(error)
            return False
        del self._unsent[:sent]
        return True

    def _resume_sending(self) -> None:
        if not self._send() or self._unsent:
            return
        self._loop.remove_writer(self._socket.fileno())
        if self._is_closing:
            self._finish(None)
        elif self._is_writing_paused:
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def _finish(self, error: OSError | None) -> None:
        if self._is_closed:
            return
        self._is_closing = self._is_closed = True
        self._unsent.clear()
        self._loop.remove_reader(self._socket.fileno())
        self._loop.remove_writer(self._socket.fileno())
        self._socket.close()
        self._loop.call_soon(self._protocol.connection_lost, error)
