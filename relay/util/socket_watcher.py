"""Reports readable sockets on any asyncio event loop, including the default one of Windows, which lacks ``add_reader``.

For such a loop, a thread waits in ``select``. The callbacks still run in the loop, and the thread does not wait again
until they have run, so that it never reports the same datagram twice.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from relay.util.platforms import SELECT_SOCKETS_MAX

WAIT_S_MAX: Final = 1.0
"""The longest wait in ``select``. It delays the exit of a program that abandons its loop while sockets are watched."""
_WAKE_BYTES_MAX: Final = 4096


class SocketWatch:
    """Calls ``on_readable()`` whenever the non-blocking socket ``descriptor`` is readable, until it is cancelled."""

    def __init__(self, loop: asyncio.AbstractEventLoop, descriptor: int, on_readable: Callable[[], object]) -> None:
        self._descriptor = descriptor
        self._watcher: asyncio.AbstractEventLoop | _SelectThread = loop
        try:
            loop.add_reader(descriptor, on_readable)
        except NotImplementedError:
            self._watcher = _thread_with_room(loop)
            self._watcher.add_reader(descriptor, on_readable)

    def cancel(self) -> None:
        """Stop watching. Call this before closing the socket."""
        self._watcher.remove_reader(self._descriptor)


class _SelectThread:
    """Watches as many sockets as one call of ``select`` takes. It ends when the last one has been removed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._callbacks: dict[int, Callable[[], object]] = {}
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._executor = ThreadPoolExecutor(1, "relay-select")
        self._task = loop.create_task(self._run())
        self._task.add_done_callback(self._close)

    @property
    def has_room(self) -> bool:
        """Whether another socket can be added. One place is taken by the socket that wakes the thread."""
        return not self._task.done() and len(self._callbacks) + 1 < SELECT_SOCKETS_MAX

    def add_reader(self, descriptor: int, on_readable: Callable[[], object]) -> None:
        self._callbacks[descriptor] = on_readable
        self._wake()

    def remove_reader(self, descriptor: int) -> None:
        self._callbacks.pop(descriptor, None)
        self._wake()

    async def _run(self) -> None:
        while self._callbacks:
            descriptors = [self._wake_reader.fileno(), *self._callbacks]
            readable = await self.loop.run_in_executor(self._executor, _wait_until_readable, descriptors)
            with suppress(BlockingIOError):
                self._wake_reader.recv(_WAKE_BYTES_MAX)

            # Each gets a handle of its own, so that the loop reports an error in one and still runs the others.
            for descriptor in readable:
                self.loop.call_soon(self._notify, descriptor)
            await asyncio.sleep(0)

    def _notify(self, descriptor: int) -> None:
        on_readable = self._callbacks.get(descriptor)
        if on_readable is not None:
            on_readable()

    def _wake(self) -> None:
        with suppress(OSError):  # The thread has already been woken, or has ended.
            self._wake_writer.send(b"\0")

    def _close(self, task: asyncio.Task[None]) -> None:
        _threads.remove(self)
        self._wake_writer.close()  # This wakes the thread, which then closes the other end.
        self._executor.submit(self._wake_reader.close)
        self._executor.shutdown(wait=False)


_threads: Final[list[_SelectThread]] = []
"""The running threads of all event loops."""


def _thread_with_room(loop: asyncio.AbstractEventLoop) -> _SelectThread:
    for thread in _threads.copy():  # The loop of another thread may change the list.
        if thread.loop is loop and thread.has_room:
            return thread
    thread = _SelectThread(loop)
    _threads.append(thread)
    return thread


def _wait_until_readable(descriptors: list[int]) -> list[int]:
    try:
        readable, _, _ = select.select(descriptors, [], [], WAIT_S_MAX)
    except OSError:
        return []  # The loop has removed and closed one of the sockets meanwhile. The next list will lack it.
    return readable
