"""Authenticates requests to the HTTP and gRPC admin APIs.

A request is identified by one of the following:

- An API key (``Authorization: Bearer KEY``) whose SHA-256 hash is in ``api.keys``. A key consists of 32 random bytes
  and cannot be guessed, so a fast hash is safe. A slow password hash would add to the cost of every request.
- A temporary key, which a browser stores instead of the real key. It has its own expiry time, and it also becomes
  invalid as soon as the original key or token is no longer valid. It ends with the number of the node that issued it,
  which verifies it for the other nodes unless they have a copy (see ``shared_logins``). Its login has an ID, which
  derived keys and tickets inherit. Signing out revokes that ID like a token's.
- A JSON Web Token, which is verified in the same way as a client's token. The ``role_claim`` setting of ``auth.jwt``
  names the claim that holds the role.
- A client certificate whose common name is in ``api.certificates``.
- The login of the application's own site, if that has given ``AdminResource`` a role. Nothing else counts then.
- The request's source address. A request from this host needs no credentials if ``api.this_machine`` grants it a role.

To slow down attempts to guess a key, the 401 response to an invalid key is delayed by one second. The number of
responses that can be delayed at one time is limited, so the delay costs the node almost nothing.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from hashlib import sha256
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

import attrs
import msgspec
from twisted.internet.defer import CancelledError

from relay.admin.dispatcher import Caller
from relay.admin.key_redemption import (
    REDEEM,
    KeyHolder,
    original_caller,
    redeem_at_issuer,
    seal_token,
)
from relay.admin.rest.csrf import is_cross_origin
from relay.admin.schema.base import Permission
from relay.admin.shared_logins import SharedLogins
from relay.config.api import Api, ApiCertificate, ApiKey, Role
from relay.config.auth import EVERYTHING, Permit
from relay.core.auth.grant import permit_from_lists
from relay.core.auth.sources import source_name
from relay.core.auth.verification import IdentifyToken, Purpose, verify_bearer_token
from relay.core.identity import Identity, UnverifiedToken
from relay.core.internode.interfaces import PeerRequests
from relay.core.permissions import Permissions, backend_permissions
from relay.core.sessions.internal_session import METHOD
from relay.errors import AuthUnavailable, Expired, RelayError, Unauthenticated, Unavailable
from relay.http.message import HttpError, SiteLogin
from relay.http.origin import allows, same_host
from relay.http.request import Request
from relay.util.coroutines import start_coroutine
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire.names import EVERY_REALM
from relay.wire.trace_context import fields_of_headers

PREFIX: Final = "relay_"
"""The prefix of every key, so that secret scanners can recognize leaked keys."""
KEY_BYTES: Final = 32
LOGIN_ID_BYTES: Final = 12
WRONG_KEY_DELAY_S: Final = 1.0
WRONG_KEYS_MAX: Final = 100
"""The maximum number of 401 responses delayed at one time. Further invalid keys get an immediate 429."""
THIS_MACHINE: Final = b"this machine"
"""The ``Caller.source`` of local requests without credentials."""
TOKEN_DOTS: Final = 2
"""The number of dots in a JSON Web Token. API keys contain none."""
TICKET_INVALID: Final = "the ticket has expired or was already used; get a new one with POST /api/v1/ticket"
UNKNOWN_KEY: Final = "unknown API key (api.keys)"
TICKET: Final = "ticket"
"""The query parameter that carries a single-use key."""
_TICKET_PATTERN: Final = re.compile(rf"(?:^|&){TICKET}=({PREFIX}[\w-]+)(?:&|$)")
_ISSUER_PATTERN: Final = re.compile(rf"{PREFIX}[\w-]{{43}}-([0-9a-f]{{1,16}})".encode())
SOURCE: Final = "api"
"""The prefix of ``Identity.source`` for sessions that were opened with an API key or certificate."""
LOGIN_ID_PREFIX: Final = "api-login."
SIGNED_OUT: Final = "the login has been signed out"
KEY_REVOKED: Final = "the API key was changed or removed (api.keys)"
STREAM_CHECK_S: Final = 1.0
"""How often the credentials of an idle stream are checked."""
CHALLENGE: Final = [(b"WWW-Authenticate", b'Bearer realm="relay"')]

PERMISSIONS: Final[dict[Role, frozenset[Permission]]] = {
    "read": frozenset(("read",)),
    "publish": frozenset(("publish",)),
    "operate": frozenset(("read", "publish", "operate")),
    "admin": frozenset(("read", "publish", "operate", "admin")),
}


def hash_of(key: str) -> str:
    """Return the hash of ``key`` in the format stored in the configuration."""
    return f"sha256${sha256(key.encode()).hexdigest()}"


@attrs.frozen
class TemporaryKey:
    """A key issued at run time and held only in memory.

    Attributes:
        expiry_timer: The timer that expires the key.
        single_use: Whether the key is a ticket, valid for a single request.
        sealed_token: The caller's token, if it has one, encrypted for other nodes.
    """

    caller: Caller
    expiry_timer: TimerCall
    single_use: bool
    sealed_token: bytes = attrs.field(repr=False)

    def describe_holder(self) -> KeyHolder | None:
        """Describe the caller for another node, or return None if the key is valid only on this one."""
        caller = self.caller
        # The start-up link has no credential from which the other node could derive its permissions.
        if not (caller.source or caller.token):
            return None
        return KeyHolder(
            caller.name, caller.source, caller.expires_at, caller.realm, self.sealed_token, caller.login_id
        )


def reject_token(token: str, realm: str) -> Identity:
    """Reject every token. This is the token verifier of a node with no JWT issuers."""
    raise Unauthenticated(UNKNOWN_KEY)


class ApiKeyAuthenticator:
    """Identifies the caller of an HTTP or gRPC request.

    Args:
        unconfigured: Whether the node was started without a configuration file.
        on_rejected: Called with the client's address and the reason whenever a key is rejected.
        identify: Verifies a JSON Web Token and returns its identity, or raises ``RelayError``. Its second argument is
            the realm for a token that names none.
        wall: Returns the Unix time in seconds.
        peer_requests: Reaches the other nodes, if there are any.
        is_revoked: Returns whether a login's ID has been revoked.
        await_revocations: Returns something to wait for if this process has just started, and may lack revocations.
        is_starting: Returns whether this process is still waiting to meet the others.
    """

    def __init__(
        self,
        config: Api,
        wheel: TimerWheel,
        unconfigured: bool = False,
        on_rejected: Callable[[str, str], object] = lambda address, reason: None,
        identify: IdentifyToken = reject_token,
        wall: Callable[[], float] = time.time,
        peer_requests: PeerRequests | None = None,
        is_revoked: Callable[[str], bool] = lambda login_id: False,
        await_revocations: Callable[[], Awaitable[None] | None] = lambda: None,
        is_starting: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_starting = is_starting
        self._is_revoked = is_revoked
        self._await_revocations = await_revocations
        self._peer_requests = peer_requests
        self._wall = wall
        self._verify_token = identify
        self._on_rejected = on_rejected
        self._wheel = wheel
        self._unconfigured = unconfigured
        self._delayed_rejections = 0
        self._issued: dict[bytes, TemporaryKey] = {}
        self._shared_logins: SharedLogins | None = None
        self.configure(config)
        if peer_requests is not None:
            self._shared_logins = SharedLogins(peer_requests, lambda: self._config, wheel, wall)
            peer_requests.register(REDEEM, tuple[bytes, bool], self._redeem_for_peer)

    def configure(self, config: Api) -> None:
        """Apply a new configuration. A temporary key gets the new permissions of the key for which it was issued."""
        self._config = config
        keys = [caller_for(f"key {key.name}", key, key.hash.encode()) for key in config.keys]
        certificates = [
            caller_for(f"certificate {certificate.name}", certificate, b"certificate " + certificate.name.encode())
            for certificate in config.certificates
        ]
        self._callers_by_source = {caller.source: caller for caller in (*keys, *certificates)}

        local_role = config.this_machine
        if local_role == "auto":
            local_role = "publish" if self._unconfigured else "nobody"
        self._local_role: Role | None = None if local_role == "nobody" else local_role
        if self._local_role is not None:
            self._callers_by_source[THIS_MACHINE] = Caller(
                name="a program", realm="default", permissions=PERMISSIONS[self._local_role], source=THIS_MACHINE
            )

        self._sources = {source_of(caller) for caller in self._callers_by_source.values()}

    def tick(self) -> None:
        """Copy the logins of nodes that have appeared. Call this every second."""
        if self._shared_logins is not None:
            self._shared_logins.fetch_missing()

    def issue_key(self, caller: Caller, lifetime_s: float | None = None, once: bool = False) -> str:
        """Issue a temporary key for ``caller``. All nodes accept it, but a ticket only while this one runs.

        Args:
            lifetime_s: The key's lifetime, by default ``api.login_s``. The key never outlives the caller's credentials.
            once: Make the key a ticket, which is valid for a single request. A ticket can be used to log in.
        """
        key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
        if self._peer_requests is not None:
            key += f"-{self._peer_requests.node:x}"
        key_hash = hash_of(key).encode()
        self._evict_oldest(caller, once)

        now = self._wall()
        lifetime_s = self._config.login_s if lifetime_s is None else lifetime_s
        if caller.expires_at is not None:
            lifetime_s = max(0.0, min(lifetime_s, caller.expires_at - now))
        if not once:  # a ticket's lifetime limits only when it can be used, not the stream that it opens
            login_id = caller.login_id or LOGIN_ID_PREFIX + secrets.token_urlsafe(LOGIN_ID_BYTES)
            caller = attrs.evolve(caller, expires_at=now + lifetime_s, login_id=login_id)

        expiry_timer = self._wheel.call_later(lifetime_s, lambda: self._issued.pop(key_hash))
        sealed_token = seal_token(caller.token, key.encode()) if caller.token else b""
        issued = self._issued[key_hash] = TemporaryKey(caller, expiry_timer, once, sealed_token)

        holder = None if once else issued.describe_holder()  # Copies of a ticket could each be used once.
        if holder is not None and self._shared_logins is not None:
            self._shared_logins.share(key_hash, holder)
        return key

    def _evict_oldest(self, caller: Caller, once: bool) -> None:
        """Evict the oldest temporary key if there are too many.

        The caller's own keys are evicted first. Tickets (single-use keys) and login keys are counted separately.
        Otherwise, anyone with a client token could log an operator out by requesting many tickets.
        """
        if len(self._issued) < self._config.logins_max:
            return
        same_kind = [key_hash for key_hash, issued in self._issued.items() if issued.single_use == once]
        while len(same_kind) >= self._config.logins_max:
            own_keys = (key_hash for key_hash in same_kind if self._issued[key_hash].caller.name == caller.name)
            oldest = next(own_keys, same_kind[0])
            same_kind.remove(oldest)
            self._issued.pop(oldest).expiry_timer.cancel()
            if not once and self._shared_logins is not None:
                self._shared_logins.withdraw(oldest)

    def login(self, caller: Caller, request: Request) -> str:
        """Return an expiring key for ``caller`` to store.

        If the caller authenticated with a temporary key, return that same key, so that logging in again cannot extend
        its lifetime. For a site's login, return "", because a key would outlast its logout.
        """
        if request.client.site_login is not None:
            return ""
        _, credential = _split_authorization(request.get(b"authorization") or b"")
        is_temporary = _hash_of_bytes(credential) in self._issued
        return credential.decode("latin-1") if is_temporary else self.issue_key(caller)

    def _identify_by_temporary_key(
        self, key: bytes, address: str, client: bool, tickets_only: bool = False
    ) -> Caller | Awaitable[Caller] | None:
        """Identify the holder of a temporary key, with the current permissions of the original credential."""
        key_hash = _hash_of_bytes(key)
        issued = self._redeem(key_hash, tickets_only)
        if issued is not None:
            return self._refresh_caller(issued.caller, address, client)

        match = _ISSUER_PATTERN.fullmatch(key)
        if match is None or self._peer_requests is None:
            return None
        response = self._find_remote_holder(int(match[1], 16), key, key_hash, tickets_only)
        return self._identify_remote_holder(response, address, client, TICKET_INVALID if tickets_only else UNKNOWN_KEY)

    async def _find_remote_holder(self, issuer: int, key: bytes, key_hash: bytes, tickets_only: bool) -> Caller | None:
        """Return the caller for whom another process, or an earlier run of this one, issued ``key``."""
        requests = self._peer_requests
        logins = self._shared_logins
        assert requests is not None and logins is not None
        holder = None if tickets_only else logins.get(key_hash)
        if holder is not None:
            return original_caller(holder, key)
        if self._is_starting():  # Those that it has met so far may not know the key.
            raise Unavailable("this node is starting")

        caller = None
        if issuer in requests.peers():
            caller = await redeem_at_issuer(requests, issuer, key, key_hash, tickets_only)
        if caller is not None or tickets_only:
            return caller
        return original_caller(await logins.search(key_hash), key)

    async def _identify_remote_holder(
        self, response: Awaitable[Caller | None], address: str, client: bool, rejection: str
    ) -> Caller:
        try:
            original = await response
            pending = None if original is None else self._await_revocations()
            if pending is not None:
                await pending
        except RelayError as error:
            reason = f"the other nodes cannot verify the key: {error}; try again"
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, reason) from None
        if original is None:
            return await self._refuse(address, rejection)

        result = self._refresh_caller(original, address, client)
        return result if isinstance(result, Caller) else await result

    def _redeem_for_peer(self, request: tuple[bytes, bool]) -> KeyHolder | None:
        issued = self._redeem(*request)
        return None if issued is None else issued.describe_holder()

    def _redeem(self, key_hash: bytes, tickets_only: bool) -> TemporaryKey | None:
        """Look up a key that this node issued, and delete it if it is a ticket."""
        issued = self._issued.get(key_hash)
        if issued is None or (tickets_only and not issued.single_use):
            return None
        if issued.single_use:
            issued.expiry_timer.cancel()
            del self._issued[key_hash]
        return issued

    def _refresh_caller(self, original: Caller, address: str, client: bool) -> Caller | Awaitable[Caller]:
        """Identify a caller again by its original credential."""
        if self._is_signed_out(original):
            return self._refuse(address, SIGNED_OUT)
        if original.token:
            return self._refresh_token_holder(original, address, client)

        current = self._callers_by_source.get(original.source) if original.source else original
        if current is None:
            return self._refuse(address, KEY_REVOKED)
        return attrs.evolve(current, address=address, expires_at=original.expires_at, login_id=original.login_id)

    async def _refresh_token_holder(self, original: Caller, address: str, client: bool) -> Caller:
        current = await self._identify_by_token(original.token, original.realm, address, client, original.expires_at)
        return attrs.evolve(current, login_id=original.login_id)

    def _is_signed_out(self, caller: Caller) -> bool:
        return bool(caller.login_id) and self._is_revoked(caller.login_id)

    def review(self, identity: Identity) -> Identity:
        """Check an identity that ``session_identity`` created.

        Raises ``Unauthenticated`` if its API key has since been changed or removed.
        """
        if identity.source not in self._sources:
            raise Unauthenticated(KEY_REVOKED)
        return identity

    async def while_valid[T](self, caller: Caller, replies: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Yield from ``replies`` for as long as the caller's credentials are valid.

        When the credentials become invalid, raise a ``RelayError`` that says why.
        """
        async with aclosing(replies):
            while True:
                try:
                    reply = await self._next_while_valid(caller, replies)
                except StopAsyncIteration:
                    return
                await self._revalidate(caller)
                yield reply

    async def _next_while_valid[T](self, caller: Caller, replies: AsyncGenerator[T]) -> T:
        """Wait for the next reply, checking the caller's credentials at intervals."""

        async def next_reply() -> T:
            return await anext(replies)

        async def watch() -> None:
            try:
                while True:
                    await self._wheel.sleep(STREAM_CHECK_S)
                    await self._revalidate(caller)
            except RelayError as error:
                auth_errors.append(error)
                pending_reply.cancel()

        auth_errors: list[RelayError] = []
        pending_reply = start_coroutine(next_reply())
        watcher = start_coroutine(watch()).addErrback(lambda failure: failure.trap(CancelledError))
        try:
            return await pending_reply
        except CancelledError:
            if auth_errors:
                raise auth_errors[0] from None
            raise
        finally:
            if not auth_errors:
                watcher.cancel()

    async def _revalidate(self, caller: Caller) -> None:
        """Raise ``RelayError`` unless the caller's credentials still give it the same access."""
        if self._is_signed_out(caller):
            raise Unauthenticated(SIGNED_OUT)
        if caller.token:
            verified = await verify_bearer_token(self._verify_token, caller.token, caller.realm)
            identity = verified.identity_for(Purpose.HTTP_API)
            if (
                _permissions_of(identity) != caller.permissions
                or identity.permissions.permit != caller.name_permissions.permit
            ):
                raise Unauthenticated("the token's role or permissions have changed (auth.jwt)")
        elif caller.source and source_of(caller) not in self._sources:
            raise Unauthenticated(KEY_REVOKED)
        if caller.expires_at is not None and self._wall() >= caller.expires_at:
            raise Expired("the login has expired (api.login_s)")

    def identify_subscriber(
        self, request: Request
    ) -> Identity | UnverifiedToken | Awaitable[Identity | UnverifiedToken]:
        """Authenticate a request that subscribes to channels through ``/events``.

        Returns:
            One of three values, depending on who sent the request. For an API caller with the ``read`` permission, the
            result is an ``Identity``. For an ordinary client, it is the client's token, which has not been verified
            yet. For an anonymous client, that token is "".

        Raises:
            HttpError: If the key is invalid or lacks the permission.
        """
        scheme, key = _split_authorization(request.get(b"authorization") or b"")
        if scheme == b"bearer" and key.count(b".") == TOKEN_DOTS:
            return UnverifiedToken(key.decode("ascii", "replace"))
        if scheme or TICKET in request.query:
            result = self.identify_caller(request, client=True)
            return _as_subscriber(result) if isinstance(result, Caller) else self._await_subscriber(result)

        caller = self._identify_by_certificate(request) if request.client.certificate else None
        if caller is None and request.caller.local:
            caller = self._callers_by_source.get(THIS_MACHINE)
        if caller is None or "read" not in caller.permissions:
            return UnverifiedToken()
        return _as_subscriber(caller)

    async def _await_subscriber(self, pending_caller: Awaitable[Caller]) -> Identity | UnverifiedToken:
        return _as_subscriber(await pending_caller)

    def cached_caller(self, request: Request) -> Caller | None:
        """Return the result of ``identify_caller`` if the connection's previous request has already determined it."""
        callers_when_cached, caller = request.head_cache.authenticated
        return caller if callers_when_cached is self._callers_by_source else None

    def cached_backend_caller(self, request: Request) -> Caller | None:
        """Like ``cached_caller``, for ``identify_backend_caller``."""
        callers_when_cached, caller = request.head_cache.authenticated_backend
        return caller if callers_when_cached is self._callers_by_source else None

    def identify_caller(self, request: Request, client: bool = False) -> Caller | Awaitable[Caller]:
        """Identify the caller of ``request``.

        Args:
            client: Also accept a client token that has no API role.

        Raises:
            HttpError: If authentication fails. For an invalid key, the error is delayed.
        """
        site_login = request.client.site_login
        if site_login is not None:
            return self._identify_by_site_login(site_login, request)

        cached_caller = self.cached_caller(request)
        if cached_caller is not None:
            return cached_caller

        authorization = request.get(b"authorization")
        if authorization is None:
            return self._identify_without_key(request, client)

        scheme, key = _split_authorization(authorization)
        key_hash = _hash_of_bytes(key)
        key_holder = self._callers_by_source.get(key_hash)
        if key_holder is not None and scheme == b"bearer":
            return self._cache_caller(request, key_holder)

        address = request.caller.address
        if scheme != b"bearer":
            return self._refuse(address)
        if key.count(b".") == TOKEN_DOTS:
            return self._identify_by_token(key.decode("ascii", "replace"), request.client.realm, address, client)
        return self._identify_by_temporary_key(key, address, client) or self._refuse(address)

    def identify_backend_caller(self, request: Request) -> Caller | Awaitable[Caller]:
        """Identify the caller of a request that may come from a client library for Centrifugo's API.

        The key may be in ``X-API-Key``, ``Authorization: apikey`` or the ``api_key`` query parameter. If none of these
        is present, the request is authenticated in the usual way, by ``self.caller``.
        """
        cached_caller = self.cached_backend_caller(request)
        if cached_caller is not None:
            return cached_caller

        scheme, key = _split_authorization(request.get(b"authorization") or b"")
        if scheme != b"apikey":
            key = request.get(b"x-api-key") or b""
            if not key and "api_key=" in request.query:
                key = dict(parse_qsl(request.query)).get("api_key", "").encode()
        if not key:
            result = self.identify_caller(request)
            request.head_cache.authenticated_backend = request.head_cache.authenticated
            return result

        key_holder = self._callers_by_source.get(_hash_of_bytes(key))
        if key_holder is None:
            return self._refuse(request.caller.address)
        caller = attrs.evolve(key_holder, address=request.caller.address)
        request.head_cache.authenticated_backend = self._callers_by_source, caller
        return caller

    async def _identify_by_token(
        self, token: str, realm: str, address: str, client: bool, until: float | None = None
    ) -> Caller:
        """Identify a caller by a client token that carries an API role.

        If ``until`` is given, the caller's access expires at that time instead of at the token's expiry time.
        """
        try:
            verified = await verify_bearer_token(self._verify_token, token, realm)
            identity = verified.identity_for(Purpose.HTTP_API)
        except (AuthUnavailable, Unavailable) as error:
            # The token may be valid, so this does not count as a failed attempt.
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, str(error)) from None
        except RelayError as error:
            return await self._refuse(address, str(error))

        permissions = _permissions_of(identity)
        if not permissions and not client:
            reason = "the token has no API role (role_claim of auth.jwt); it needs read, publish, operate or admin"
            raise HttpError(HTTPStatus.FORBIDDEN, reason)

        name = f"{identity.user} (token {identity.token_id or 'without jti'})"
        return Caller(
            name=name,
            address=address,
            realm=identity.realm,
            permissions=permissions,
            name_permissions=identity.permissions,
            token=token,
            expires_at=identity.expires_at if until is None else until,
        )

    def _identify_by_site_login(self, login: SiteLogin, request: Request) -> Caller:
        """Identify the user of the application's site, whose browser also sends the login for other sites' pages."""
        origin = request.all(b"origin").decode("latin-1")
        host = request.all(b"host").decode("latin-1")
        if is_cross_origin(request) or not allows((), origin, host):
            reason = "the site's login is not accepted from a page of another origin; a proxy must keep the Host header"
            self._on_rejected(request.caller.address, reason)
            raise HttpError(HTTPStatus.FORBIDDEN, reason)

        return attrs.evolve(
            _caller_with_role(f"{login.user} (site login)", login.role, login.realm),
            address=request.caller.address,
            expires_at=self._wall() + self._config.login_s,  # The site checks a stream only when it begins.
        )

    def _identify_by_certificate(self, request: Request) -> Caller | None:
        """Identify a caller by its client certificate.

        Browsers also send the certificate with requests made by other sites, so cross-origin requests are rejected.
        """
        caller = self._callers_by_source.get(b"certificate " + request.client.certificate.encode())
        if caller is None:
            return None

        origin = request.all(b"origin").decode("latin-1")
        host = request.all(b"host").decode("latin-1")
        is_same_origin = same_host(origin, host) if origin else not is_cross_origin(request)
        if not is_same_origin:
            return None
        return attrs.evolve(caller, address=request.caller.address)

    def _identify_without_key(self, request: Request, client: bool) -> Caller | Awaitable[Caller]:
        peer = request.caller
        ticket = _TICKET_PATTERN.search(request.query) if TICKET in request.query else None
        if ticket is not None:
            ticket_holder = self._identify_by_temporary_key(ticket[1].encode(), peer.address, client, tickets_only=True)
            return ticket_holder or self._refuse(peer.address, TICKET_INVALID)

        certificate_holder = self._identify_by_certificate(request) if request.client.certificate else None
        if certificate_holder is not None:
            return certificate_holder

        if self._local_role is None or not peer.local:
            reason = "an API key is needed (Authorization: Bearer KEY); create one with `relay key api`"
            if peer.local:
                reason += ". To allow local programs without a key, set api.this_machine"
            raise HttpError(HTTPStatus.UNAUTHORIZED, reason, CHALLENGE)
        return self._cache_caller(request, self._callers_by_source[THIS_MACHINE])

    def _cache_caller(self, request: Request, configured: Caller) -> Caller:
        """Cache the caller on the connection, for later requests that have the same credentials and origin.

        The cached value is discarded when the configured keys change.
        """
        caller = attrs.evolve(configured, address=request.caller.address)
        request.head_cache.authenticated = self._callers_by_source, caller
        return caller

    async def _refuse(self, address: str, reason: str = UNKNOWN_KEY) -> Caller:
        """Reject an invalid key after a delay."""
        self._on_rejected(address, reason)
        if self._delayed_rejections >= WRONG_KEYS_MAX:
            raise HttpError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "too many requests with invalid API keys; try again in a second",
                [(b"Retry-After", b"1")],
            )

        self._delayed_rejections += 1
        try:
            await self._wheel.sleep(WRONG_KEY_DELAY_S)
        finally:
            self._delayed_rejections -= 1
        raise HttpError(HTTPStatus.UNAUTHORIZED, reason, CHALLENGE)


