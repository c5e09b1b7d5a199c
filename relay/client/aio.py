"""The relay client for asyncio. It does not import Twisted.

async with await connect("tcp://127.0.0.1:8000", user="ann") as client:
    await client.publish("room.1", {"text": "hello"})
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import math
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Unpack, cast

from relay.client.api import Client, Settings, open_client
from relay.client.options import DATAGRAM_BUFFER_BYTES, ClientOptions, TlsFiles
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Runtime, Task, Waiter, _WrongEventLoop
from relay.client.transports.adapter import TransportAdapter
from relay.client.transports.datagram import SCHEMES, DatagramOpening, Make, connection_factory_for, in_turn
from relay.client.transports.proxied import CANNOT_BE_PROXIED, PROXIED_SCHEMES, destination_of
from relay.client.transports.unix_packet import open_packet_connection
from relay.errors import ConfigError, Unavailable
from relay.util import platforms
from relay.util.error_text import format_message
from relay.util.socket_watcher import SocketWatch
from relay.util.stdlib_tls import create_tls_context

__all__ = ["Client", "ClientOptions", "connect"]

log = logging.getLogger("relay.client")

COALESCE_S: Final = 0.001
"""Writes that follow a send within this many seconds are combined into as few packets as possible."""
_READ_BYTES_MAX: Final = 256 * 1024
_TCP_CORK: Final[int | None] = getattr(socket, "TCP_CORK", None)  # Only Linux has it.


async def connect(*urls: str, **settings: Unpack[Settings]) -> Client:
    """Connect to one of ``urls`` and return the client once it has a session.

    See :func:`relay.client.api.open_client` for the keyword arguments and errors.
    """
    options = settings.get("options") or ClientOptions()
    runtime = AsyncioRuntime(asyncio.get_running_loop(), options)
    return await open_client(runtime, random.random, urls, **settings)


class _FutureWaiter(asyncio.Future[Any]):
    """A ``Waiter`` backed by an asyncio future."""

    def succeed(self, value: Any) -> None:
        if not self.done():
            self.set_result(value)

    def fail(self, error: BaseException) -> None:
        if not self.done():
            self.set_exception(error)


class _Output:
    """Adapts an asyncio transport to ``relay.client.runtime.Transport``, and coalesces bursts of writes.

    Sending a packet costs more than all other work on a message. If a write follows a send within ``COALESCE_S``, the
    socket is therefore *corked*: the kernel collects the data instead of sending it. The socket is uncorked in the next
    iteration of the event loop.

    The data waits in the kernel, and not in this process, because the application may block or stop the loop. In that
    case, the kernel still sends the data after about 200 ms.

    Args:
        call_soon: Schedules a function for the next iteration of the event loop.
        clock: Returns the time in seconds. The event loop's clock is unsuitable, because with uvloop it does not
            advance while a callback runs.
    """

    def __init__(
        self,
        transport: asyncio.WriteTransport,
        call_soon: Callable[[Callable[[], None]], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._transport = transport
        self._call_soon = call_soon
        self._clock = clock
        self._socket = transport.get_extra_info("socket")
        self._can_cork = _TCP_CORK is not None and self._socket.family in (socket.AF_INET, socket.AF_INET6)
        self._coalesce_until = -math.inf

    def write(self, data: bytes) -> None:
        """Write ``data``, or drop it if the transport is already closing."""
        if self._transport.is_closing():
            return

        now = self._clock()
        if now >= self._coalesce_until:
            self._transport.write(data)
            self.flush()
            self._coalesce_until = now + COALESCE_S
            return

        if self._can_cork and self not in _corked_outputs:
            _corked_outputs.add(self)
            self._set_cork(corked=True)
            self._call_soon(self.flush)
        self._transport.write(data)

    def flush(self) -> None:
        """End the burst, so that the kernel sends what it has collected."""
        self._coalesce_until = -math.inf
        if self in _corked_outputs:
            _corked_outputs.discard(self)
            self._set_cork(corked=False)

    def close(self) -> None:
        """Close after sending all buffered data."""
        self.flush()
        self._transport.close()

    def abort(self) -> None:
        """Close immediately, after sending as much pending data as the socket accepts without waiting.

        This gives a final close frame a chance to reach the server.
        """
        self.flush()
        self._transport.abort()

    def _set_cork(self, corked: bool) -> None:
        if not self._transport.is_closing():
            with suppress(OSError):  # A TLS transport learns only later that its socket has been closed.
                self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_CORK, corked)


_corked_outputs: Final[set[_Output]] = set()
"""The outputs that are in the middle of a burst."""


@atexit.register
def _flush_at_exit() -> None:
    """Uncork all sockets. The kernel discards unsent data if a socket is closed while it has unread input."""
    for output in list(_corked_outputs):
        output.flush()


def _describe_error(error: Exception) -> str:
    """Describe ``error`` with the operating system's message, because asyncio's message omits the cause."""
    if isinstance(error, ConnectionError | TimeoutError) and error.errno:
        return platforms.describe_socket_error(error)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


class _ReadBuffer(threading.local):
    """The memory into which all of a thread's connections read. Each read is copied out before the next begins."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(_READ_BYTES_MAX))


