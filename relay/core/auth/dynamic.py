"""Dynamic authentication and authorization by client-provided procedures, compatible with Crossbar.io.

    login ─▶ authenticator(realm, authid, details) ─▶ role, or {role, authid, realm, extra, secret | ticket | …}
    each request ─▶ authorizer(session, uri, action, options) ─▶ bool, or {allow, disclose, cache}

A role may have ``rules`` instead of an authorizer, which the node evaluates itself.

The client that provides these procedures must log in by another configured method. If a procedure does not respond, the
login or request is rejected.

A client that names no realm is described with ``auth.procedures.realm`` to the single ``authenticator``. Of the entries
in ``authenticators``, only one with its own ``realm`` receives relay's login cookie.

A client cannot evade ``disclose`` by dropping its user name with an empty ``bind``: the calls and publications that
would disclose it are then refused.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import attrs
import msgspec
from zope.interface import implementer

from relay import errors
from relay.config._procedures import MethodAuthenticator, UriRule
from relay.config.auth import EVERYTHING, Auth, Permit, Procedures, Role
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.grant import Declined, Grant, check_permit, identity_of
from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.principal import Principal
from relay.core.auth.uri_rules import find_denied_uri, find_rule
from relay.core.auth.wamp import TICKET, WampAuthenticator, challenge_request, public_key_of, wamp_hello_of
from relay.core.auth.wamp_logins import wamp_listener_of
from relay.core.authorization import USER_KINDS, AccessRequest, access_requests_of
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.internal_session import SEQ, InternalSession, helper_identity
from relay.core.wamp.crossbar_details import authenticator_details, authorizer_details, expects_crossbar_messages
from relay.core.wamp.meta_objects import session_details
from relay.core.wamp.request_options import options_of
from relay.dialects.challenge_auth import configured_method
from relay.dialects.wamp import payload
from relay.dialects.wamp.crossbar import format_peer
from relay.dialects.wamp.errors import AUTHENTICATION_FAILED, NO_SUCH_ROLE, LoginRefused
from relay.dialects.wamp.uris import ESCAPED, EXACT, RESERVED_PREFIX, SPELLINGS, Spelling, is_uri, uris_of_node
from relay.interfaces import IAuthenticator, IPeer
from relay.util.header_filter import ForwardedHeaders, HeaderFilter, forwarded_headers_of, without_cookies
from relay.util.redaction import mask_values
from relay.util.weak_key import WeakKey
from relay.wire import kinds, names
from relay.wire.audience import authid_of
from relay.wire.contracts import DISCLOSE
from relay.wire.handshake import Hello, WampHello
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.session import Session

NAME: Final = "procedure"
GUEST_NAME_BYTES: Final = 12
RULES_DIGEST_CHARACTERS: Final = 12
RULES_DIGESTS_MAX: Final = 256
RULES_MEANING: Final = 2
"""Raise this when the same rules come to allow less, so that stored sessions are checked again."""
ANONYMOUS: Final = "anonymous"
WAMP_ACTIONS: Final = {"presence": "subscribe", "push": "call", "broadcast": "call"}
"""The actions that are sent to the authorizer under a WAMP name. All other actions keep their relay name."""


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
        fields = {kinds.DEADLINE_MS: int(settings.timeout_s * 1000)}
        request = Message(kinds.PULL, ESCAPED.name_of(procedure), body, kinds.WAMP, seq=SEQ, fields=fields)
        identity = helper_identity(settings.realm, permissions_for(EVERYTHING, ""), NAME)
        caller = InternalSession(self._hub, identity)

        try:
            result = caller.request(self._router.procedures.route_call, request)
            reply = result if isinstance(result, Message) else await result
            encoded_args = payload.unpack(self._hub.prepare_for_handler(reply))[0]
            values = msgspec.json.decode(encoded_args or b"[null]")
            return msgspec.convert(values[0], type_)
        except errors.ApplicationError:
            raise
        except (errors.RelayError, msgspec.MsgspecError, IndexError) as error:
            raise errors.AuthUnavailable(f"{procedure} returned no usable response: {error}") from error


@implementer(IAuthenticator)
class ProcedureAuthenticator:
    """Authenticates ticket, password and challenge-response logins by calling a procedure.

    Args:
        login_cookies: The names of the cookies with which clients can log in to this node.
        listener_realms: The realm of each listener, by its label.
    """

    name = NAME

    def __init__(
        self,
        settings: Procedures,
        caller: ProcedureCaller,
        unix_time: Callable[[], float],
        passwords: PasswordCheckPool,
        login_cookies: Collection[str] = (),
        listener_realms: Mapping[str, str] | None = None,
    ) -> None:
        for role in settings.roles:
            check_permit(role.permit, f"auth.procedures.roles, {role.name!r}")
        self._settings = settings
        self._caller = caller
        self._passwords = passwords
        self._challenger = WampAuthenticator((), unix_time)
        self._header_filter = HeaderFilter(settings.headers)
        self._login_cookies = login_cookies
        self._listener_realms = listener_realms or {}
        self.precedes_token_verifiers = False
        """Whether a JWT issuer or an auth webhook comes later in the chain."""

    @property
    def may_redirect(self) -> bool:
        """Whether a procedure may put a client into another realm than it asked for."""
        return bool(self._settings.authenticators)

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """Authenticate ``hello`` by calling the procedure.

        Return None unless the hello requests a challenge-response method, or contains a ticket. Except in WAMP, a
        ticket needs a user name.
        """
        requested = challenge_request(hello)
        if requested is not None:
            method, extra = requested
            self._check_method(configured_method(method), hello, peer)
            return self._authenticate_by_challenge(hello, peer, method, extra)

        ticket = hello.password or hello.token
        if not ticket or (not hello.user and not self._takes_ticket_without_user(hello)):
            return None
        self._check_method(TICKET, hello, peer)
        return self._authenticate_by_ticket(hello, peer, ticket)

    def _takes_ticket_without_user(self, hello: Hello) -> bool:
        if wamp_hello_of(hello) is None:
            return False
        # With only ``authenticator``, such a ticket is left to the token verifiers that follow in ``auth.order``.
        return bool(self._settings.authenticators) or not self.precedes_token_verifiers

    def decides_about(self, method: str, listener: str) -> bool:
        """Return whether a procedure is responsible for the logins by ``method`` on a listener."""
        return has_authenticator_for(self._settings, method, listener)

    async def authenticate_guest(self, hello: Hello, peer: IPeer) -> Identity:
        """Ask the procedure about a client without credentials."""
        self._check_method(ANONYMOUS, hello, peer)
        principal, identity = await self._call_authenticator(hello, peer, ANONYMOUS, {})
        if principal.expects_credential:
            raise errors.Unauthenticated("the authenticator expects a credential, and the client has sent none")
        return identity

    def _check_method(self, method: str, hello: Hello, peer: IPeer) -> None:
        is_wamp_only = bool(self._settings.authenticators)
        if is_wamp_only and wamp_hello_of(hello) is None:
            raise Declined("only WAMP clients can log in through auth.procedures.authenticators")
        if not self.decides_about(method, peer.listener):
            setting = "authenticators" if is_wamp_only else "methods"
            raise Declined(f"logins by {method} are not accepted (auth.procedures.{setting})")

    async def _authenticate_by_challenge(
        self, hello: Hello, peer: IPeer, method: str, extra: dict[str, Any]
    ) -> Identity:
        principal, identity = await self._call_authenticator(
            hello, peer, configured_method(method), {"authextra": extra}
        )
        credentials = principal.challenge_credentials(identity, public_key_of(extra))
        return await self._challenger.challenge_client(method, credentials, hello.user, extra, peer)

    async def _authenticate_by_ticket(self, hello: Hello, peer: IPeer, ticket: str) -> Identity:
        principal, identity = await self._call_authenticator(hello, peer, TICKET, {"ticket": ticket})
        if not await principal.accepts_ticket(ticket, self._passwords, peer.address):
            raise errors.Unauthenticated("wrong ticket")
        if not identity.user:
            raise errors.Unauthenticated("neither the client nor the authenticator has named an authid")
        return identity

    async def _call_authenticator(
        self, hello: Hello, peer: IPeer, method: str, credentials: dict[str, Any]
    ) -> tuple[Principal, Identity]:
        """Call the authenticator procedure and build an identity from its result."""
        settings = self._settings
        wamp = wamp_hello_of(hello) or WampHello(method, authid=hello.user)
        user = hello.user if method == ANONYMOUS else wamp.authid
        entry = _find_entry(settings, method, peer.listener)
        headers = self._header_filter.select(forwarded_headers_of(peer))
        if entry is not None and not entry.realm:
            # This is one tenant's procedure, and a login cookie may be valid in another realm.
            headers = without_cookies(headers, self._login_cookies)
        if wamp.is_crossbar_exact:
            details = credentials | authenticator_details(wamp, method, peer, headers)
        else:
            details = _describe_login(wamp, peer, headers) | credentials
        if method == ANONYMOUS:
            details["authmethod"] = ANONYMOUS  # The client may have offered a ticket, and then sent an empty one.

        args: list[Any]
        if entry is None:
            args = [wamp.realm or hello.realm or settings.realm, user, details]
        else:
            realm = entry.realm or hello.realm or wamp.listener_realm
            settings = msgspec.structs.replace(settings, authenticator=entry.procedure, realm=realm)
            if method == ANONYMOUS:
                user = os.urandom(GUEST_NAME_BYTES).hex()
            args = [wamp.realm or None, user or None, details]

        try:
            response = await self._caller.call(settings, settings.authenticator, args, str | Principal | bool | None)
        except errors.ApplicationError as error:
            raise LoginRefused(mask_values(str(error), hello.password, hello.token), _uri_of_error(error)) from None
        if response is None or isinstance(response, bool):
            raise errors.Unauthenticated("the authenticator has assigned no role")

        principal = Principal(response) if isinstance(response, str) else response
        if wamp.realm_alias and principal.realm == wamp.realm_alias:
            principal.realm = wamp.listener_realm
        has_default_role = entry is not None and not principal.role
        if entry is not None:
            principal.role = principal.role or entry.default_role
            # The client has chosen whose procedure is asked, so that procedure must not speak for other realms.
            if not entry.realm and principal.realm and principal.realm != settings.realm:
                raise errors.Unauthenticated(
                    f"{entry.procedure} may assign another realm only if it has a fixed `realm`"
                )
        if not (principal.role or principal.authid or principal.expects_credential):
            raise errors.Unauthenticated("the authenticator has assigned no role")
        grant = Grant(principal.authid or user, principal.realm or hello.realm)
        listener_realm = wamp.listener_realm or self._listener_realms.get(peer.listener, "default")
        permit = self._permit_of(principal.role, grant.realm or listener_realm)
        try:
            identity = identity_of(grant, method=NAME, permit=permit)
        except errors.BadName as error:
            raise errors.Unauthenticated(f"{settings.authenticator}: {error}") from None
        identity = attrs.evolve(
            identity, authrole=principal.role, extra=principal.extra, has_default_role=has_default_role
        )
        return principal, identity

    def _permit_of(self, name: str, realm: str) -> Permit:
        if not self._settings.roles:
            return EVERYTHING
        role = self._settings.find_role(name, realm)
        if role is None:
            raise LoginRefused(f"there is no role {name!r} (auth.procedures.roles)", NO_SUCH_ROLE)
        return role.permit


def _uri_of_error(error: errors.ApplicationError) -> str:
    """Return the URI with which a WAMP procedure has failed."""
    uri = error.data.get("error") if isinstance(error.data, dict) else None
    return uri if isinstance(uri, str) and is_uri(uri) else AUTHENTICATION_FAILED


def _describe_login(wamp: WampHello, peer: IPeer, headers: ForwardedHeaders) -> dict[str, Any]:
    """Build the ``details`` that a procedure receives for every method."""
    return {
        "authmethod": wamp.method,
        "authid": wamp.authid or None,
        "authrole": wamp.authrole or None,
        "authextra": wamp.authextra or {},
        "transport": {
            "type": peer.transport,
            "peer": peer.address,
            "http_headers_received": {name.decode(): value.decode("latin-1") for name, value in headers},
        },
    }


@implementer(IAuthenticator)
class GuestAuthenticator:
    """Lets the authenticator procedure decide about the clients that ``anonymous`` would admit."""

    name = ANONYMOUS

    def __init__(self, anonymous: AnonymousAuthenticator, procedure: ProcedureAuthenticator) -> None:
        self.anonymous = anonymous
        self._procedure = procedure

    def needs_approval(self, listener: str) -> bool:
        """Return whether a procedure decides about the guests of a listener."""
        return self._procedure.decides_about(ANONYMOUS, listener)

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity | None] | None:
        """Call the procedure, unless the client has credentials or anonymous access is closed to it."""
        identity: Identity | Awaitable[Identity | None] | None = self.anonymous.authenticate(hello, peer)
        if identity is None or not self.needs_approval(peer.listener):
            return identity
        return self._procedure.authenticate_guest(hello, peer)


def has_authenticator_for(settings: Procedures | None, method: str, listener: str) -> bool:
    """Return whether a procedure is responsible for the logins by ``method`` on a listener."""
    if settings is None:
        return False
    if settings.authenticators:
        return _find_entry(settings, method, listener) is not None
    return method in settings.methods


def has_same_authenticator(
    settings: Procedures | None, method: str, realm: str, listener: str, other_listener: str
) -> bool:
    """Return whether the same procedure, if any, decides about logins by ``method`` to ``realm`` on two listeners."""
    if settings is None:
        return True
    entries = [_find_entry(settings, method, label) for label in (listener, other_listener)]
    first, second = (entry and (entry.procedure, entry.realm or realm) for entry in entries)
    return first == second


def authenticator_of(settings: Procedures, identity: Identity) -> tuple[str, str]:
    """Return the name and realm of the procedure that decides about WAMP logins like that of ``identity``."""
    entry = _find_entry(settings, identity.wamp_method, identity.wamp_listener)
    if entry is None:
        return settings.authenticator, settings.realm
    return entry.procedure, entry.realm or identity.realm


def default_role_on(settings: Procedures | None, method: str, listener: str) -> str:
    """Return the role of the logins by ``method`` on a listener for which the procedure names none."""
    entry = None if settings is None else _find_entry(settings, method, listener)
    return "" if entry is None else entry.default_role


def is_authenticator(settings: Procedures | None, name: str) -> bool:
    """Return whether calls of the procedure ``name`` carry the credentials of clients."""
    if settings is None:
        return False
    uris = (settings.authenticator, *(entry.procedure for entry in settings.authenticators))
    return any(uri and names.to_name(uri) == name for uri in uris)


def _find_entry(settings: Procedures, method: str, listener: str) -> MethodAuthenticator | None:
    for entry in settings.authenticators:
        if entry.method == method and (not entry.listeners or listener in entry.listeners):
            return entry
    return None


def decides_about_guests(auth: Auth) -> bool:
    """Return whether any clients without credentials need the approval of an authenticator procedure."""
    settings = auth.procedures
    if settings is None:
        return False
    if settings.authenticator:
        return ANONYMOUS in settings.methods
    return any(entry.method == ANONYMOUS for entry in settings.authenticators)


def has_authorizer(auth: Auth) -> bool:
    """Return whether a procedure or rules must approve the requests of any role."""
    if auth.required_roles:
        return True
    settings = auth.procedures
    if settings is None:
        return False
    return bool(settings.authorizer) or any(role.authorizer or role.rules for role in settings.roles)


def authorizer_for(auth: Auth, role: str, realm: str) -> Procedures | Role | None:
    """Return the settings of the authorizer that is responsible for sessions with ``role`` in ``realm``, or None."""
    if auth.lacks_role(role, realm):
        # Its sessions are being closed. This refuses their requests meanwhile, and those of HTTP bridges.
        return Role(name=role, rules=(UriRule(uri="", match="prefix"),))
    settings = auth.procedures
    if settings is None:
        return None
    entry = settings.find_role(role, realm)
    if entry is not None and (entry.authorizer or entry.rules):
        return entry
    return settings if settings.authorizer and role in settings.authorized_roles else None


def is_unrestricted(auth: Auth, permissions: Permit | msgspec.UnsetType, role: str, realm: str) -> bool:
    """Return whether neither written permissions, nor rules, nor an authorizer restrict ``role`` in ``realm``.

    ``permissions`` is the setting of the guests or of the role. Any written value is the operator's decision.
    """
    return permissions is msgspec.UNSET and authorizer_for(auth, role, realm) is None


class AuthorizerQuery(NamedTuple):
    """The arguments of a call to the authorizer procedure, apart from the session. Also used as the cache key.

    Attributes:
        wamp_options: Further options as a JSON object, for an authorizer that expects Crossbar's messages.
    """

    uri: str
    action: str
    options: tuple[tuple[str, str], ...]
    wamp_options: bytes = b"{}"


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
        self._cache: WeakKeyDictionary[WeakKey, tuple[Identity, dict[AuthorizerQuery, AuthorizerResult]]]
        self._cache = WeakKeyDictionary()
        self._cached_under = hub.config.auth.procedures

    def before_message(self, session: Session, message: Message) -> Message | Awaitable[Message] | None:
        """Authorize ``message`` if the session's role has an authorizer or rules. This is a plugin hook."""
        settings = self._authorizer_of(session, session.identity)
        if settings is None:
            return None
        spelling = self._spelling()
        queries = [_build_query(request, spelling, message) for request in access_requests_of(session, message)]
        if not queries:
            return None
        if isinstance(settings, Role) and settings.rules:
            for query in queries:
                _apply_result(_evaluate_rules(settings, query), query, session, message)
            return message

        if expects_crossbar_messages(session):
            options = self._wamp_options(message)
            queries = [query._replace(wamp_options=options) for query in queries]
        cached = self._cached_results(session)
        if not all(query in cached for query in queries):
            return self._authorize_all(settings, session, message, queries)
        for query in queries:
            _apply_result(cached[query], query, session, message)
        return message

    async def approve(
        self,
        session: Session,
        request: AccessRequest,
        prefix: str = "",
        identity: Identity | None = None,
        message: Message | None = None,
    ) -> None:
        """Ask the authorizer to approve a request, and raise ``RelayError`` if it does not.

        The request passes unchecked if no authorizer is responsible for the session.
        """
        identity = identity or session.identity
        settings = self._authorizer_of(session, identity)
        if settings is not None:
            query = _build_query(request, self._spelling(), None, prefix)
            if message is not None:
                query = query._replace(wamp_options=self._wamp_options(message))
            _check_result(await self._call_authorizer(settings, session, identity, query), query)

    def rules_digest(self, session: Session) -> str:
        """Return a text that changes with the ``rules`` of the session's role, or "" if it has none."""
        role = self._role_with_rules(session)
        return "" if role is None else _digest_of(role.rules)

    def refusal_by_rules(self, session: Session, request: AccessRequest, prefix: str = "") -> errors.Denied | None:
        """Return the error with which the ``rules`` of the session's role refuse a request, or None."""
        role = self._role_with_rules(session)
        if role is None:
            return None
        try:
            _evaluate_rules(role, _build_query(request, self._spelling(), None, prefix))
        except errors.Denied as error:
            return error.with_traceback(None)
        return None

    def _role_with_rules(self, session: Session) -> Role | None:
        settings = self._authorizer_of(session, session.identity)
        return settings if isinstance(settings, Role) and settings.rules else None

    def _spelling(self) -> Spelling:
        return SPELLINGS[uris_of_node(self._hub.config)]

    def _wamp_options(self, message: Message) -> bytes:
        return msgspec.json.encode(options_of(message, self._hub.config.limits.deadline_s_max))

    def _authorizer_of(self, session: Session, identity: Identity) -> Procedures | Role | None:
        if session.is_in_process and identity.own_permissions:
            return None  # Its role is only a label.
        return authorizer_for(self._hub.config.auth, identity.known_as, identity.realm)

    def _cached_results(self, session: Session) -> dict[AuthorizerQuery, AuthorizerResult]:
        """Return the session's cached results. They are discarded when its identity or the authorizers change."""
        settings = self._hub.config.auth.procedures
        if settings is not self._cached_under:
            if settings != self._cached_under:
                self._cache.clear()
            self._cached_under = settings

        if session.weak_key in self._cache:
            identity, results = self._cache[session.weak_key]
            if identity is session.identity:
                return results

        results = {}
        self._cache[session.weak_key] = (session.identity, results)
        return results

    async def _authorize_all(
        self, settings: Procedures | Role, session: Session, message: Message, queries: list[AuthorizerQuery]
    ) -> Message:
        for query in queries:
            result = await self._call_authorizer(settings, session, session.identity, query)
            _apply_result(result, query, session, message)
        return message

    async def _call_authorizer(
        self, settings: Procedures | Role, session: Session, identity: Identity, query: AuthorizerQuery
    ) -> AuthorizerResult:
        if isinstance(settings, Role):
            if settings.rules:
                return _evaluate_rules(settings, query)
            common = self._hub.config.auth.procedures or Procedures()  # A reload may have removed the section.
            settings = msgspec.structs.replace(common, authorizer=settings.authorizer, realm=identity.realm)

        cached = self._cached_results(session) if identity is session.identity else {}
        if query in cached:
            return cached[query]

        options = msgspec.json.decode(query.wamp_options) | dict(query.options)
        args = [self._describe_session(session, identity), query.uri, query.action, options]
        try:
            response = await self._caller.call(settings, settings.authorizer, args, bool | AuthorizerResult)
        except errors.ApplicationError as error:
            raise errors.Denied(str(error)) from None

        result = AuthorizerResult(response) if isinstance(response, bool) else response
        if result.cache:
            if len(cached) >= settings.cached_max:
                cached.clear()
            cached[query] = result
        return result

    def _describe_session(self, session: Session, identity: Identity) -> dict[str, Any]:
        """Build the ``session`` argument of an authorizer."""
        if expects_crossbar_messages(session, identity):
            return authorizer_details(session, identity, self._headers_for_authorizer(session))

        authid = authid_of(identity.acting_user, session.id)
        details: dict[str, Any] = session_details(session, identity=identity)
        details |= {"realm": session.realm.name, "authid": authid}

        listener = wamp_listener_of(self._hub.config, identity)
        if listener is not None and listener.wamp.conventions == "crossbar":
            # An authorizer that was written for Crossbar knows neither relay's authenticators nor bare addresses.
            details["authmethod"] = "cookie" if identity.is_from_cookie else identity.wamp_method
            if session.peer is not None:
                details["transport"]["peer"] = format_peer(session.peer.address)
        return details

    def _headers_for_authorizer(self, session: Session) -> ForwardedHeaders:
        """Return the headers that authenticators receive, except for those with which it could log in as the client."""
        settings = self._hub.config.auth.procedures or Procedures()
        allowed = [name for name in settings.headers if name.lower() not in ("authorization", "cookie")]
        return HeaderFilter(allowed).select(session.http_headers)


