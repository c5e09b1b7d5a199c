"""A TCP proxy that simulates a bad network by discarding data and resetting connections, or by going offline.

It runs on the caller's asyncio loop. ``break_one`` makes one connection discard some bytes in each direction, which the
senders believe were sent, and then resets both ends. A link's valves hold its data back without telling either end,
which makes it half open.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Final

READ_BYTES: Final = 65_536
SWALLOW_S: Final = 0.5
"""The longest that a link discards data before it is reset."""
RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER on, 0 s: closing sends a reset


class Valve:
    """Holds back the data in one direction of a link, and also the end of that data.

    Attributes:
        is_holding: Whether something is waiting to pass.
    """

    def __init__(self) -> None:
        self.is_holding = False
        self._allowance = math.inf
        self._changed = asyncio.Event()

    def allow(self, chunks: float = math.inf) -> None:
        """Let this many further chunks pass. A chunk is the result of one read."""
        self._allowance = chunks
        self.is_holding = self.is_holding and not chunks
        self._changed.set()

    async def admit(self) -> None:
        """Wait until one chunk may pass."""
        while not self._allowance:
            self.is_holding = True
            self._changed.clear()
            await self._changed.wait()
        self._allowance -= 1


class Link:
    """One proxied connection. ``swallow`` is the number of bytes per direction to discard before the reset."""

    def __init__(self, near: asyncio.StreamWriter, far: asyncio.StreamWriter) -> None:
        self.near = near
        self.far = far
        self.breaking = False
        self.swallow = 0
        self.swallowed = 0
        self.to_near = Valve()
        self.to_far = Valve()

    def reset(self) -> None:
        """Reset both ends immediately."""
        for writer in (self.near, self.far):
            sock: socket.socket | None = writer.get_extra_info("socket")
            if sock is not None and sock.fileno() >= 0:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            writer.transport.abort()
        self.flow()

    def flow(self) -> None:
        """Open both valves."""
        self.to_near.allow()
        self.to_far.allow()


class BadNetwork:
    """Forwards connections from a free ``port`` to ``target``. ``lost_bytes`` counts the discarded bytes."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.target = target
        self.port = 0
        self.links: set[Link] = set()
        self.lost_bytes = 0
        self.breaks = 0
        self.down = False
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start listening."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port, backlog=4096)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Stop listening and reset all connections."""
        if self._server is not None:
            self._server.close()
        for link in list(self.links):
            link.reset()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def break_one(self, link: Link, swallow: int) -> None:
        """Make ``link`` discard data, and reset it after ``swallow`` bytes in one direction or ``SWALLOW_S``."""
        if not link.breaking:
            link.breaking = True
            link.swallow = swallow
            self.breaks += 1
            asyncio.get_running_loop().call_later(SWALLOW_S, link.reset)

    async def away(self, seconds: float) -> None:
        """Reset all connections and accept none for ``seconds``."""
        self.down = True
        for link in list(self.links):
            link.reset()
        await asyncio.sleep(seconds)
        self.down = False

    async def dial(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection to the target, or raise ``OSError``."""
        return await asyncio.open_connection(*self.target)

    def create_link(self, near: asyncio.StreamWriter, far: asyncio.StreamWriter) -> Link:
        """Return the link for a new connection. A subclass can set its valves before any data passes."""
        return Link(near, far)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self.down:
            writer.transport.abort()
            return
        try:
            far_reader, far_writer = await self.dial()
        except OSError, asyncio.CancelledError:  # Only ``stop`` cancels.
            writer.transport.abort()
            return
        link = self.create_link(writer, far_writer)
        self.links.add(link)
        try:
            await asyncio.gather(self._pump(link, reader, far_writer), self._pump(link, far_reader, writer))
        except asyncio.CancelledError:
            # Only ``stop`` cancels; asyncio's stream server would log the cancellation as an error.
            pass
        finally:
            self.links.discard(link)
            link.reset()

    async def _pump(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        lost = 0
        valve = link.to_near if writer is link.near else link.to_far
        try:
            while data := await reader.read(READ_BYTES):
                await valve.admit()
                if link.breaking:
                    lost += len(data)
                    self.lost_bytes += len(data)
                    if lost >= link.swallow:
                        link.reset()
                        return
                elif writer.is_closing():
                    link.reset()  # uvloop would raise a RuntimeError for the write
                    return
                else:
                    writer.write(data)
                    await writer.drain()
            await valve.admit()
            if not (link.breaking or writer.is_closing()) and writer.can_write_eof():
                writer.write_eof()
        except OSError:
            await valve.admit()
            link.reset()


class Balancer(BadNetwork):
    """A load balancer that sends each connection to the first listening loopback port in ``ports()``."""

    def __init__(self, ports: Callable[[], Iterable[int]]) -> None:
        super().__init__(("127.0.0.1", 0))
        self._ports = ports

    async def dial(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the first port that accepts."""
        for port in self._ports():
            with contextlib.suppress(OSError):
                return await asyncio.open_connection("127.0.0.1", port)
        raise ConnectionRefusedError("no node listens")
