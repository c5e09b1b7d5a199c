"""Lets a WAMP client log in again with the cookie that it received when it last connected.

A cookie is sent in the response to the WebSocket upgrade, before the client has logged in, so it cannot contain the
login. Every connection gets a new random one instead, and the process remembers the identity once the login succeeds.
A cookie that somebody has planted in a browser is therefore never tied to that browser's login.

The browser has then already lost its previous cookie. Until a login succeeds on the new connection, the new cookie
therefore stands for the previous one, so that an interrupted or failed attempt does not log the user out.

A process that does not know a cookie asks the others. All the cookies that descend from one login share its token ID,
time and expiry, so that a logout or revocation ends them together. When clients are told to authenticate again, their
sessions may stay a little longer, so the cookies are not revoked; every process forgets them instead.

If a procedure has accepted the login, the token ID ends with a dot and a digest of that procedure's name and realm. Any
process can therefore tell that it has been replaced. Stored by relay 0.8: an ID without a digest.

A logout's revocation counts towards ``auth.revocations_max`` until the login would have expired.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

import attrs
import msgspec
from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import Logger

from relay.core.auth.dynamic import authenticator_of
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.sources import ANY_ROLE
from relay.core.auth.wamp import NAME as CONFIGURED_USER
from relay.core.auth.wamp import TICKET, wamp_hello_of
from relay.core.auth.wamp_logins import ANONYMOUS, record_wamp_login
from relay.core.identity import Identity
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.dialects.challenge_auth import AuthChallenge, is_token
from relay.dialects.wamp.errors import NO_AUTH_METHOD, LoginRefused
from relay.errors import AuthUnavailable, RelayError, Unauthenticated
from relay.util.bounded_table import BoundedTable
from relay.util.header_filter import forwarded_headers_of
from relay.wire.cookies import split_cookies

if TYPE_CHECKING:
    from relay.config.auth import Auth
    from relay.config.wamp import LoginCookie
    from relay.core.auth.revocation_sync import RevocationSync
    from relay.core.auth.verification import Identify
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer
    from relay.wire.handshake import Hello, WampHello

NAME: Final = "cookie"
TOKEN_PREFIX: Final = "cookie:"
LOOK_UP: Final = "cookies.look_up"
FORGET: Final = "cookies.forget"
FORGET_BATCH_SIZE: Final = 5000
"""The most token IDs in one request to forget logins."""
LOOK_UP_S: Final = 2.0
COOKIES_MAX: Final = 100_000
"""The most cookies that a process remembers. The client of a forgotten one has to log in by another method."""
REPLACEMENTS_MAX: Final = 4
"""How many replaced cookies a login follows. Each attempt shortens the way for the next."""
SWEEP_S: Final = 600.0
REVOKED_S_MIN: Final = 60
"""How long a logout is kept if its cookies have expired, so that it still reaches the sessions on other nodes."""

log = Logger()


class _Replaced(NamedTuple):
    key: str
    expires_at: float


class ForgottenLogins(msgspec.Struct, frozen=True):
    """Selects logins by their token IDs, by their user, or all of them. An empty ``realm`` means every realm."""

    token_ids: frozenset[str] = frozenset()
    realm: str = ""
    user: str = ""
    everybody: bool = False

    def includes(self, identity: Identity) -> bool:
        """Return whether the login that produced ``identity`` is selected."""
        if identity.token_id in self.token_ids:
            return True
        return self.realm in ("", identity.realm) and (self.everybody or self.user == identity.owner)


class CookieLogins:
    """Remembers logins by cookie, on the listeners that have ``wamp.cookie``."""

    def __init__(self, hub: Hub, sessions: SessionManager, revocations: RevocationSync) -> None:
        self._hub = hub
        self._sessions = sessions
        self._revocations = revocations
        self._identities: BoundedTable[str, Identity] = BoundedTable(COOKIES_MAX)
        self._previous_keys: BoundedTable[str, _Replaced] = BoundedTable(COOKIES_MAX)
        """For the cookies whose connections have not logged in, the cookies that they replaced."""
        self._pending = 0
        self._forget_count = 0
        self._next_sweep_s = 0.0

    def serve(self, requests: PeerRequests) -> None:
        """Answer the other processes' questions about cookies."""
        requests.register(LOOK_UP, str, self._record_of)
        requests.register(FORGET, ForgottenLogins, self._forget_here)

    def identify(self, hello: Hello, peer: IPeer, authenticate: Identify) -> Identity | Awaitable[Identity]:
        """Log the client in by its cookie if it offers that method, and otherwise with ``authenticate``."""
        wamp = wamp_hello_of(hello)
        settings = None if wamp is None else self._settings_for(peer)
        if wamp is None or settings is None:
            return authenticate(hello, peer)
        if self._pending >= self._hub.config.auth.pending_max:
            raise AuthUnavailable("too many logins at once (auth.pending_max); try again")
        return self._identify(hello, wamp, peer, settings, authenticate)

    def is_new_login(self, identity: Identity, peer: IPeer) -> bool:
        """Return whether ``identify`` has just made up the token ID of ``identity``, so that nobody has revoked it."""
        settings = self._settings_for(peer)
        if settings is None or identity.is_from_cookie:
            return False
        return self._identities.get(_key_of(_issued_cookie(peer), peer.listener)) is identity

    def cookie_replaced(self, listener: str, settings: LoginCookie, cookie_header: bytes, new_cookie: str) -> None:
        """Let a cookie that has just been issued stand for the one in the request's header, if there is one."""
        previous = _find_cookie(cookie_header, settings.name)
        if not previous:
            return
        expires_at = self._hub.unix_time() + settings.lifetime_s
        replaced = _Replaced(_key_of(previous, listener), expires_at)
        self._previous_keys[_key_of(new_cookie, listener)] = replaced

    def log_out(self, session: Session) -> None:
        """Revoke the login of a session that has asked for it, and close the other sessions of that login."""
        if session.identity.token_id.startswith(TOKEN_PREFIX):
            Deferred.fromCoroutine(self._revoke(session))

    async def forget(self, sessions: Iterable[Session], realm: str, user: str = "", everybody: bool = False) -> None:
        """Make every process forget the cookies of the logins of ``sessions``.

        With ``user`` or ``everybody``, this includes the logins in ``realm`` that have no session at present.
        """
        if not self._lifetimes_s():
            return
        if user or everybody:
            await self._forget_everywhere(ForgottenLogins(realm=realm, user=user, everybody=everybody))
            return
        token_ids = [session.identity.token_id for session in sessions]
        token_ids = [token_id for token_id in token_ids if token_id.startswith(TOKEN_PREFIX)]
        for start in range(0, len(token_ids), FORGET_BATCH_SIZE):
            await self._forget_everywhere(ForgottenLogins(frozenset(token_ids[start : start + FORGET_BATCH_SIZE])))

    async def _forget_everywhere(self, logins: ForgottenLogins) -> None:
        self._forget_here(logins)
        requests = self._hub.peer_requests
        if requests is None:
            return
        results = await requests.call_each(requests.peers(), FORGET, logins, None)
        for result in results:
            if isinstance(result, RelayError):
                log.warn("another process may still accept login cookies that have ended: {error}", error=str(result))

    def _forget_here(self, logins: ForgottenLogins) -> None:
        self._forget_count += 1
        self._identities.remove_where(logins.includes)

    def _lifetimes_s(self) -> list[float]:
        """Return the lifetime of the cookies of each listener that has any."""
        listeners = (*self._hub.config.listeners, *self._hub.config.standby_listeners)
        return [listener.wamp.cookie.lifetime_s for listener in listeners if listener.wamp.cookie is not None]

    def remove_expired(self, now_s: float) -> None:
        """Forget the cookies that have expired, if ``SWEEP_S`` have passed since that was last done."""
        if now_s < self._next_sweep_s:
            return
        self._next_sweep_s = now_s + SWEEP_S
        now = self._hub.unix_time()
        self._identities.remove_where(lambda identity: (identity.valid_until or 0) <= now)
        self._previous_keys.remove_where(lambda replaced: replaced.expires_at <= now)

    def _settings_for(self, peer: IPeer) -> LoginCookie | None:
        listeners = (*self._hub.config.listeners, *self._hub.config.standby_listeners)
        return next((listener.wamp.cookie for listener in listeners if listener.label == peer.listener), None)

    async def _identify(
        self, hello: Hello, wamp: WampHello, peer: IPeer, settings: LoginCookie, authenticate: Identify
    ) -> Identity:
        auth = self._hub.config.auth  # A reload may replace the authenticator while it is being asked.
        self._pending += 1
        try:
            identity = await self._recall(hello, wamp, peer, settings) if wamp.offers_cookie else None
            if identity is None:
                hello = await _with_credentials(hello, wamp, peer)
                result = authenticate(hello, peer)
                identity = result if isinstance(result, Identity) else await result
                identity = record_wamp_login(identity, hello, peer)
        finally:
            self._pending -= 1
        return self._remember(identity, hello, peer, settings, auth)

    async def _recall(self, hello: Hello, wamp: WampHello, peer: IPeer, settings: LoginCookie) -> Identity | None:
        """Return the identity of the client's cookie, or None if it has none that is valid for this login."""
        # A request that has failed the origin check has no cookies.
        cookie = _find_cookie(dict(forwarded_headers_of(peer)).get(b"cookie", b""), settings.name)
        if not cookie:
            return None
        forget_count = self._forget_count
        new_key = _key_of(_issued_cookie(peer), peer.listener)
        identity = await self._find_login(_key_of(cookie, peer.listener), new_key)
        if identity is None:
            return None
        if self._forget_count != forget_count:
            # The answer may describe a login that has been forgotten since, which the new cookie would bring back.
            raise AuthUnavailable("logins were ended while the cookie was checked; try again")
        # If the lifetime was shortened, logouts are no longer kept until the original expiry.
        expires_at = min(identity.valid_until or 0, (identity.authenticated_at or 0) + settings.lifetime_s)
        if expires_at <= self._hub.unix_time():
            return None
        _, _, digest = identity.token_id.partition(".")
        if digest and digest != _authenticator_digest(self._hub.config.auth, identity):
            return None

        requested_realm = hello.realm or (wamp.listener_realm if wamp.realm else "")
        if requested_realm not in ("", identity.realm) or wamp.authid not in ("", identity.user):
            return None
        try:
            return attrs.evolve(self._sessions.rights.revalidate(identity), method=NAME, is_from_cookie=True)
        except Unauthenticated:
            return None  # The client may still log in by its next method.

    async def _find_login(self, key: str, new_key: str) -> Identity | None:
        """Return the identity for a cookie's key, or for the earlier cookie that it stands for."""
        for _ in range(REPLACEMENTS_MAX):
            found = self._find_here(key) or await self._ask_other_processes(key)
            if not isinstance(found, str):
                return found
            key = found
            if new_key in self._previous_keys:
                self._previous_keys[new_key] = self._previous_keys[new_key]._replace(key=key)
        return None

    def _find_here(self, key: str) -> Identity | str | None:
        replaced = self._previous_keys.get(key)
        return self._identities.get(key) if replaced is None else replaced.key

    async def _ask_other_processes(self, key: str) -> Identity | str | None:
        requests = self._hub.peer_requests
        if requests is None:
            return None
        answer_type = IdentityRecord | str | None
        calls = [requests.call(process, LOOK_UP, key, answer_type, LOOK_UP_S) for process in requests.peers()]
        # A process that does not answer counts as one that does not know the cookie.
        results = await DeferredList(calls, consumeErrors=True)
        found = next((answer for succeeded, answer in results if succeeded and answer is not None), None)
        return found.identity() if isinstance(found, IdentityRecord) else found

    def _record_of(self, key: str) -> IdentityRecord | str | None:
        found = self._find_here(key)
        return IdentityRecord.of(found) if isinstance(found, Identity) else found

    def _remember(self, identity: Identity, hello: Hello, peer: IPeer, settings: LoginCookie, auth: Auth) -> Identity:
        """Tie the connection's new cookie to ``identity``. Return the identity with the login's token ID."""
        cookie = _issued_cookie(peer)
        if not cookie:
            return identity
        key = _key_of(cookie, peer.listener)
        if identity.user:  # Whoever has logged in now, the previous user must not come back.
            self._previous_keys.pop(key, None)
        if not identity.is_from_cookie:
            if not _may_remember(identity, hello, peer):
                return identity
            valid_until = min(self._hub.unix_time() + settings.lifetime_s, identity.expires_at or math.inf)
            token_id = TOKEN_PREFIX + os.urandom(16).hex()
            digest = _authenticator_digest(auth, identity)
            if digest:
                token_id += f".{digest}"
            identity = attrs.evolve(identity, token_id=token_id, valid_until=valid_until)

        self._identities[key] = identity
        return identity

    def _revocation_of(self, identity: Identity) -> Revocation:
        """Return the entry that ends a login.

        Logouts must not use up the space in which operators revoke tokens. Once half of it is taken, a logout therefore
        ends all of its user's logins, which takes one entry however often the user logs out.
        """
        revocations = self._revocations.revocations
        now = self._hub.unix_time()
        if revocations.token_count < self._hub.config.auth.revocations_max // 2:
            until = max(identity.valid_until or 0, now + REVOKED_S_MIN)
            return Revocation(realm=identity.realm, token=identity.token_id, until=math.ceil(until))

        return Revocation(
            realm=identity.realm,
            user=identity.owner,
            revoked_at=revocations.revocation_time(),
            until=math.ceil(now + max([REVOKED_S_MIN, *self._lifetimes_s()])),
        )

    async def _revoke(self, session: Session) -> None:
        identity = session.identity
        revocation = self._revocation_of(identity)
        for other in self._revocations.sessions_of(revocation.key):
            if other is not session:
                self._sessions.rights.close(other, "the user has logged out")

        try:
            try:
                await self._revocations.store(revocation)
            finally:
                failures = await self._revocations.confirm(revocation)
        except RelayError as error:
            # The list may be full, in which case the revocation does not apply here either.
            self._forget_here(ForgottenLogins(frozenset([identity.token_id])))
            log.error("the logout of {user} may be incomplete: {error}", user=identity.user, error=str(error))
            return
        if failures:
            log.warn("the logout of {user} has not reached every node yet", user=identity.user)


