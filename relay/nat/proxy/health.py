"""Active health checks, which periodically request a page from each backend over a new connection."""

from __future__ import annotations

import re
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure

from relay.http.message import HttpPeer
from relay.nat.proxy.backend import Backend, BackendConnection
from relay.nat.proxy.pool import Pool
from relay.util.timer_wheel import TimerEntry, TimerWheel

_STATUS: Final = re.compile(rb"HTTP/\d\.\d +(\d\d\d)")
STATUS_BYTES: Final = 32
READ_BYTES_MAX: Final = 65_536
"""The maximum number of bytes to read from the response to a health check.

Only the status matters, but closing the connection early would make the backend log a connection reset.
"""


class HealthChecker:
    """Manages the health checks of all pools."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._checks: dict[Backend, HealthCheck] = {}

    def watch(self, pool: Pool) -> None:
        """Start or stop checks to match a changed pool. A check has no password, so protected backends get none."""
        for backend in pool.backends:
            if pool.options.health is None or backend.target.guard is not None:
                self.unwatch(backend)
            elif backend not in self._checks:
                check = self._checks[backend] = HealthCheck(pool, backend, self._wheel)
                self._wheel.add(check, 0)

    def unwatch(self, backend: Backend) -> None:
        """Stop checking ``backend``."""
        check = self._checks.pop(backend, None)
        if check is not None:
            check.end()


class HealthCheck(TimerEntry):
    """Checks the health of one backend.

    One timer serves two purposes. During a check, it enforces the timeout. Between checks, it schedules the next check.
    """

    def __init__(self, pool: Pool, backend: Backend, wheel: TimerWheel) -> None:
        super().__init__()
        self._pool = pool
        self._backend = backend
        self._wheel = wheel
        self._connection: BackendConnection | None = None
        self._opening: Deferred[Any] | None = None
        self._status_line = b""
        self._received_bytes = 0
        self._contrary_results = 0
        """The number of consecutive checks that have failed while the backend is up, or passed while it is down."""

    def end(self) -> None:
        """Abort any running check and cancel the timer."""
        self.cancel()
        connection, self._connection = self._connection, None
        opening, self._opening = self._opening, None
        if opening is not None:
            opening.cancel()
        if connection is not None:
            connection.abort()

    def expire(self) -> None:
        """Start a check, or time out the running one."""
        health = self._pool.options.health
        assert health is not None
        if self._connection is not None:
            self._record_result(f"no answer within {health.timeout_s:g} s")
            return

        connection = self._connection = BackendConnection(self._backend)
        connection.user = self
        self._status_line = b""
        self._received_bytes = 0
        self._wheel.add(self, health.timeout_s)
        request = f"GET {health.path} HTTP/1.1\r\nHost: {health.host or 'localhost'}\r\nUser-Agent: relay\r\n"
        opening = self._opening = maybeDeferred(self._backend.target.connector.open, connection, HttpPeer())
        opening.addBoth(self._opened, connection, request.encode() + b"Connection: close\r\n\r\n")

    def received(self, data: bytes) -> None:
        """Keep the status line and discard the rest of the response."""
        self._status_line += data[: STATUS_BYTES - len(self._status_line)]
        self._received_bytes += len(data)
        if self._received_bytes > READ_BYTES_MAX:
            self.closed(True)

    def closed(self, clean: bool) -> None:
        """Evaluate the response."""
        self._record_result("no answer in HTTP/1.1")

    def _opened(self, result: object, connection: BackendConnection, request: bytes) -> None:
        if connection is not self._connection:
            connection.abort()  # cancelled
        elif isinstance(result, Failure):
            self._record_result(result.getErrorMessage() or type(result.value).__name__)
        else:
            connection.transport.write(request)

    def _record_result(self, default: str) -> None:
        """Update the backend's state from the response status.

        ``default`` is the error to report if no status was received.
        """
        health = self._pool.options.health
        backend = self._backend
        assert health is not None
        match = _STATUS.match(self._status_line)
        if match is None:
            reason = default
        elif match[1].startswith((b"2", b"3")):
            reason = ""
        else:
            reason = f"status {match[1].decode()}"
        self.end()
        self._wheel.add(self, health.every_s)

        has_failed = bool(reason)
        if has_failed == backend.down:
            self._contrary_results = 0
        else:
            self._contrary_results += 1
        threshold = health.rise if backend.down else health.fall
        if self._contrary_results >= threshold:
            self._contrary_results = 0
            self._pool.record_health(backend, f"its check of {health.path}: {reason}" if has_failed else "")
