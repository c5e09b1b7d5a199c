"""HTTP clients for service discovery registries, such as Consul.

One client is asynchronous. The other is blocking, for use before the reactor starts.
"""

from __future__ import annotations

import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from http.client import HTTPException
from typing import Final

import msgspec
from twisted.web.client import HTTPConnectionPool
from twisted.web.http_headers import Headers

from relay.bridges.registries.base import SkippedEntries
from relay.config._server_address import TlsParameters
from relay.config.egress_proxy import EgressProxy
from relay.config.registry import Registry
from relay.errors import ConfigError, Unavailable
from relay.util.client_tls import TlsContext
from relay.util.http_agent import HttpAgent
from relay.util.http_fetch import TOO_LARGE, FetchFailed, FetchResponse, fetch
from relay.util.reactor_interface import IReactor
from relay.util.stdlib_tls import create_tls_context

Send = Callable[[bytes, str, dict[bytes, bytes], bytes | None], Awaitable[FetchResponse]]
"""Sends a request, given its method, URL, headers and body. Raises ``FetchFailed``."""

ERROR_BODY_BYTES_MAX: Final = 200
IDLE_TIMEOUT_S: Final = 1.0
"""How long an idle connection is kept.

This is shorter than a typical server's timeout, so the server will not close a connection just as it is reused.
"""


class AnswerTooLarge(Unavailable):
    """A registry's answer exceeds ``registry.answer_bytes_max``."""


def load_tls_context(ca: str, setting: str, protocols: tuple[bytes, ...] = ()) -> TlsContext:
    """Return a context that trusts the PEM file ``ca``, or the system's CAs if it is "". Raises ``ConfigError``."""
    try:
        return TlsContext(TlsParameters(ca=ca, protocols=protocols))
    except OSError as error:
        raise ConfigError(f"{setting}: {ca}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{setting}: {error}") from None


class RegistryHttpClient:
    """An HTTP client that briefly reuses connections and never retries a non-idempotent request."""

    def __init__(
        self,
        reactor: IReactor,
        tls: TlsContext | None,
        timeout_s: float,
        bytes_max: int,
        proxy: EgressProxy | None = None,
    ) -> None:
        self._reactor = reactor
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        self._pool = HTTPConnectionPool(reactor)
        self._pool.cachedConnectionTimeout = IDLE_TIMEOUT_S  # type: ignore[assignment]  # twisted's default is whole
        self._pool.maxPersistentPerHost = 64
        self._agent = HttpAgent(reactor, tls, self._pool, proxy)

    async def send(self, method: bytes, url: str, headers: dict[bytes, bytes], body: bytes | None) -> FetchResponse:
        """Send a request and return the response. Raises ``FetchFailed``."""
        return await fetch(
            self._agent,
            self._reactor,
            method,
            url,
            headers=headers,
            body=body,
            timeout_s=self._timeout_s,
            bytes_max=self._bytes_max,
        )

    async def close(self) -> None:
        """Close the idle connections."""
        await self._pool.closeCachedConnections()


def blocking_sender(section: Registry) -> Send:
    """Return a blocking ``Send`` function.

    Like ``RegistryHttpClient``, it ignores proxies and does not follow redirects.
    """

    async def send(method: bytes, url: str, headers: dict[bytes, bytes], body: bytes | None) -> FetchResponse:
        text_headers = {name.decode(): value.decode() for name, value in headers.items()}
        try:
            opener = urllib.request.OpenerDirector()
            opener.add_handler(urllib.request.HTTPHandler())
            context = create_tls_context(section.ca)
            opener.add_handler(urllib.request.HTTPSHandler(context=context))
            request = urllib.request.Request(url, body, text_headers, method=method.decode())
            with opener.open(request, timeout=section.timeout_s) as response:
                content = response.read(section.answer_bytes_max + 1)
        except (OSError, HTTPException, ValueError) as error:
            raise FetchFailed(str(getattr(error, "reason", error))) from None

        problem = ""
        if len(content) > section.answer_bytes_max:
            problem = f"{TOO_LARGE} {section.answer_bytes_max} bytes"
        return FetchResponse(response.status, content, problem, Headers())

    return send


class RegistryServers:
    """Sends requests to one of a registry's servers, switching to the next after a failure."""

    def __init__(self, urls: Sequence[str], send: Send, close: Callable[[], Awaitable[None]] | None = None) -> None:
        self._urls = [url.rstrip("/") for url in urls]
        self._send = send
        self._close = close

    async def close(self) -> None:
        """Close the connections that ``send`` keeps open, if it keeps any."""
        if self._close is not None:
            await self._close()

    async def request(
        self,
        method: bytes,
        path: str,
        headers: dict[bytes, bytes],
        body: object = None,
        allowed_statuses: Sequence[int] = (),
        allowed_errors: Sequence[bytes] = (),
    ) -> FetchResponse:
        """Send ``body``, as JSON unless it is bytes, and return the response.

        Raises ``Unavailable`` unless the status is 200 or is listed in ``allowed_statuses``, or the body contains one
        of ``allowed_errors``.
        """
        url = self._urls[0]
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        try:
            response = await self._send(method, url + path, headers, content)
        except FetchFailed as error:
            is_late = isinstance(error.__cause__, TimeoutError)
            failure = Unavailable(f"{url}: {'no answer within registry.timeout_s' if is_late else error}")
        else:
            is_allowed_error = response.status != HTTPStatus.OK and any(
                text in response.body for text in allowed_errors
            )
            if not response.problem and (response.status in (HTTPStatus.OK, *allowed_statuses) or is_allowed_error):
                return response
            failure = _error_for(url, response)

        if self._urls[0] == url:
            self._urls.append(self._urls.pop(0))
        raise failure


def _error_for(url: str, response: FetchResponse) -> Unavailable:
    if response.problem:
        error_class = AnswerTooLarge if response.problem.startswith(TOO_LARGE) else Unavailable
        return error_class(f"{url}: {response.problem}")
    explanation = response.body[:ERROR_BODY_BYTES_MAX].decode("utf-8", "replace").strip()
    return Unavailable(f"{url}: status {response.status}, {explanation!r}")


def decode_response[T](response: FetchResponse, response_type: type[T]) -> T:
    """Decode a JSON response as ``response_type``. Raises ``Unavailable`` if it does not match."""
    return _decode(response.body, response_type)


def decode_entries[T](
    entries: Sequence[msgspec.Raw], entry_type: type[T], service: str, skipped: SkippedEntries
) -> list[T]:
    """Decode each entry of a response by itself, so that an invalid one hides no other. Raises ``Unavailable``."""
    decoded = []
    failures = []
    for entry in entries:
        try:
            decoded.append(_decode(entry, entry_type))
        except Unavailable as error:
            failures.append(error)
    skipped.report(service, failures, len(entries))
    return decoded


def _decode[T](data: bytes | msgspec.Raw, value_type: type[T]) -> T:
    try:
        return msgspec.json.decode(data, type=value_type)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unavailable(f"the registry's answer cannot be read ({error}); is registry.kind right?") from None