def with_trace_context(caller: Caller, request: Request) -> Caller:
    """Return ``caller`` with the W3C trace context of ``request``, if it has one."""
    if request.get(b"traceparent") is None:
        return caller
    trace = fields_of_headers(request.all(b"traceparent"), request.all(b"tracestate"))
    return attrs.evolve(caller, trace=trace)


def _as_subscriber(caller: Caller) -> Identity | UnverifiedToken:
    """Return the client token of a caller that subscribes through ``/events``, or an ``Identity`` if it has no token.

    Raises ``HttpError`` if a caller without a token lacks the ``read`` permission.
    """
    if caller.token:
        # The core verifies it again, because it may have been revoked since.
        return UnverifiedToken(caller.token, caller.login_id)
    if "read" not in caller.permissions:
        reason = f"{caller.name} may not read: /events needs a key with the role read, operate or admin"
        raise HttpError(HTTPStatus.FORBIDDEN, reason)
    return stream_identity(caller, caller.name_permissions.permit)


def stream_identity(caller: Caller, permit: Permit) -> Identity:
    """Build the identity of the session that feeds an API caller's event stream.

    The caller cannot send anything through it, so it is a helper session, unless the key gives it an ``authrole``.
    """
    return attrs.evolve(session_identity(caller, "", permit), is_helper=not caller.authrole)


