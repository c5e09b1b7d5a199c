"""Connects tunnel streams to the local service, checks its health and produces access records."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NamedTuple, TypeVar

from relay.client.tunnels.local_connection import LocalConnection
from relay.client.tunnels.options import Exposure, hosts_of, target_of
from relay.wire.tunnels import proxy_header
from relay.wire.tunnels.frames import StreamOpenInfo
from relay.wire.tunnels.stream import Stream

T = TypeVar("T")

CONNECT_S: Final = 10.0
CHECK_S: Final = 2.0
_REQUEST: Final = re.compile(rb"([A-Z]{3,16}) ([!-~]{1,2048}) HTTP/1\.[01]\r\n")
_ANSWER: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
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
        self._seen = seen

    def take(self, stream: Stream, opening: StreamOpenInfo, visitor: str = "") -> None:
        """Connect a new stream to the service.

        If ``visitor`` is given, the connection's access record shows it instead of the external client's address.
        """
        exposure, watcher = self.exposure, None
        if self._seen is not None and exposure.kind == "http":
            watcher = _Requests(self._seen, opening.host)
        first = proxy_header.header(exposure.proxy_protocol, opening) if exposure.proxy_protocol else b""
        self._spawn(self._join(stream, LocalConnection(stream, first, watcher), visitor or opening.host))

    async def answers(self) -> bool:
        """Run one health check, and return whether it passed."""
        exposure, (host, port) = self.exposure, self.target
        writer = None
        try:
            async with asyncio.timeout(CHECK_S):
                if port:
                    reader, writer = await self._connect(lambda each: asyncio.open_connection(each, port))
                else:
                    reader, writer = await asyncio.open_unix_connection(host)
                if exposure.proxy_protocol:
                    writer.write(proxy_header.header(exposure.proxy_protocol, StreamOpenInfo(0)))
                if not exposure.health_path:
                    return True
                writer.write(f"GET {exposure.health_path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                found = _ANSWER.match(await reader.readexactly(len("HTTP/1.1 200")))
                return found is not None and 200 <= int(found[1]) < 400
        except (OSError, EOFError):
            return False
        finally:
            if writer is not None:
                writer.close()

    async def _connect(self, connect: Callable[[str], Awaitable[T]]) -> T:
        """Call ``connect`` with each of the target's hosts until one accepts. Otherwise raise the first error."""
        errors = []
        for host in self._hosts:
            try:
                return await connect(host)
            except OSError as error:
                errors.append(error)
        raise errors[0]

    async def _join(self, stream: Stream, local: LocalConnection, client_address: str) -> None:
        loop, (host, port) = asyncio.get_running_loop(), self.target
        try:
            async with asyncio.timeout(CONNECT_S):
                if port:
                    await self._connect(lambda each: loop.create_connection(lambda: local, each, port))
                else:
                    await loop.create_unix_connection(lambda: local, host)
        except OSError as error:
            reason = f"{self.target}: {reason_of(error)}"
            stream.reset(reason)
            if self._seen is not None:
                self._seen(AccessRecord(client_address, error=reason))
        else:
            if self._seen is not None and self.exposure.kind != "http":
                self._seen(AccessRecord(client_address))


class _Requests:
    """Extracts access records from the HTTP traffic of one connection. They are only used for display.

    The node's proxy never pipelines requests, and it sends all headers in one chunk. Requests and responses therefore
    alternate, and it is enough to inspect the first chunk of each.
    """

    def __init__(self, seen: Callable[[AccessRecord], object], client_address: str) -> None:
        self._seen = seen
        self._client_address = client_address
        self._pending_record: AccessRecord | None = None
        self._upgraded = False

    def inwards(self, data: bytes) -> None:
        found = None if self._pending_record or self._upgraded else _REQUEST.match(data)
        if found is not None:
            forwarded = _FORWARDED.search(data, 0, data.find(b"\r\n\r\n") + 2)
            client_address = forwarded[1].decode() if forwarded else self._client_address
            self._pending_record = AccessRecord(
                client_address, b" ".join(found.groups()).decode(), seconds=time.monotonic()
            )

    def outwards(self, data: bytes) -> None:
        found = _ANSWER.match(data) if self._pending_record else None
        if (
            found is not None
            and self._pending_record is not None
            and (found[1] == b"101" or not found[1].startswith(b"1"))
        ):
            record, self._pending_record, self._upgraded = self._pending_record, None, found[1] == b"101"
            self._seen(record._replace(status=int(found[1]), seconds=time.monotonic() - record.seconds))


def reason_of(error: OSError) -> str:
    """Describe ``error`` with the operating system's message."""
    if error.errno and error.errno > 0 and isinstance(error, ConnectionError | TimeoutError):
        return os.strerror(error.errno)
    return error.strerror or str(error) or "no answer in time"


# Former names, kept for compatibility.
Service = LocalService
Visit = AccessRecord
