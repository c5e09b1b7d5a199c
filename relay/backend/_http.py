"""The parts of an HTTP request that both transports share: URLs, headers, bodies and the conversion of errors."""

from __future__ import annotations

import re
import ssl
import sys
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import quote, urlsplit

import msgspec

from relay import errors
from relay.util.stdlib_tls import create_tls_context
from relay.wire.bodies import encode_custom
from relay.wire.size_limits import describe_fault
from relay.wire.typed.pydantic_dataclasses import mask_dataclasses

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


class Endpoint:
    """One URL of the HTTP API. It reads that URL's responses, and describes its failures."""

    def __init__(self, url: str) -> None:
        if isinstance(url, list | tuple):
            raise errors.ConfigError("url: give several URLs as positional arguments, as in Backend(*urls)")
        try:
            parts = urlsplit(url)
            default_port = 443 if parts.scheme == "https" else 80
            self.host = parts.hostname or ""
            self.port = parts.port or default_port
        except ValueError as error:
            raise errors.ConfigError(f"url: {error}") from None

        if parts.username is not None or parts.query:
            raise errors.ConfigError("url: remove the credentials and the query; pass the key as api_key")
        if parts.scheme not in ("http", "https") or not re.fullmatch(r"\S+", self.host):
            raise errors.ConfigError(f"url: expected the node's HTTP URL, such as http://127.0.0.1:8080, not {url!r}")

        self.url = url
        self.uses_tls = parts.scheme == "https"
        self.origin = f"{parts.scheme}://{parts.netloc}"
        base_path = parts.path.rstrip("/").removesuffix("/api/v1")
        self._path = f"{base_path}/api/v1/"
        self.websocket_url = f"{parts.scheme.replace('http', 'ws')}://{parts.netloc}{base_path}/ws"

    def path_of(self, operation: str) -> str:
        """Return the path to which an operation is posted."""
        return self._path + quote(operation, safe="")

    def read_reply(self, status: int, location: str, body: bytes) -> dict[str, Any]:
        """Return the reply in a response, or raise its error. ``location`` is the ``Location`` header."""
        if 300 <= status < 400 and location:
            # Following it would send the API key to an address that the application has not chosen.
            raise errors.RemoteProtocolError(
                f"{self.url} responded with HTTP status {status}, a redirect to {location}; "
                "redirects are not followed, so check the URL and any proxy"
            )
        if status != 200:
            raise self._response_error(status, body)
        try:
            return _decode_reply(body)
        except msgspec.DecodeError:
            message = f"{self.url} did not respond with a JSON object; check that this is the URL of a relay node"
            raise errors.RemoteProtocolError(message, outcome="unknown") from None

    def connect_error(self, cause: Exception) -> errors.Unavailable:
        """Return the error for a connection that could not be made."""
        temporary = not isinstance(cause, ssl.SSLCertVerificationError)
        return errors.Unavailable(f"cannot connect to relay at {self.url}: {cause}", temporary=temporary)

    def timeout_error(self, timeout_s: float) -> errors.DeadlineExceeded:
        """Return the error for a response that did not arrive in time."""
        return errors.DeadlineExceeded(f"{self.url} did not respond within {timeout_s:g} s")

    def exchange_error(self, cause: Exception) -> errors.ConnectionClosed:
        """Return the error for a request that failed after the connection was made."""
        return errors.ConnectionClosed(f"the request to {self.url} failed: {cause!r}")

    def _response_error(self, status: int, body: bytes) -> errors.RelayError:
        """Convert an error response to an exception."""
        try:
            problem = msgspec.json.decode(body, type=_Problem)
        except msgspec.DecodeError:
            problem = _Problem(f"{self.url} responded with HTTP status {status}; check the URL and any proxy")

        message = problem.detail
        if problem.at not in ("", "$"):
            message = f"{problem.at.removeprefix('$.')}: {message}"

        if problem.code is not None:
            outcome: errors.Outcome = "not_done" if problem.outcome == "not_done" else "unknown"
            return errors.from_wire(problem.code, message, temporary=problem.temporary, outcome=outcome)
        if status >= 500:
            return errors.Unavailable(message, outcome="unknown")
        return _ERRORS_BY_STATUS.get(status, errors.RemoteProtocolError)(message)