def session_identity(caller: Caller, user: str, permit: Permit) -> Identity:
    """Build the identity for a session that an API caller opens.

    The session ends when the caller's key is changed or removed, or when its login expires or is signed out.
    """
    return Identity(
        user,
        caller.realm or "default",
        backend_permissions(permit, user),
        METHOD,
        expires_at=caller.expires_at,
        token_id=caller.login_id,
        source=source_of(caller) if caller.source else "",
        authrole=caller.authrole,
    )


def source_of(caller: Caller) -> str:
    """Return an identifier for the caller's key or certificate.

    The identifier changes whenever the caller's realm, permissions, confinement or ``authrole`` change.
    """
    # Stored by relay 1.0: a session's identifier has no ``enqueue``, which a key has for the same names as ``push``.
    permit = msgspec.structs.replace(caller.name_permissions.permit, enqueue=msgspec.UNSET)
    # Below the role ``admin``, a key for all realms differs from one with ``realm: ""``.
    configured_realm = EVERY_REALM if caller.reach == "all" and "admin" not in caller.permissions else caller.realm
    parts = [caller.source, configured_realm, sorted(caller.permissions), permit]
    if caller.authrole:  # Stored by relay 0.4: a session's identifier has no place for an empty one.
        parts.append(caller.authrole)
    if caller.is_confined:
        parts.append({"confined": True})
    return source_name(SOURCE, *parts)


