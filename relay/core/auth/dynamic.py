"""Dynamic authentication and authorization by client-provided procedures, compatible with Crossbar.io.

    login ─▶ authenticator(realm, authid, details) ─▶ role, or {role, authid, realm, extra, secret | ticket | …}
    each request ─▶ authorizer(session, uri, action, options) ─▶ bool, or {allow, disclose, cache}

The client that provides these procedures must log in by another configured method. If a procedure does not respond, the
login or request is rejected.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import attrs
import msgspec
from zope.interface import implementer

from relay import errors
from relay.config.auth import EVERYTHING, Auth, Procedures
from relay.core.auth.grant import Grant, check_permit, identity_of
from relay.core.auth.wamp import WampAuthenticator, WampCredentials, challenge_request, key_of
from relay.core.authorization import USER_KINDS, AccessRequest, requests_of
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.internal_session import SEQ, InternalSession
from relay.core.wamp.meta_objects import session_details, uri_and_match
from relay.dialects.challenge_auth import CRYPTOSIGN, SaltedPassword
from relay.dialects.wamp import payload
from relay.dialects.wamp.uris import EXACT, name_of
from relay.interfaces import IAuthenticator, IPeer
from relay.wire import kinds
from relay.wire.contracts import DISCLOSE
from relay.wire.handshake import Hello
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.session import Session

NAME: Final = "procedure"
TICKET: Final = "ticket"
WAMP_ACTIONS: Final = {"presence": "subscribe", "push": "call", "broadcast": "call"}
"""The actions that are sent to the authorizer under a WAMP name. All other actions keep their relay name."""


class Principal(msgspec.Struct):
    """The result of an authenticator procedure. A procedure may instead return just the role as a string."""

    role: str = ""
    authid: str | None = None
    realm: str | None = None
    extra: Any = None
    secret: str | None = None
    salt: str | None = None
    iterations: int = 1000
    keylen: int = 32
    ticket: str | None = None
    authorized_keys: tuple[str, ...] | None = None


class AuthorizerResult(msgspec.Struct):
    """The result of an authorizer procedure. A procedure may instead return just ``allow`` as a boolean."""

    allow: bool = False
    disclose: bool = False
    cache: bool = False


class ProcedureCaller:
    """Calls authenticator and authorizer procedures on behalf of the node."""

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._router = router

    async def call(self, settings: Procedures, procedure: str, args: list[Any], type_: Any) -> Any:
        """Call ``procedure`` with JSON arguments and convert its result to ``type_``.

        Raises:
            ApplicationError: If the procedure raised it.
            AuthUnavailable: If the call failed for another reason or the result is invalid.
        """
        body = b'{"args":%b,"kwargs":{}}' % msgspec.json.encode(args)
        request = Message(
            kinds.PULL,
            name_of(procedure),
            body,
            kinds.WAMP,
            0,
            SEQ,
            {kinds.DEADLINE_MS: int(settings.timeout_s * 1000)},
        )
        agent = InternalSession(self._hub, Identity("", settings.realm, permissions_for(EVERYTHING, ""), NAME))
        try:
            found = agent.request(self._router.procedures.pull, request)
            answer = found if isinstance(found, Message) else await found
            values = msgspec.json.decode(payload.unpack(self._hub.for_handler(answer))[0] or b"[null]")
            return msgspec.convert(values[0], type_)
        except errors.ApplicationError:
            raise
        except (errors.RelayError, msgspec.MsgspecError, IndexError) as error:
            raise errors.AuthUnavailable(f"{procedure} returned no usable response: {error}") from error


@implementer(IAuthenticator)
class ProcedureAuthenticator:
    """Authenticates ticket, password and challenge-response logins by calling a procedure."""

    name = NAME

    def __init__(self, settings: Procedures, caller: ProcedureCaller, unix_time: Callable[[], float]) -> None:
        for role in settings.roles:
            check_permit(role.permissions, f"auth.procedures.roles, {role.name!r}")
        self._settings = settings
        self._caller = caller
        self._roles = {role.name: role.permissions for role in settings.roles}
        self._signatures = WampAuthenticator((), unix_time)

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Authenticate ``hello`` by calling the procedure.

        Return None unless the hello requests a challenge-response method, or contains a user name and a ticket.
        """
        signed = challenge_request(hello)
        if signed is not None:
            return self._signed(hello, peer, *signed)
        ticket = hello.password or hello.token
        return self._ticket(hello, peer, ticket) if hello.user and ticket else None

    async def _signed(self, hello: Hello, peer: IPeer, method: str, extra: dict[str, Any]) -> Identity:
        found, identity = await self._principal(hello, peer, {"authmethod": method, "authextra": extra})
        salted = None
        if found.secret and found.salt:
            salted = SaltedPassword(found.iterations, found.keylen, found.salt, found.secret)
        keys = found.authorized_keys
        if keys is None and method == CRYPTOSIGN:
            keys = (key_of(extra),)  # the procedure has already approved this key
        known = WampCredentials(
            identity, found.secret or "", salted, None, frozenset(each.lower() for each in keys or ())
        )
        return await self._signatures.prove(method, known, hello.user, extra, peer)

    async def _ticket(self, hello: Hello, peer: IPeer, ticket: str) -> Identity:
        found, identity = await self._principal(hello, peer, {"authmethod": TICKET, "ticket": ticket})
        if found.ticket is not None and not hmac.compare_digest(found.ticket.encode(), ticket.encode()):
            raise errors.Unauthenticated("wrong ticket")
        return identity

    async def _principal(self, hello: Hello, peer: IPeer, details: dict[str, Any]) -> tuple[Principal, Identity]:
        """Call the authenticator procedure and build an identity from its result."""
        details["transport"] = {"type": peer.transport, "peer": peer.address}
        settings = self._settings
        args = [hello.realm or settings.realm, hello.user, details]
        try:
            found = await self._caller.call(settings, settings.authenticator, args, str | Principal)
        except errors.ApplicationError as error:
            raise errors.Unauthenticated(str(error)) from None
        principal = Principal(found) if isinstance(found, str) else found
        permissions = self._roles.get(principal.role, None if self._roles else EVERYTHING)
        if permissions is None:
            raise errors.Unauthenticated(f"there is no role {principal.role!r} (auth.procedures.roles)")
        user = principal.authid or hello.user
        try:
            identity = identity_of(Grant(user, principal.realm or hello.realm), method=NAME, permit=permissions)
        except errors.BadName as error:
            raise errors.Unauthenticated(f"{settings.authenticator}: {error}") from None
        return principal, attrs.evolve(identity, authrole=principal.role, extra=principal.extra)