class HttpSettings:
    """Where and how a back end sends its requests.

    Attributes:
        endpoints: The URLs, in the order in which to try them. The tuple is replaced as a whole, so threads need no
            lock.
    """

    def __init__(self, urls: Sequence[str], api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        if any("://" not in str(url) for url in urls[1:]):  # It may be a key, which the message must not repeat.
            raise errors.ConfigError("url: each positional argument must be an HTTP URL; pass the key as api_key")
        self.endpoints = tuple(Endpoint(url) for url in urls)
        if tls is not None and not all(endpoint.uses_tls for endpoint in self.endpoints):
            raise errors.ConfigError("tls: the URL must start with https://")
        if not re.fullmatch(r"[!-~]*", api_key):
            raise errors.ConfigError("api_key: the key contains a space, a line break or a non-ASCII character")
        if not 0 < timeout_s < float("inf"):
            raise errors.ConfigError(f"timeout_s: expected a positive number of seconds, not {timeout_s}")

        self.timeout_s = timeout_s
        self.headers = {"Content-Type": "application/json"}
        if api_key:
            self.headers["Authorization"] = f"Bearer {api_key}"
        self._given_tls = tls
        self._default_tls: ssl.SSLContext | None = None
        if any(endpoint.uses_tls for endpoint in self.endpoints):
            self.tls_context()  # Loading the authorities is slow, so the first request should not have to.

    def tls_context(self) -> ssl.SSLContext:
        """Return the context for ``https`` URLs."""
        if self._given_tls is not None:
            return self._given_tls
        # gevent replaces the class, and a context of the earlier class cannot wrap its sockets. With --preload,
        # Gunicorn patches only after the application has created its back end.
        if not isinstance(self._default_tls, ssl.SSLContext):
            self._default_tls = create_tls_context()
        return self._default_tls

    def try_last(self, failed: Endpoint) -> None:
        """Move a URL to the end, so that later requests do not wait for a host that is down."""
        others = [endpoint for endpoint in self.endpoints if endpoint is not failed]
        self.endpoints = (*others, failed)


def combine_connect_errors(failures: Sequence[errors.Unavailable]) -> errors.Unavailable:
    """Return the error for a request that could connect to none of the URLs."""
    message = "; ".join(str(failure) for failure in failures)
    return errors.Unavailable(message, temporary=any(failure.temporary for failure in failures))


def check_response_size(size: int) -> None:
    """Raise ``FrameTooLarge`` if a response of ``size`` bytes is over the limit."""
    if size > RESPONSE_BYTES_MAX:
        raise errors.FrameTooLarge(f"the response exceeds {RESPONSE_BYTES_MAX} bytes", outcome="unknown")


def encode_request(fields: dict[str, Any]) -> bytes:
    """Return the body of a request, or raise ``BadBody``."""
    try:
        return msgspec.json.encode(mask_dataclasses(fields), enc_hook=_encode_custom)
    except (TypeError, ValueError, RecursionError) as error:
        raise errors.BadBody(f"the message cannot be written as JSON: {describe_fault(error)}") from None


def is_text(value: object) -> bool:
    """Return whether ``value`` is a string, or one of Django's lazy strings such as a translation."""
    if isinstance(value, str):
        return True
    django = sys.modules.get("django.utils.functional")
    # A lazy object has the methods of the type that it stands for.
    return django is not None and isinstance(value, django.Promise) and hasattr(value, "casefold")


def _encode_custom(value: object) -> Any:
    """Convert a lazy string, a subclass of ``str`` or a model for msgspec, which encodes none of them."""
    if not is_text(value):
        return encode_custom(value)
    text = value if isinstance(value, str) else str(value)
    return str.__str__(text)  # str() would return Django's SafeString unchanged.