def _permissions_of(identity: Identity) -> frozenset[Permission]:
    """Return the API permissions of a token's role, or an empty set if the role is not an API role.

    The role comes from a token claim and may be of any type, including an unhashable one. It is therefore compared with
    each known role instead of being looked up in a dict.
    """
    for role, permissions in PERMISSIONS.items():
        if role == identity.role:
            return permissions
    return frozenset()


def caller_for(name: str, config: ApiKey | ApiCertificate, source: bytes) -> Caller:
    """Build the caller for an API key or certificate in the configuration."""
    caller = _caller_with_role(name, config.role, config.realm)
    return attrs.evolve(
        caller,
        name_permissions=Permissions(_permit_for_names(config.names)),
        may_log_out=isinstance(config, ApiKey) and config.may_log_out,
        source=source,
        authrole=config.authrole,
        is_confined=config.role == "admin" and bool(caller.realm),
    )


def _caller_with_role(name: str, role: Role, realm: str) -> Caller:
    """Build a caller from the operator's settings. Only there does ``*`` stand for all realms, never in a token."""
    if realm == EVERY_REALM:
        return Caller(name=name, permissions=PERMISSIONS[role], reach="all")
    return Caller(name=name, permissions=PERMISSIONS[role], realm=realm)


def _split_authorization(authorization: bytes) -> tuple[bytes, bytes]:
    """Split an ``Authorization`` header into its lower-cased scheme and its key."""
    scheme, _, key = authorization.partition(b" ")
    return scheme.lower(), key.strip()


def _hash_of_bytes(key: bytes) -> bytes:
    """Hash a key from a request, like ``hash_of`` but in bytes."""
    return b"sha256$" + sha256(key).hexdigest().encode()


def _permit_for_names(names: tuple[str, ...]) -> Permit:
    """Return permissions that allow an API key every action on ``names``."""
    if "**" in names:
        return EVERYTHING
    actions = ("publish", "push", "enqueue", "call", "broadcast", "subscribe", "presence", "manage")
    return permit_from_lists(dict.fromkeys(actions, names))
