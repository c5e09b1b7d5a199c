"""Copies data between a local connection and a tunnel stream, with flow control and half-close."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final, Protocol, cast

from relay.wire.tunnels.stream import Stream

_LINGER_NONE: Final = struct.pack("ii", 1, 0)


class TrafficObserver(Protocol):
    """Observes the traffic of one connection."""

    def inwards(self, data: bytes) -> None:
        """Called with data for the local service."""

    def outwards(self, data: bytes) -> None:
        """Called with data from the local service."""


class LocalConnection(asyncio.Protocol):
    """Connects ``stream`` to a local socket.

    The stream stays paused until the socket has opened and the initial bytes, ``first``, have been written to it.
    """

    __slots__ = ("_eof", "_initial_data", "_observer", "_stream", "_transport")

    def __init__(self, stream: Stream, first: bytes = b"", watcher: TrafficObserver | None = None) -> None:
        self._stream = stream
        self._initial_data = first
        self._observer = watcher
        self._transport: asyncio.Transport | None = None
        self._eof = False
        stream.sink = self
        stream.pause()

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """Write data from the stream to the local socket."""
        if self._observer is not None:
            self._observer.inwards(data)
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def ended(self) -> None:
        """Half-close the local socket because the stream's sender has finished."""
        if self._transport is not None and not self._transport.is_closing() and not self._eof:
            with suppress(OSError):  # connection_lost will report it.
                self._transport.write_eof()

    def closed(self, why: str) -> None:
        """Close the local socket.

        After an error, the connection is reset so that its peer does not mistake truncated data for a complete
        transfer.
        """
        transport = self._transport
        self._transport = None
        if transport is None or transport.is_closing():
            return
        if why:
            with suppress(OSError):  # The socket may already be closed.
                transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
            transport.abort()
        else:
            transport.close()

    def writable(self, yes: bool) -> None:
        """Resume or pause reading from the local socket."""
        if self._transport is None or self._eof:
            return
        if yes:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    # --- asyncio.Protocol -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._stream.over:
            self.closed("the stream has ended meanwhile")
            return
        if self._initial_data:
            self._transport.write(self._initial_data)
        self._stream.resume()

    def data_received(self, data: bytes) -> None:
        if self._observer is not None:
            self._observer.outwards(data)
        self._stream.write(data)

    def eof_received(self) -> bool:
        self._eof = True
        self._stream.end()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._stream.reset("the connection at the client has broken")

    def pause_writing(self) -> None:
        self._stream.pause()

    def resume_writing(self) -> None:
        """Resume the stream in the next loop iteration.

        asyncio calls this method in the middle of a write, and resuming immediately could close the socket during it.
        """
        asyncio.get_running_loop().call_soon(self._stream.resume)
