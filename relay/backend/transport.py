"""Sends blocking requests to a node's HTTP API."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Final, NamedTuple

from relay.backend._http import (
    IDLE_S_MAX,
    RESPONSE_BYTES_MAX,
    Endpoint,
    HttpSettings,
    check_response_size,
    combine_connect_errors,
    encode_request,
)
from relay.util.platforms import is_readable

IDLE_CONNECTIONS_MAX: Final = 16


class _IdleConnection(NamedTuple):
    """A pooled connection. ``pid`` identifies the process that opened it."""

    connection: HTTPConnection
    endpoint: Endpoint
    pid: int
    expires_at: float


class HttpTransport:
    """Posts JSON to the API over a pool of keep-alive connections.

    A connection belongs to one thread during a request. The pool relies on atomic ``deque`` operations instead of a
    lock, because a lock that is held during ``fork`` would stay locked in the child. A request is never sent twice.
    """

    def __init__(self, settings: HttpSettings) -> None:
        self.settings = settings
        self._idle: deque[_IdleConnection] = deque()

    def post(self, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Run an operation and return its reply. Raises a ``RelayError`` for every failure."""
        request = encode_request(fields)
        connection, endpoint = self._reusable_connection() or self._connect()
        status, location, body = self._exchange(connection, endpoint, operation, request)
        return endpoint.read_reply(status, location, body)

    def close(self) -> None:
        """Close the idle connections."""
        while (idle := self._pop_idle()) is not None:
            idle.connection.close()

    def _exchange(
        self, connection: HTTPConnection, endpoint: Endpoint, operation: str, request: bytes
    ) -> tuple[int, str, bytes]:
        """Send a request, and return the response's status, ``Location`` header and body."""
        reusable = False
        try:
            # A server rejects an oversized request without reading it all. Its response says why.
            with suppress(BrokenPipeError, ConnectionResetError):
                # Tracing tools add their headers to the dictionary, so each request needs its own.
                connection.request("POST", endpoint.path_of(operation), request, dict(self.settings.headers))
            with connection.getresponse() as response:
                body = response.read(RESPONSE_BYTES_MAX + 1)
                check_response_size(len(body))
                if response.length:
                    raise HTTPException("the response is incomplete")
                reusable = response.isclosed() and not response.will_close
            location = "" if response.status == 200 else response.getheader("Location", "")
            return response.status, location, body
        except TimeoutError:
            self.settings.try_last(endpoint)
            self.close()  # The idle connections lead to the same node, which may be frozen.
            raise endpoint.timeout_error(self.settings.timeout_s) from None
        except (OSError, HTTPException) as error:
            raise endpoint.exchange_error(error) from None
        finally:
            if reusable and len(self._idle) < IDLE_CONNECTIONS_MAX:
                self._idle.append(_IdleConnection(connection, endpoint, os.getpid(), time.monotonic() + IDLE_S_MAX))
            else:
                connection.close()

    def _connect(self) -> tuple[HTTPConnection, Endpoint]:
        """Connect to the first URL that can be reached."""
        failures = []
        for endpoint in self.settings.endpoints:
            connection = self._create_connection(endpoint)
            try:
                connection.connect()
            except OSError as error:
                connection.close()
                failures.append(endpoint.connect_error(error))
                self.settings.try_last(endpoint)
            else:
                return connection, endpoint
        raise combine_connect_errors(failures)

    def _create_connection(self, endpoint: Endpoint) -> HTTPConnection:
        timeout_s = self.settings.timeout_s
        if endpoint.uses_tls:
            return HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout_s, context=self.settings.tls_context())
        return HTTPConnection(endpoint.host, endpoint.port, timeout_s)

    def _reusable_connection(self) -> tuple[HTTPConnection, Endpoint] | None:
        while (idle := self._pop_idle()) is not None:
            connection, endpoint, pid, expires_at = idle
            # An idle connection is readable only if the server has closed it.
            if pid == os.getpid() and time.monotonic() < expires_at and not is_readable(connection.sock):
                return connection, endpoint
            # This only closes the descriptor and sends nothing, so a parent process can go on using the connection.
            connection.close()
        return None

    def _pop_idle(self) -> _IdleConnection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None
