"""The authentication webhook: posts the client's hello to a URL, which accepts or rejects it.

    POST url   {version, realm, user, device, token, password, client, info,
                address, transport, dialect, listener, certificate}
    200        accepted: {user, realm?, device?, permissions?, subscriptions?, expires_in_s?, token_id?, meta?,
                          authrole?, token_channel?}
    401, 403   rejected: a text body, or JSON {message}, is passed on to the client

Any other status, a timeout, or an oversized or malformed response results in ``auth_unavailable``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from uuid import uuid4

import attrs
import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent
from zope.interface import implementer

from relay.config import Listener
from relay.config.auth import CallOut
from relay.core.auth.grant import (
    Declined,
    Decoy,
    Grant,
    TokenCheck,
    check_issuer_patterns,
    default_authrole,
    default_permit,
    identity_of,
)
from relay.core.auth.reserved_ids import reserved_id_of
from relay.core.http_hooks.endpoint import HttpEndpoint
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, Unauthenticated, Unavailable
from relay.interfaces import IAuthenticator, IPeer
from relay.util.redaction import mask_values
from relay.wire._http_hooks import REJECTION_STATUSES, ForeignHookResponse, HookFormat, HookRequest, rejection_reason
from relay.wire._masked_repr import masked_repr
from relay.wire.handshake import Hello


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

    def __repr__(self) -> str:
        return masked_repr(self, "token", "password")


@implementer(IAuthenticator)
class CallOutAuthenticator:
    """Authenticates clients through one webhook configured in ``auth.http``."""

    def __init__(self, config: CallOut, *, agent: IAgent, clock: IReactorTime, unix_time: Callable[[], float]) -> None:
        setting = f"auth.http {config.name!r}"
        check_issuer_patterns(config, setting)
        self.name = config.name
        self._config = config
        self._unix_time = unix_time
        self._endpoint = HttpEndpoint(config, setting, agent, clock)

    @property
    def pending(self) -> int:
        """The number of requests in flight."""
        return self._endpoint.pending

    @property
    def failures(self) -> int:
        """The number of requests that got no usable response."""
        return self._endpoint.failures

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Send ``hello`` to the webhook."""
        if self.pending >= self._config.pending_max:
            raise AuthUnavailable("too many logins at once (auth.pending_max); try again")
        is_login = hello.is_login if isinstance(hello, Decoy) else not isinstance(hello, TokenCheck)
        header_source = peer if is_login else None
        return self._request_identity(hello, self._encode_request(hello, peer), header_source, self._realm_header(peer))

    def _realm_header(self, peer: IPeer) -> str:
        """Return the value of ``X-Relay-Realm``. relay's format has none, because its response chooses the realm."""
        return ""

    async def _request_identity(self, hello: Hello, body: bytes, peer: IPeer | None, realm: str) -> Identity:
        try:
            return await self._endpoint.post(body, peer, self._decode_response, realm=realm)
        except Unavailable:
            raise AuthUnavailable() from None
        except Unauthenticated as error:
            raise type(error)(mask_values(str(error), hello.password, hello.token)) from None

    def _encode_request(self, hello: Hello, peer: IPeer) -> bytes:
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
        return msgspec.json.encode(request)

    def _decode_response(self, status: int, body: bytes) -> Identity:
        if status in REJECTION_STATUSES:
            raise Unauthenticated(rejection_reason(body))
        if status != 200:
            raise ValueError(f"status {status}")
        return self._build_identity(msgspec.json.decode(body, type=Grant))

    def _build_identity(self, grant: Grant) -> Identity:
        identity = identity_of(
            grant,
            method=self.name,
            permit=default_permit(self._config, grant.user),
            authrole=default_authrole(self._config, grant.user),
            expires_at=None if grant.expires_in_s is None else self._unix_time() + grant.expires_in_s,
            user_subscriptions=self._config.subscriptions,
        )
        return attrs.evolve(identity, expires_in=True)


class ForeignCallOutAuthenticator(CallOutAuthenticator):
    """An auth webhook in another server's format. It decides from the forwarded headers and the client's data."""

    def __init__(
        self,
        config: CallOut,
        hook_format: HookFormat,
        *,
        agent: IAgent,
        clock: IReactorTime,
        unix_time: Callable[[], float],
        listeners: Sequence[Listener] = (),
    ) -> None:
        super().__init__(config, agent=agent, clock=clock, unix_time=unix_time)
        self._format = hook_format
        self._realms = {listener.label: listener.realm for listener in listeners}

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Send ``hello`` to the webhook, unless it has a token or password, for which the format has no place."""
        if hello.token or hello.password:
            return None
        return super().authenticate(hello, peer)

    def _realm_header(self, peer: IPeer) -> str:
        """Return the realm that the session will have, which is always the listener's."""
        return self._realms.get(peer.listener, "default")

    def _encode_request(self, hello: Hello, peer: IPeer) -> bytes:
        request = HookRequest(
            event="login",
            name=hello.client,
            user="",
            realm=hello.realm,
            session=reserved_id_of(hello) or str(uuid4()),  # The application may expect a unique ID.
            address=peer.address,
            transport=peer.transport,
            dialect=peer.dialect,
            body=msgspec.UNSET if hello.info is None else msgspec.Raw(msgspec.json.encode(hello.info)),
        )
        return self._format.encode_request(request)

    def _decode_response(self, status: int, body: bytes) -> Identity:
        response = self._format.decode_response("login", status, body, self._unix_time())
        self._endpoint.warn_of_ignored_fields(response)
        if response.user is None:
            raise Declined("the application did not recognize the client")

        grant = Grant(
            response.user, subscriptions=response.subscriptions, expires_in_s=response.expires_in_s, meta=response.meta
        )
        data = None if response.body is msgspec.UNSET else msgspec.json.decode(response.body)
        return attrs.evolve(
            self._build_identity(grant),
            info=response.info,
            extra=data,
            subscription_expiries=response.subscription_expiries,
            subscription_details=response.subscription_details if isinstance(response, ForeignHookResponse) else None,
        )
