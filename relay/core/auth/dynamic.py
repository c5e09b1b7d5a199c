"""Procedures of clients that decide about others, as they are written for Crossbar.io.

    login ─▶ authenticator(realm, authid, details) ─▶ role, or {role, authid, realm, extra, secret | ticket | …}
    publish, subscribe, call, register ─▶ authorizer(session, uri, action, options) ─▶ bool, or {allow, disclose, cache}

Who provides them logs in by something else that the configuration knows. Without an answer nobody comes in, and nothing
is allowed.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import attrs
import msgspec
from zope.interface import implementer

from relay import errors
from relay.config.auth import EVERYTHING, Procedures
from relay.core.auth.grant import Grant, check_permit, identity_of
from relay.core.auth.wamp import WampAuthenticator, WampCredentials, key_of, signing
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
ACTIONS: Final = {
    kinds.PUBLISH: "publish", kinds.SUBSCRIBE: "subscribe", kinds.HISTORY: "subscribe",
    kinds.LAST_VALUES: "subscribe", kinds.PRESENCE: "subscribe", kinds.REGISTER: "register", kinds.PULL: "call",
    kinds.PUSH: "call",
}  # fmt: skip
"""WAMP's words for what is asked about; who may subscribe may read what was published, too."""


class Principal(msgspec.Struct):
    """The answer of an authenticator; one with only a role is a text."""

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
    """That of an authorizer; one without anything beside is a boolean."""

    allow: bool = False
    disclose: bool = False
    cache: bool = False


class ProcedureCaller:
    """Calls procedures in the name of the node."""

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._router = router

    async def ask(self, settings: Procedures, procedure: str, args: list[Any], type_: Any) -> Any:
        """The answer, a ``type_``. Any: JSON. Raises ``ApplicationError`` as the procedure does, and
        ``AuthUnavailable``."""
        body = b'{"args":%b,"kwargs":{}}' % msgspec.json.encode(args)
        asked = Message(
            kinds.PULL, name_of(procedure), body, kinds.WAMP, 0, SEQ,
            {kinds.DEADLINE_MS: int(settings.timeout_s * 1000)},
        )  # fmt: skip
        agent = InternalSession(self._hub, Identity("", settings.realm, permissions_for(EVERYTHING, ""), NAME))
        try:
            found = agent.ask(self._router.procedures.pull, asked)
            answer = found if isinstance(found, Message) else await found
            values = msgspec.json.decode(payload.unpack(self._hub.for_handler(answer))[0] or b"[null]")
            return msgspec.convert(values[0], type_)
        except errors.ApplicationError:
            raise
        except (errors.RelayError, msgspec.MsgspecError, IndexError) as error:
            raise errors.AuthUnavailable(f"{procedure} gave no usable answer: {error}") from error


@implementer(IAuthenticator)
class ProcedureAuthenticator:
    """Takes a login with a ticket or a password, or one that is to be signed."""

    name = NAME

    def __init__(self, settings: Procedures, asking: ProcedureCaller, unix_time: Callable[[], float]) -> None:
        for role in settings.roles:
            check_permit(role.permissions, f"auth.procedures.roles, {role.name!r}")
        self._settings = settings
        self._asking = asking
        self._roles = {role.name: role.permissions for role in settings.roles}
        self._signatures = WampAuthenticator((), unix_time)

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity] | None:
        """As ``IAuthenticator``."""
        signed = signing(hello)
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
            keys = (key_of(extra),)  # the procedure has looked at it
        known = WampCredentials(
            identity, found.secret or "", salted, None, frozenset(each.lower() for each in keys or ())
        )
        return await self._signatures.prove(method, known, hello.user, extra, peer)

    async def _ticket(self, hello: Hello, peer: IPeer, ticket: str) -> Identity:
        found, identity = await self._principal(hello, peer, {"authmethod": TICKET, "ticket": ticket})
        if found.ticket is not None and not hmac.compare_digest(found.ticket.encode(), ticket.encode()):
            raise errors.Unauthenticated("wrong ticket")
        return identity

    async def _principal(
        self, hello: Hello, peer: IPeer, details: dict[str, Any]
    ) -> tuple[Principal, Identity]:
        """Who the login is for, as the procedure says."""
        details["transport"] = {"type": peer.transport, "peer": peer.address}
        settings = self._settings
        args = [hello.realm or settings.realm, hello.user, details]
        try:
            found = await self._asking.ask(settings, settings.authenticator, args, str | Principal)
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


class ProcedureAuthorizer:
    """A plugin of the node's own: each request that its sessions send waits for the answer."""

    name = "authorizer"

    def __init__(self, hub: Hub, asking: ProcedureCaller) -> None:
        self._hub = hub
        self._asking = asking
        self._known: WeakKeyDictionary[Session, dict[tuple[str, str, str], AuthorizerResult]] = WeakKeyDictionary()

    def before_message(self, session: Session, message: Message) -> Message | Awaitable[Message] | None:
        """As ``relay.hooks`` has it."""
        settings = self._hub.config.auth.procedures
        action = ACTIONS.get(message.kind)
        if settings is None or not settings.authorizer or action is None:
            return None
        if session.identity.known_as not in settings.authorized_roles:
            return None
        if message.kind == kinds.PULL and message.seq in session.calls:
            return None  # a further part of one that was allowed
        beginning = message.get(kinds.BEYOND, "")  # or True, with a token of Centrifuge's
        prefix = beginning if isinstance(beginning, str) else ""
        match, uri = uri_and_match(_wanted(message).removeprefix("$"), prefix)
        verdict = self._known.get(session, {}).get((action, match, uri))
        if verdict is not None:
            return _allowed(verdict, session, message, uri)
        return self._ask(settings, session, message, (action, match, uri))

    async def _ask(
        self, settings: Procedures, session: Session, message: Message, what: tuple[str, str, str]
    ) -> Message:
        action, match, uri = what
        options = {} if match == EXACT else {"match": match}
        args = [session_details(session) | {"realm": session.realm.name}, uri, action, options]
        try:
            found = await self._asking.ask(settings, settings.authorizer, args, bool | AuthorizerResult)
        except errors.ApplicationError as error:
            raise errors.Denied(str(error)) from None
        verdict = AuthorizerResult(found) if isinstance(found, bool) else found
        if verdict.cache:
            known = self._known.setdefault(session, {})
            if len(known) >= settings.cached_max:
                known.clear()
            known[what] = verdict
        return _allowed(verdict, session, message, uri)


def _wanted(message: Message) -> str:
    """The name that ``message`` is about: a call or push may name its procedure apart, if it is for no user."""
    fields = message.fields
    if message.kind not in (kinds.PULL, kinds.PUSH) or fields is None or kinds.PROCEDURE not in fields:
        return message.name
    return message.name if kinds.USER in fields or kinds.SESSION in fields else str(fields[kinds.PROCEDURE])


def _allowed(verdict: AuthorizerResult, session: Session, message: Message, uri: str) -> Message:
    """``message`` as it goes on. Raises ``Denied``."""
    if not verdict.allow:
        raise errors.Denied(f"the authorizer does not allow {ACTIONS[message.kind]} of {uri}")
    if verdict.disclose and message.kind in (kinds.PUBLISH, kinds.PULL):
        fields = message.fields or {}
        metadata = fields.get(kinds.METADATA, {}) | {DISCLOSE: session.identity.known_as}
        message.fields = fields | {kinds.METADATA: metadata}
    return message