def _authenticator_digest(auth: Auth, identity: Identity) -> str:
    """Return a digest of the procedure that ``auth`` makes responsible for a login, or "" for other kinds of login."""
    if auth.procedures is None or identity.source_kind != ANY_ROLE:
        return ""
    encoded = msgspec.json.encode(authenticator_of(auth.procedures, identity))
    return hashlib.blake2b(encoded, digest_size=8).hexdigest()


def _may_remember(identity: Identity, hello: Hello, peer: IPeer) -> bool:
    """Return whether a user has logged in with a credential that does not end by itself.

    A token or an application's session has a lifetime of its own, which a cookie must not escape.
    """
    if identity.wamp_method == ANONYMOUS or not identity.user:
        return False
    if identity.token_id or identity.issued_at is not None:
        return False
    if identity.source_kind == CONFIGURED_USER:
        return True  # Its ticket is a password, whatever it looks like.
    if not identity.source_kind and identity.wamp_method != TICKET:
        # A plugin can check a secret by a challenge, as with WAMP-CRA. A plugin's transport has no such attribute.
        return getattr(peer, "has_answered_challenge", False) and not hello.token
    if identity.source_kind in ("http", ""):
        # Without a password, a webhook or plugin has recognized the client by a token, cookie or header.
        return identity.wamp_method == TICKET and bool(hello.password)
    return not hello.token


