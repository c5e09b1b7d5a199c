"""The authentication webhook: posts the client's hello to a URL, which accepts or rejects it.

    POST url   {version, realm, user, device, token, password, client, info,
                address, transport, dialect, listener, certificate}
    200        accepted: {user, realm?, device?, permissions?, subscriptions?, expires_in_s?, token_id?}
    401, 403   rejected: a text body, or JSON {message}, is passed on to the client

Any other status, a timeout, or an oversized or malformed response results in ``auth_unavailable``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.web.iweb import IAgent
from zope.interface import implementer

from relay.config.auth import CallOut
from relay.core.auth.grant import Grant, TokenCheck, check_permit, identity_of, secret_text
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, BadBody, BadName, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.util.header_filter import UNFORWARDABLE, HeaderFilter
from relay.util.http_fetch import FetchFailed, fetch
from relay.util.log_throttle import LogThrottle
from relay.wire.handshake import Hello

REASON_CHARACTERS_MAX: Final = 200
REJECTION_STATUSES: Final = (401, 403)

log = Logger()


class CallOutRequest(msgspec.Struct, frozen=True):
    """The webhook's request body. It never includes the session's resume secret."""

    version: str
    realm: str
    user: str
    device: str
    token: str
    password: str
    client: str
    info: Any
    address: str
    transport: str
    dialect: str
    listener: str
    certificate: str


class _Refusal(msgspec.Struct):
    message: str = ""


@implementer(IAuthenticator)
class CallOutAuthenticator:
    """Authenticates clients through one webhook configured in ``auth.http``."""

    def __init__(self, config: CallOut, *, agent: IAgent, clock: IReactorTime, unix_time: Callable[[], float]) -> None:
        setting = f"auth.http {config.name!r}"
        check_permit(config.permissions, setting)
        if not config.url.startswith(("http://", "https://")) or not config.url.isascii():
            raise ConfigError(f"{setting}: expected an http:// or https:// URL")
        for name in config.headers:
            if name.lower() in UNFORWARDABLE:
                raise ConfigError(f"{setting}: the header {name} cannot be forwarded; remove it from `headers`")

        self._header_filter = HeaderFilter(config.headers, config.cookies)
        self.name = config.name
        self._config = config
        self._agent = agent
        self._clock = clock
        self._unix_time = unix_time
        self._headers = {b"Content-Type": b"application/json", b"Accept": b"application/json"}
        if config.secret is not None:
            self._headers[b"Authorization"] = b"Bearer " + secret_text(config.secret, setting).encode()
        self._log_throttle = LogThrottle(clock)
        self.pending = 0
        self.failures = 0

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity]:
        """Send ``hello`` to the webhook. This authenticator handles every hello."""
        if self.pending >= self._config.pending_max:
            raise AuthUnavailable("too many logins at once (auth.pending_max); try again")

        request = CallOutRequest(
            version=hello.version,
            realm=hello.realm,
            user=hello.user,
            device=hello.device,
            token=hello.token,
            password=hello.password,
            client=hello.client,
            info=hello.info,
            address=peer.address,
            transport=peer.transport,
            dialect=peer.dialect,
            listener=peer.listener,
            certificate=peer.certificate,
        )
        forwarded = () if isinstance(hello, TokenCheck) else getattr(peer, "http_headers", ())
        return self._request_identity(request, dict(self._header_filter.select(forwarded)))

    async def _request_identity(self, request: CallOutRequest, forwarded: dict[bytes, bytes]) -> Identity:
        self.pending += 1
        try:
            response = await fetch(
                self._agent,
                self._clock,
                b"POST",
                self._config.url,
                headers=forwarded | self._headers,
                body=msgspec.json.encode(request),
                timeout_s=self._config.timeout_s,
                bytes_max=self._config.response_bytes_max,
            )
        except FetchFailed as error:
            raise self._record_failure(str(error)) from None
        finally:
            self.pending -= 1

        if response.status in REJECTION_STATUSES:
            raise Unauthenticated(_rejection_reason(response.body))
        if response.status != 200 or response.problem:
            raise self._record_failure(response.problem or f"status {response.status}")

        try:
            return self._build_identity(msgspec.json.decode(response.body, type=Grant))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, BadBody, BadName) as error:
            raise self._record_failure(f"the response is invalid: {error}") from None

    def _build_identity(self, grant: Grant) -> Identity:
        expires_at = None if grant.expires_in_s is None else self._unix_time() + grant.expires_in_s
        identity = identity_of(grant, method=self.name, permit=self._config.permissions, expires_at=expires_at)
        return attrs.evolve(identity, expires_in=True)

    def _record_failure(self, reason: str) -> AuthUnavailable:
        self.failures += 1
        suppressed = self._log_throttle.check("unavailable")
        if suppressed is not None:
            log.warn(
                "{url} returned no usable response: {why} ({others} more since the last report)",
                url=self._config.url,
                why=reason,
                others=suppressed,
            )
        return AuthUnavailable()


def _rejection_reason(body: bytes) -> str:
    """Extract a short, printable reason for the client from the body of a rejection."""
    try:
        text = msgspec.json.decode(body, type=_Refusal).message
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        text = body.decode("utf-8", "replace")
    text = "".join(character for character in text if character.isprintable())
    return text[:REASON_CHARACTERS_MAX]
