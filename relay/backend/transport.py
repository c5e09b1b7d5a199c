"""Sends blocking requests to a node's HTTP API, and converts failures to relay's exceptions."""

from __future__ import annotations

import os
import re
import ssl
import sys
import time
from collections import deque
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

import msgspec

from relay import errors
from relay.util.platforms import is_readable
from relay.util.stdlib_tls import create_tls_context
from relay.wire.bodies import encode_custom
from relay.wire.typed.skipped_serializers import check_dataclasses

IDLE_CONNECTIONS_MAX: Final = 16
IDLE_S_MAX: Final = 4.0
"""How long an idle connection is kept for reuse.

It is shorter than common keep-alive timeouts, so that the server does not close a connection just as it is reused.
"""
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024

_ERRORS_BY_STATUS: Final[dict[int, type[errors.RelayError]]] = {
    400: errors.BadBody,
    401: errors.Unauthenticated,
    403: errors.Denied,
    404: errors.NotFound,
    413: errors.FrameTooLarge,
    422: errors.BadBody,
    429: errors.RateExceeded,
}
"""The exception for each HTTP status, if the response has no relay error code.

Such responses come from the HTTP layer or from a proxy.
"""

_decode_reply: Final = msgspec.json.Decoder(dict[str, Any]).decode


class _Problem(msgspec.Struct):
    """An error response (RFC 9457)."""

    detail: str
    code: int | None = None
    temporary: bool = False
    outcome: str = ""
    at: str = ""


class _IdleConnection(NamedTuple):
    """A pooled connection. ``pid`` identifies the process that opened it."""

    connection: HTTPConnection
    pid: int
    expires_at: float