async def _with_credentials(hello: Hello, wamp: WampHello, peer: IPeer) -> Hello:
    """Return the hello for the client's next method. A ticket is requested only now that the cookie has failed."""
    if wamp.method == NAME:
        raise LoginRefused("there is no valid cookie; log in by another method", NO_AUTH_METHOD)
    if wamp.method != TICKET or not wamp.offers_cookie:
        return hello
    ticket = str(await peer.challenge(AuthChallenge(TICKET, {})))
    if is_token(ticket):
        return msgspec.structs.replace(hello, token=ticket)
    return msgspec.structs.replace(hello, user=wamp.authid, password=ticket)


def _issued_cookie(peer: IPeer) -> str:
    return getattr(peer, "issued_cookie", "")  # A plugin's transport has no such attribute.


def _find_cookie(header: bytes, name: str) -> str:
    """Return the value of a login cookie in a Cookie header, or "".

    A value ends with the name under which it was issued, and is valid only under that name. Under a former name, it is
    forwarded like any other cookie, so others may know it. Stored by relay 0.5: a value without a name.
    """
    for cookie in split_cookies(header):
        if cookie.name == name.encode():
            value = cookie.value.decode("latin-1")
            _, _, issued_name = value.partition(".")
            return value if issued_name in (name, "") else ""
    return ""


def _key_of(cookie: str, listener: str) -> str:
    """Return the key of a cookie on the client's listener. It does not reveal the cookie to other processes."""
    return hashlib.sha256(repr((listener, cookie)).encode()).hexdigest()
