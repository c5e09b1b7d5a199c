"""Connects tunnel streams to the local service, checks its health and produces access records.

A bare TCP port is tried on 127.0.0.1 and then on ``::1``. A host name is looked up for each new TCP connection.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, NamedTuple

from relay.client.tunnels.local_connection import LocalConnection
from relay.client.tunnels.options import Exposure, hosts_of, target_of
from relay.wire.tunnels import proxy_header
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.stream import Stream

CONNECT_S: Final = 10.0
CHECK_S: Final = 2.0
_REQUEST_LINE: Final = re.compile(rb"([A-Z]{3,16}) ([!-~]{1,2048}) HTTP/1\.[01]\r\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
_FORWARDED: Final = re.compile(rb"\r\nx-forwarded-for: *([0-9a-f.:]{1,45})[,\r]", re.IGNORECASE)


class AccessRecord(NamedTuple):
    """An access log entry for a tunnel.

    Attributes:
        visitor: The external client's address, or a user name.
        what: The method and path of an HTTP request, or "" for a plain connection.
        status: The HTTP response status.
        seconds: The time until the response headers arrived.
        error: Why the service could not be reached.
    """

    visitor: str
    what: str = ""
    status: int = 0
    seconds: float = 0.0
    error: str = ""


Spawn = Callable[[Coroutine[Any, Any, None]], object]


class Tasks:
    """Holds references to background tasks, because the event loop keeps only weak ones."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run ``coroutine`` in the background."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def cancel(self) -> None:
        """Cancel all running tasks."""
        for task in self._tasks:
            task.cancel()


class LocalService:
    """The local service of a tunnel. Raises ``ConfigError`` if the exposure's target is invalid.

    ``seen`` is called for each HTTP request, each non-HTTP connection, and each failure to connect.
    """

    def __init__(self, exposure: Exposure, spawn: Spawn, seen: Callable[[AccessRecord], object] | None) -> None:
        self.exposure = exposure
        self.target = target_of(exposure.target)
        self._hosts = hosts_of(exposure.target)
        self._spawn = spawn
        self.on_access = seen

    def take(self, stream: Stream, opening: StreamOpenInfo, visitor: str = "") -> None:
        """Connect a new stream to the service.

        If ``visitor`` is given, the connection's access record shows it instead of the external client's address.
        """
        exposure = self.exposure
        observer = None
        if self.on_access is not None and exposure.kind == "http":
            observer = _HttpObserver(self.on_access, opening.host)
        header = proxy_header.header(exposure.proxy_protocol, opening) if exposure.proxy_protocol else b""
        self._spawn(self._connect_stream(stream, LocalConnection(stream, header, observer), visitor or opening.host))

    async def answers(self) -> bool:
        """Run one health check, and return whether it passed."""
        exposure = self.exposure
        host, port = self.target
        writer = None
        try:
            async with asyncio.timeout(CHECK_S):
                if port:
                    reader, writer = await self._try_hosts(lambda candidate: asyncio.open_connection(candidate, port))
                else:
                    reader, writer = await asyncio.open_unix_connection(host)
                if exposure.proxy_protocol:
                    writer.write(proxy_header.header(exposure.proxy_protocol, StreamOpenInfo(0)))
                if not exposure.health_path:
                    return True

                writer.write(f"GET {exposure.health_path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                status_line = _STATUS_LINE.match(await reader.readexactly(len("HTTP/1.1 200")))
                return status_line is not None and 200 <= int(status_line[1]) < 400
        except OSError, EOFError:
            return False
        finally:
            if writer is not None:
                writer.close()

    async def _try_hosts[T](self, connect: Callable[[str], Awaitable[T]]) -> T:
        """Call ``connect`` with each of the target's hosts until one accepts. Otherwise raise the first error."""
        first_host, *other_hosts = self._hosts
        try:
            return await connect(first_host)
        except OSError:
            for host in other_hosts:
                with suppress(OSError):
                    return await connect(host)
            raise

    async def _connect_stream(self, stream: Stream, local: LocalConnection, client_address: str) -> None:
        loop = asyncio.get_running_loop()
        on_access = self.on_access  # The tunnel may close meanwhile.
        host, port = self.target
        try:
            async with asyncio.timeout(CONNECT_S):
                if port:
                    await self._try_hosts(lambda candidate: loop.create_connection(lambda: local, candidate, port))
                else:
                    await loop.create_unix_connection(lambda: local, host)
        except OSError as error:
            reason = f"{self.target}: {reason_of(error)}"
            stream.reset(reason)
            if on_access is not None:
                on_access(AccessRecord(client_address, error=reason))
        else:
            if on_access is not None and self.exposure.kind != "http":
                on_access(AccessRecord(client_address))


class _HttpObserver:
    """Extracts access records from the HTTP traffic of one connection. They are only used for display.

    The node's proxy never pipelines requests, and it sends all headers in one chunk. Requests and responses therefore
    alternate, and it is enough to inspect the first chunk of each.
    """

    def __init__(self, on_access: Callable[[AccessRecord], object], client_address: str) -> None:
        self._on_access = on_access
        self._client_address = client_address
        self._pending_record: AccessRecord | None = None
        self._upgraded = False

    def inwards(self, data: bytes) -> None:
        if self._pending_record is not None or self._upgraded:
            return
        request_line = _REQUEST_LINE.match(data)
        if request_line is None:
            return

        headers_end = data.find(b"\r\n\r\n") + 2
        forwarded = _FORWARDED.search(data, 0, headers_end)
        client_address = forwarded[1].decode() if forwarded else self._client_address
        method_and_path = b" ".join(request_line.groups()).decode()
        # Until the response arrives, ``seconds`` holds the start time.
        self._pending_record = AccessRecord(client_address, method_and_path, seconds=time.monotonic())

    def outwards(self, data: bytes) -> None:
        record = self._pending_record
        if record is None:
            return
        status_line = _STATUS_LINE.match(data)
        if status_line is None:
            return

        status = int(status_line[1])
        is_upgrade = status == 101
        if 100 <= status < 200 and not is_upgrade:
            return  # An interim response; the final one follows.
        self._pending_record = None
        self._upgraded = is_upgrade
        self._on_access(record._replace(status=status, seconds=time.monotonic() - record.seconds))


def reason_of(error: OSError) -> str:
    """Describe ``error`` with the operating system's message."""
    if error.errno and error.errno > 0 and isinstance(error, ConnectionError | TimeoutError):
        return os.strerror(error.errno)
    return error.strerror or str(error) or "no answer in time"
