"""Posts requests to one of the application's URLs, with limits on their time, size and number.

The request of a publish or call hook is never repeated, so each one opens a new HTTP connection.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.web.iweb import IAgent

from relay.config._http_hooks import EndpointSettings
from relay.core.auth.grant import secret_text
from relay.errors import BadBody, BadName, ConfigError, Unavailable
from relay.interfaces import IPeer
from relay.util.header_filter import UNFORWARDABLE, HeaderFilter, forwarded_headers_of
from relay.util.http_fetch import FetchFailed, fetch
from relay.util.log_throttle import LogThrottle
from relay.util.redaction import redact_url
from relay.wire._http_hooks import REJECTION_STATUSES, DisconnectRequested, ForeignHookResponse, HookResponse
from relay.wire.server_urls import parse_http_url

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


log = Logger()


class HttpEndpoint:
    """The URL of an auth webhook or HTTP hook. ``setting`` names it in error messages.

    Attributes:
        pending: The number of requests in flight.
        failures: The number of requests that got no usable response.
    """

    def __init__(self, settings: EndpointSettings, setting: str, agent: IAgent, clock: IReactorTime) -> None:
        check_endpoint(settings, setting)
        self._settings = settings
        self._setting = setting
        self._agent = agent
        self._clock = clock
        self._header_filter = HeaderFilter(settings.headers, settings.cookies)
        self._own_headers = _own_headers(settings, setting)
        self._log_throttle = LogThrottle(clock)
        self._reported_fields: set[str] = set()
        self.pending = 0
        self.failures = 0

    async def post[T](
        self,
        body: bytes,
        peer: IPeer | None,
        decode: Callable[[int, bytes], T],
        session: Session | None = None,
        realm: str = "",
    ) -> T:
        """Post ``body`` with the forwarded headers of ``peer``, and return ``decode(status, response_body)``.

        A request about a ``session`` names its realm. Without a peer, it has the headers of the last connection.
        Other requests name ``realm``, if it is given.

        Raises:
            Unavailable: If too many requests are in flight, or there is no usable response.
            RelayError: The rejection that ``decode`` raises.
        """
        settings = self._settings
        if self.pending >= settings.pending_max:
            raise Unavailable(f"too many requests are waiting for the application ({self._setting}.pending_max)")

        available = session.http_headers if peer is None and session is not None else forwarded_headers_of(peer)
        headers = dict(self._header_filter.select(available))
        if session is not None:
            realm = session.realm.name
        if realm:
            headers[b"x-relay-realm"] = quote(realm, safe="").encode()
        self.pending += 1
        try:
            response = await fetch(
                self._agent,
                self._clock,
                b"POST",
                str(settings.url),
                headers=headers | self._own_headers,
                body=body,
                timeout_s=settings.timeout_s,
                bytes_max=settings.response_bytes_max,
            )
        except FetchFailed as error:
            raise self._record_failure(str(error)) from None
        finally:
            self.pending -= 1

        if response.problem and response.status not in REJECTION_STATUSES:
            raise self._record_failure(response.problem)
        try:
            return decode(response.status, response.body)
        except DisconnectRequested as error:
            if peer is not None and peer.machine is not None:
                peer.machine.dismiss(error.close_code)
            raise
        except (msgspec.DecodeError, ValueError, RecursionError, BadBody, BadName) as error:
            raise self._record_failure(str(error)) from None

    def warn_of_ignored_fields(self, response: HookResponse) -> None:
        """Log the fields of a response that have no effect, each only once."""
        if not isinstance(response, ForeignHookResponse):
            return
        for field in sorted(response.ignored_fields - self._reported_fields):
            self._reported_fields.add(field)
            log.warn(
                "{setting}: relay ignores `{field}` in the application's result; see docs/reference/http-hooks.md",
                setting=self._setting,
                field=field,
            )

    def _record_failure(self, reason: str) -> Unavailable:
        self.failures += 1
        suppressed = self._log_throttle.check("unavailable")
        if suppressed is not None:
            log.warn(
                "{url} returned no usable response: {why} ({others} more since the last report)",
                url=redact_url(str(self._settings.url)),
                why=reason,
                others=suppressed,
            )
        return Unavailable(f"the application gave no usable response ({self._setting}); try again", outcome="unknown")


def check_endpoint(settings: EndpointSettings, setting: str) -> None:
    """Raise ``ConfigError`` if an endpoint's URL or headers are invalid."""
    url = str(settings.url)
    if not url.startswith(("http://", "https://")) or not url.isascii():
        raise ConfigError(f"{setting}: expected an http:// or https:// URL")
    for name in (*settings.headers, *(header.name for header in settings.static_headers)):
        if name.lower() in UNFORWARDABLE:
            raise ConfigError(f"{setting}: relay controls the header {name} itself; remove it from the list")


def _own_headers(settings: EndpointSettings, setting: str) -> dict[bytes, bytes]:
    """Return the headers that relay sets. Their names are in lower case, so that they replace a client's."""
    headers = {b"content-type": b"application/json", b"accept": b"application/json"}
    with suppress(ValueError):  # Each request reports a malformed URL, which has never kept a node from starting.
        authorization = parse_http_url(str(settings.url)).basic_authorization
        if authorization:
            headers[b"authorization"] = authorization.encode()
    for header in settings.static_headers:
        headers[header.name.lower().encode()] = secret_text(header.value, setting).encode()
    if settings.secret is not None:
        headers[b"authorization"] = b"Bearer " + secret_text(settings.secret, setting).encode()
    return headers