def _build_query(
    request: AccessRequest, spelling: Spelling, message: Message | None, prefix: str = ""
) -> AuthorizerQuery:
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
    # Only subscriptions and registrations are narrowed by a prefix. HAS_TOKEN, which is True, has the same number.
    pattern_info: object = prefix
    if message is not None and message.kind in (kinds.SUBSCRIBE, kinds.REGISTER):
        pattern_info = message.get(kinds.NAME_PREFIX)
    if not name or name.startswith(("$", RESERVED_PREFIX)):
        spelling = ESCAPED  # The router's own URIs are the same in both spellings, and must not be marked as others.
    match, uri = spelling.match_and_uri(name.removeprefix("$"), pattern_info if isinstance(pattern_info, str) else "")
    if match != EXACT:
        return AuthorizerQuery(uri, wamp_action, (*options, ("match", match)))
    return AuthorizerQuery(uri, wamp_action, options)


@lru_cache(maxsize=RULES_DIGESTS_MAX)
def _digest_of(rules: tuple[UriRule, ...]) -> str:
    return sha256(msgspec.json.encode((RULES_MEANING, rules))).hexdigest()[:RULES_DIGEST_CHARACTERS]


def _evaluate_rules(role: Role, query: AuthorizerQuery) -> AuthorizerResult:
    """Decide by the role's rules. Raises ``Denied`` if they do not allow the action."""
    rule = find_rule(role.rules, query.uri)
    if rule is None or query.action not in rule.allow:
        raise errors.Denied(f"the rules of the role {role.name} do not allow {query.action} of {query.uri}")

    match = dict(query.options).get("match")
    denied_uri = None if match is None else find_denied_uri(role.rules, query.action, match, query.uri)
    if denied_uri is not None:
        raise errors.Denied(
            f"the rules of the role {role.name} do not allow {query.action} of {denied_uri}, which the pattern "
            f"{query.uri} matches; use a narrower pattern"
        )
    return AuthorizerResult(allow=True, disclose=query.action in rule.disclose)


def _check_result(result: AuthorizerResult, query: AuthorizerQuery) -> None:
    if not result.allow:
        raise errors.Denied(f"the authorizer does not allow {query.action} of {query.uri}")


def _apply_result(result: AuthorizerResult, query: AuthorizerQuery, session: Session, message: Message) -> None:
    """Raise ``Denied`` if the authorizer refused.

    If the authorizer's result has ``disclose`` set, mark the message so that its receivers learn who sent it.
    """
    _check_result(result, query)
    if result.disclose and message.kind in (kinds.PUBLISH, kinds.PULL):
        if session.identity.acting_user != session.user:
            raise errors.Denied(
                f"the {query.action} of {query.uri} must name its sender; bind the session's user again"
            )
        fields = message.fields or {}
        metadata = fields.get(kinds.METADATA, {}) | {DISCLOSE: session.identity.known_as}
        message.fields = fields | {kinds.METADATA: metadata}