class HttpTransport:
    """Posts JSON to the API over a pool of keep-alive connections.

    A connection belongs to one thread during a request. The pool relies on atomic ``deque`` operations instead of a
    lock, because a lock that is held during ``fork`` would stay locked in the child. A request is never sent twice.
    """

    def __init__(self, url: str, api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        try:
            parts = urlsplit(url)
            default_port = 443 if parts.scheme == "https" else 80
            self._host = parts.hostname or ""
            self._port = parts.port or default_port
        except ValueError as error:
            raise errors.ConfigError(f"url: {error}") from None

        if parts.username is not None or parts.query:
            raise errors.ConfigError("url: remove the credentials and the query; pass the key as api_key")
        if parts.scheme not in ("http", "https") or not re.fullmatch(r"\S+", self._host):
            raise errors.ConfigError(f"url: expected the node's HTTP URL, such as http://127.0.0.1:8080, not {url!r}")
        if tls is not None and parts.scheme != "https":
            raise errors.ConfigError("tls: the URL must start with https://")
        if not re.fullmatch(r"[!-~]*", api_key):
            raise errors.ConfigError("api_key: the key contains a space, a line break or a non-ASCII character")
        if not 0 < timeout_s < float("inf"):
            raise errors.ConfigError(f"timeout_s: expected a positive number of seconds, not {timeout_s}")

        self._url = url
        base_path = parts.path.rstrip("/").removesuffix("/api/v1")
        self._path = f"{base_path}/api/v1/"
        self.websocket_url = f"{parts.scheme.replace('http', 'ws')}://{parts.netloc}{base_path}/ws"
        self._tls = (tls or create_tls_context()) if parts.scheme == "https" else None
        self._timeout_s = timeout_s
        self._headers = {"Content-Type": "application/json"}
        if api_key:
            self._headers["Authorization"] = f"Bearer {api_key}"
        self._idle: deque[_IdleConnection] = deque()

    def post(self, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Run an operation and return its reply. Raises a ``RelayError`` for every failure."""
        request = _encode_request(fields)
        status, location, body = self._exchange(self._path + quote(operation, safe=""), request)
        if 300 <= status < 400 and location:
            # Following it would send the API key to an address that the application has not chosen.
            raise errors.RemoteProtocolError(
                f"{self._url} responded with HTTP status {status}, a redirect to {location}; "
                "redirects are not followed, so check the URL and any proxy"
            )
        if status != 200:
            raise self._response_error(status, body)
        try:
            return _decode_reply(body)
        except msgspec.DecodeError:
            message = f"{self._url} did not respond with a JSON object; check that this is the URL of a relay node"
            raise errors.RemoteProtocolError(message, outcome="unknown") from None

    def close(self) -> None:
        """Close the idle connections."""
        while (idle := self._pop_idle()) is not None:
            idle.connection.close()

    def _exchange(self, path: str, request: bytes) -> tuple[int, str, bytes]:
        """Send a request, and return the response's status, ``Location`` header and body."""
        connection = self._reusable_connection() or self._connect()
        reusable = False
        try:
            # A server rejects an oversized request without reading it all. Its response says why.
            with suppress(BrokenPipeError, ConnectionResetError):
                # Tracing tools add their headers to the dictionary, so each request needs its own.
                connection.request("POST", path, request, dict(self._headers))
            with connection.getresponse() as response:
                body = response.read(RESPONSE_BYTES_MAX + 1)
                if len(body) > RESPONSE_BYTES_MAX:
                    raise errors.FrameTooLarge(f"the response exceeds {RESPONSE_BYTES_MAX} bytes", outcome="unknown")
                if response.length:
                    raise HTTPException("the response is incomplete")
                reusable = response.isclosed() and not response.will_close
            location = "" if response.status == 200 else response.getheader("Location", "")
            return response.status, location, body
        except TimeoutError:
            raise errors.DeadlineExceeded(f"{self._url} did not respond within {self._timeout_s:g} s") from None
        except (OSError, HTTPException) as error:
            raise errors.ConnectionClosed(f"the request to {self._url} failed: {error!r}") from None
        finally:
            if reusable and len(self._idle) < IDLE_CONNECTIONS_MAX:
                self._idle.append(_IdleConnection(connection, os.getpid(), time.monotonic() + IDLE_S_MAX))
            else:
                connection.close()

    def _connect(self) -> HTTPConnection:
        if self._tls is None:
            connection = HTTPConnection(self._host, self._port, self._timeout_s)
        else:
            connection = HTTPSConnection(self._host, self._port, timeout=self._timeout_s, context=self._tls)

        try:
            connection.connect()
        except OSError as error:
            connection.close()
            temporary = not isinstance(error, ssl.SSLCertVerificationError)
            raise errors.Unavailable(f"cannot connect to relay at {self._url}: {error}", temporary=temporary) from None
        return connection

    def _reusable_connection(self) -> HTTPConnection | None:
        while (idle := self._pop_idle()) is not None:
            connection, pid, expires_at = idle
            # An idle connection is readable only if the server has closed it.
            if pid == os.getpid() and time.monotonic() < expires_at and not is_readable(connection.sock):
                return connection
            # This only closes the descriptor and sends nothing, so a parent process can go on using the connection.
            connection.close()
        return None

    def _pop_idle(self) -> _IdleConnection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _response_error(self, status: int, body: bytes) -> errors.RelayError:
        """Convert an error response to an exception."""
        try:
            problem = msgspec.json.decode(body, type=_Problem)
        except msgspec.DecodeError:
            problem = _Problem(f"{self._url} responded with HTTP status {status}; check the URL and any proxy")

        message = problem.detail
        if problem.at not in ("", "$"):
            message = f"{problem.at.removeprefix('$.')}: {message}"

        if problem.code is not None:
            outcome: errors.Outcome = "not_done" if problem.outcome == "not_done" else "unknown"
            return errors.from_wire(problem.code, message, temporary=problem.temporary, outcome=outcome)
        if status >= 500:
            return errors.Unavailable(message, outcome="unknown")
        return _ERRORS_BY_STATUS.get(status, errors.RemoteProtocolError)(message)


def _encode_request(fields: dict[str, Any]) -> bytes:
    check_dataclasses(fields)
    try:
        return msgspec.json.encode(fields, enc_hook=_encode_custom)
    except (TypeError, ValueError, RecursionError) as error:
        raise errors.BadBody(f"the message cannot be written as JSON: {error}") from None


def _is_text(value: object) -> bool:
    """Return whether ``value`` is a string, or one of Django's lazy strings such as a translation."""
    if isinstance(value, str):
        return True
    django = sys.modules.get("django.utils.functional")
    # A lazy object has the methods of the type that it stands for.
    return django is not None and isinstance(value, django.Promise) and hasattr(value, "casefold")


def _encode_custom(value: object) -> Any:
    """Convert a lazy string, a subclass of ``str`` or a model for msgspec, which encodes none of them."""
    if not _is_text(value):
        return encode_custom(value)
    text = value if isinstance(value, str) else str(value)
    return str.__str__(text)  # str() would return Django's SafeString unchanged.
