"""A connection on this machine joined to a stream, in both directions and with half-close."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final, Protocol, cast

from relay.wire.tunnels.stream import Stream

_LINGER_NONE: Final = struct.pack("ii", 1, 0)


class TrafficObserver(Protocol):
    """Looks at the bytes of one connection."""

    def inwards(self, data: bytes) -> None:
        """They go to this machine."""

    def outwards(self, data: bytes) -> None:
        """They come from it."""


class LocalConnection(asyncio.Protocol):
    """The sink of ``stream``, which waits until there is a connection; that gets ``first`` before all else."""

    __slots__ = ("_eof", "_first", "_stream", "_transport", "_watcher")

    def __init__(self, stream: Stream, first: bytes = b"", watcher: TrafficObserver | None = None) -> None:
        self._stream = stream
        self._first = first
        self._watcher = watcher
        self._transport: asyncio.Transport | None = None
        self._eof = False
        stream.sink = self
        stream.pause()

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """For this machine."""
        if self._watcher is not None:
            self._watcher.inwards(data)
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def ended(self) -> None:
        """The other side writes no more."""
        if self._transport is not None and not self._transport.is_closing() and not self._eof:
            with suppress(OSError):  # it is gone, which ``connection_lost`` says
                self._transport.write_eof()

    def closed(self, why: str) -> None:
        """What was cut off ends with a reset, so that nobody takes it for whole."""
        transport, self._transport = self._transport, None
        if transport is None or transport.is_closing():
            return
        if why:
            with suppress(OSError):  # as above
                transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
            transport.abort()
        else:
            transport.close()

    def writable(self, yes: bool) -> None:
        """Read the connection, or not."""
        if self._transport is not None and not self._eof:
            (self._transport.resume_reading if yes else self._transport.pause_reading)()

    # --- asyncio.Protocol -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """``asyncio.Protocol``."""
        self._transport = cast(asyncio.Transport, transport)
        if self._stream.over:
            self.closed("the stream has ended meanwhile")
            return
        if self._first:
            self._transport.write(self._first)
        self._stream.resume()

    def data_received(self, data: bytes) -> None:
        """``asyncio.Protocol``."""
        if self._watcher is not None:
            self._watcher.outwards(data)
        self._stream.write(data)

    def eof_received(self) -> bool:
        """``asyncio.Protocol``."""
        self._eof = True
        self._stream.end()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """``asyncio.Protocol``."""
        self._transport = None
        self._stream.reset("the connection at the client has broken")

    def pause_writing(self) -> None:
        """``asyncio.Protocol``."""
        self._stream.pause()

    def resume_writing(self) -> None:
        """``asyncio.Protocol``. Not at once: what the stream has may end with a close, inside of a write."""
        asyncio.get_running_loop().call_soon(self._stream.resume)