_read_buffer: Final = _ReadBuffer()


class _StreamProtocol(asyncio.Protocol, asyncio.BufferedProtocol):
    """Forwards a stream connection's data and flow control events to a ``TransportAdapter``.

    It offers a buffer, because asyncio otherwise allocates 256 KiB for each read, which can take three system calls.
    uvloop and packet sockets call ``data_received`` instead.
    """

    def __init__(self, adapter: TransportAdapter) -> None:
        self._adapter = adapter
        self._output: _Output

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the same interface as asyncio's, but are not subclasses of them.
        self._output = _Output(cast(asyncio.Transport, transport), asyncio.get_running_loop().call_soon)
        self._adapter.opened(self._output)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _read_buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(_read_buffer.view[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        self._adapter.received(data)
        self._output.flush()  # The responses to one read are complete, so waiting would gain nothing.

    def connection_lost(self, error: Exception | None) -> None:
        self._adapter.lost("the server closed the connection" if error is None else _describe_error(error))
        vars(self).pop("_output", None)  # A TLS transport goes on referring to this protocol.

    def pause_writing(self) -> None:
        self._adapter.writable(False)

    def resume_writing(self) -> None:
        self._adapter.writable(True)


class _DatagramProtocol(asyncio.DatagramProtocol):
    """Forwards the events of a connected UDP socket to a ``DatagramConnection``."""

    def __init__(self, factory: Make) -> None:
        self._transport: asyncio.DatagramTransport | None = None
        self.connection = factory(self._send, self._close_socket)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, DATAGRAM_BUFFER_BYTES)
        self.connection.start()

    def datagram_received(self, data: bytes, addr: object) -> None:
        self.connection.datagram(data)

    def error_received(self, exc: Exception) -> None:
        self.connection.refused(_describe_error(exc))

    def _send(self, datagrams: Sequence[bytes]) -> None:
        assert self._transport is not None
        for datagram in datagrams:
            self._transport.sendto(datagram)

    def _close_socket(self) -> None:
        if self._transport is not None:
            self._transport.close()


class AsyncioRuntime:
    """Implements ``relay.client.runtime.Runtime`` on an asyncio event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, options: ClientOptions) -> None:
        self._loop = loop
        self._options = options
        self._tls = options.tls
        self._tasks: set[asyncio.Task[None]] = set()  # The loop holds only weak references.

    def now(self) -> float:
        return self._loop.time()

    def call_at(self, at: float, call: Callable[[], None]) -> Task:
        return self._loop.call_at(at, call)

    def _check_caller(self) -> None:
        try:
            running_loop = asyncio.get_running_loop()
        except RuntimeError:
            running_loop = None
        if running_loop is self._loop:
            return
        # Synchronous methods may be called between two runs of the loop.
        if running_loop is not None or self._loop.is_running() or self._loop.is_closed():
            raise _WrongEventLoop("asyncio.run_coroutine_threadsafe")

    def _call_soon_threadsafe(self, call: Callable[[], None]) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(call)

    def waiter(self) -> Waiter:
        return _FutureWaiter(loop=self._loop)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def watch(self, descriptor: int, readable: Callable[[], None]) -> Task:
        return SocketWatch(self._loop, descriptor, readable)

    async def resolve(self, host: str) -> list[str]:
        try:
            results = await self._loop.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
        except OSError as error:
            raise Unavailable(f"{host}: {_describe_error(error)}") from None
        return in_turn(_format_host(*sockaddr) for *_, sockaddr in results)

    def random_bytes(self, size: int) -> bytes:
        return os.urandom(size)

    def report(self, what: str, error: BaseException) -> None:
        """Log the error to the ``relay.client`` logger."""
        log.error("%s: %s", what, format_message(error), exc_info=error)

    def open(self, address: Address, line: TransportAdapter) -> Task:
        if self._options.proxy and address.scheme not in PROXIED_SCHEMES:
            return self._loop.call_soon(line.lost, CANNOT_BE_PROXIED)
        if address.scheme not in SCHEMES:
            return self.spawn(self._open_stream(address, line))
        opening = DatagramOpening()
        opening.task = self.spawn(self._open_datagrams(address, line, opening))
        return opening

    async def _open_stream(self, address: Address, adapter: TransportAdapter) -> None:
        if address.scheme.startswith("unix") and not platforms.IS_POSIX:
            adapter.lost(platforms.NO_UNIX_SOCKETS)
            return

        try:
            if address.scheme == "unix":
                await self._loop.create_unix_connection(lambda: _StreamProtocol(adapter), address.path)
                return
            if address.scheme == "unixpacket":
                await open_packet_connection(_StreamProtocol(adapter), address.path)
                return

            context = tls_context(self._tls) if address.tls else None
            server_name = (self._tls.server_name or address.host) if address.tls else None
            options: dict[str, Any] = {"ssl": context, "server_hostname": server_name}
            destination = await destination_of(address, self._options.proxy)
            await self._loop.create_connection(lambda: _StreamProtocol(adapter), **destination, **options)
        except OSError as error:  # also ssl.SSLError and name resolution
            adapter.lost(_describe_error(error))

    async def _open_datagrams(self, address: Address, adapter: TransportAdapter, opening: DatagramOpening) -> None:
        try:
            ip = address.at
            if not ip:
                results = await self._loop.getaddrinfo(address.host, address.port, type=socket.SOCK_DGRAM)
                ips = in_turn(_format_host(*sockaddr) for *_, sockaddr in results)
                ip = ips[0]
                if len(ips) > 1:
                    adapter.told(ips)

            protocol = _DatagramProtocol(connection_factory_for(address, self._options, self, adapter))
            await self._loop.create_datagram_endpoint(lambda: protocol, remote_addr=(ip, address.port))
            opening.connection = protocol.connection
        except ConfigError as error:
            adapter.lost(str(error))
        except OSError as error:
            adapter.lost(_describe_error(error))


def _format_host(host: str, port: int, flow: int = 0, scope: int = 0) -> str:
    """Format an address from ``getaddrinfo``, including the scope ID that link-local IPv6 addresses need."""
    return f"{host}%{scope}" if scope else host


def tls_context(files: TlsFiles) -> Any:
    """Create a TLS context that verifies the server. Raises ``OSError`` if a file cannot be read."""
    return create_tls_context(files.ca, files.certificate, files.key)


_check: type[Runtime] = AsyncioRuntime