def authorizer_for(auth: Auth, role: str) -> Procedures | None:
    """Return the settings of the authorizer that is responsible for sessions with ``role``, or None."""
    settings = auth.procedures
    return settings if settings is not None and settings.authorizer and role in settings.authorized_roles else None


class AuthorizerQuery(NamedTuple):
    """The arguments of a call to the authorizer procedure, apart from the session. Also used as the cache key."""

    uri: str
    action: str
    options: tuple[tuple[str, str], ...]


def install_authorizer(hub: Hub, router: Router) -> None:
    """Install the plugin that sends requests to the authorizer, unless it is already installed.

    The plugin picks up later configuration changes by itself.
    """
    if hub.authorizer is None:
        hub.authorizer = ProcedureAuthorizer(hub, ProcedureCaller(hub, router))
        hub.hooks.add(hub.authorizer)


class ProcedureAuthorizer:
    """A built-in plugin that holds each request until the authorizer procedure has approved all of its targets."""

    name = "authorizer"

    def __init__(self, hub: Hub, caller: ProcedureCaller) -> None:
        self._hub = hub
        self._caller = caller
        self._cache: WeakKeyDictionary[Session, tuple[Identity, dict[AuthorizerQuery, AuthorizerResult]]]
        self._cache = WeakKeyDictionary()

    def before_message(self, session: Session, message: Message) -> Message | Awaitable[Message] | None:
        """Authorize ``message`` if the session's role is in ``authorized_roles``. This is a plugin hook."""
        settings = authorizer_for(self._hub.config.auth, session.identity.known_as)
        if settings is None:
            return None
        queries = [_query(each, message) for each in requests_of(session, message)]
        if not queries:
            return None
        cached = self._cached(session)
        if not all(each in cached for each in queries):
            return self._authorize_all(settings, session, message, queries)
        for query in queries:
            _apply_result(cached[query], query, session, message)
        return message

    async def approve(self, session: Session, request: AccessRequest) -> None:
        """Ask the authorizer to approve a request, and raise ``RelayError`` if it does not.

        The request passes unchecked if no authorizer is responsible for the session.
        """
        settings = authorizer_for(self._hub.config.auth, session.identity.known_as)
        if settings is not None:
            query = _query(request, None)
            _check_result(await self._call_authorizer(settings, session, query), query)

    def _cached(self, session: Session) -> dict[AuthorizerQuery, AuthorizerResult]:
        """Return the session's cached results. They are discarded when its identity changes."""
        entry = self._cache.get(session)
        if entry is None or entry[0] is not session.identity:
            entry = self._cache[session] = (session.identity, {})
        return entry[1]

    async def _authorize_all(
        self, settings: Procedures, session: Session, message: Message, queries: list[AuthorizerQuery]
    ) -> Message:
        for query in queries:
            _apply_result(await self._call_authorizer(settings, session, query), query, session, message)
        return message

    async def _call_authorizer(
        self, settings: Procedures, session: Session, query: AuthorizerQuery
    ) -> AuthorizerResult:
        cached = self._cached(session)
        if query in cached:
            return cached[query]
        details = session_details(session) | {"realm": session.realm.name}
        args = [details, query.uri, query.action, dict(query.options)]
        try:
            found = await self._caller.call(settings, settings.authorizer, args, bool | AuthorizerResult)
        except errors.ApplicationError as error:
            raise errors.Denied(str(error)) from None
        result = AuthorizerResult(found) if isinstance(found, bool) else found
        if result.cache:
            if len(cached) >= settings.cached_max:
                cached.clear()
            cached[query] = result
        return result


def _query(request: AccessRequest, message: Message | None) -> AuthorizerQuery:
    """Convert a request to the arguments that a WAMP authorizer expects.

    WAMP only has channels and procedures. Any other target is also passed as an option, such as ``queue: NAME``.
    """
    action, kind, name = request
    options = () if kind in ("channel", "procedure") else ((kind, name),)
    wamp_action = WAMP_ACTIONS.get(action, action)
    if kind in USER_KINDS:
        if message is None or action not in ("push", "call"):
            return AuthorizerQuery(name, wamp_action, options)
        name = message.name  # the receiver chooses its handler by this name
    # Only subscriptions and registrations are narrowed by a prefix. The field is True for a Centrifuge token.
    pattern_info = None
    if message is not None and message.kind in (kinds.SUBSCRIBE, kinds.REGISTER):
        pattern_info = message.get(kinds.BEYOND)
    match, uri = uri_and_match(name.removeprefix("$"), pattern_info if isinstance(pattern_info, str) else "")
    return AuthorizerQuery(uri, wamp_action, options if match == EXACT else (*options, ("match", match)))


def _check_result(result: AuthorizerResult, query: AuthorizerQuery) -> None:
    if not result.allow:
        raise errors.Denied(f"the authorizer does not allow {query.action} of {query.uri}")


def _apply_result(result: AuthorizerResult, query: AuthorizerQuery, session: Session, message: Message) -> None:
    """Raise ``Denied`` if the authorizer refused.

    If the authorizer's result has ``disclose`` set, mark the message so that its receivers learn who sent it.
    """
    _check_result(result, query)
    if result.disclose and message.kind in (kinds.PUBLISH, kinds.PULL):
        fields = message.fields or {}
        metadata = fields.get(kinds.METADATA, {}) | {DISCLOSE: session.identity.known_as}
        message.fields = fields | {kinds.METADATA: metadata}
