"""Who asks over HTTP: a key of the configuration, or a program on this machine.

    Authorization: Bearer KEY ─▶ its SHA-256 in ``api.keys`` ─▶ Caller      keys are 32 random bytes: no slow hash is
                                 └ unknown: 401, a second later                needed, and none that costs each request
    … one that was issued here ─▶ Caller, until it runs out, or the key that it was made from is no more: what a browser
                                  keeps instead of that key
    a JSON Web Token ─▶ the authenticators of clients ─▶ the role that its claim names (``role_claim`` of auth.jwt)
    nothing, but a client certificate ─▶ its common name in ``api.certificates``
    nothing, from this machine ─▶ the role ``api.this_machine``, if there is one

Wrong keys are answered late, and only so many at once wait for their answer: guessing costs time, and the node nothing.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Awaitable, Callable
from hashlib import sha256
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

import attrs
from twisted.internet.defer import Deferred

from relay.admin.dispatcher import Caller
from relay.admin.handlers.router_requests import METHOD
from relay.admin.schema.base import Permission
from relay.config.api import Api, ApiCertificate, ApiKey, Role
from relay.config.auth import EVERYTHING, Permit
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.errors import RelayError, Unauthenticated
from relay.http.message import HttpError, Request
from relay.http.origin import same_host
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire.trace_context import fields_of_headers

PREFIX: Final = "relay_"
"""Keys begin so: programs that look for secrets in what is published can know them."""
KEY_BYTES: Final = 32
WRONG_KEY_S: Final = 1.0
WRONG_KEYS_MAX: Final = 100
"""Wrong keys whose answer waits; more are refused at once, as too many."""
THIS_MACHINE: Final = b"this machine"
"""The source of who comes without a key."""
TOKEN_DOTS: Final = 2
"""Of a JSON Web Token; a key has none."""
USED: Final = "the ticket was used, or has run out; POST /api/v1/ticket gives another"
UNKNOWN: Final = "unknown API key (api.keys)"
TICKET: Final = "ticket"
"""The field of a query that holds a key for one request."""
_TICKET: Final = re.compile(rf"(?:^|&){TICKET}=({PREFIX}[\w-]+)(?:&|$)")
CHALLENGE: Final = [(b"WWW-Authenticate", b'Bearer realm="relay"')]

PERMISSIONS: Final[dict[Role, frozenset[Permission]]] = {
    "read": frozenset(("read",)),
    "publish": frozenset(("publish",)),
    "operate": frozenset(("read", "publish", "operate")),
    "admin": frozenset(("read", "publish", "operate", "admin")),
}


def hash_of(key: str) -> str:
    """What the configuration has of a key."""
    return f"sha256${sha256(key.encode()).hexdigest()}"


@attrs.frozen
class TemporaryKey:
    """A key that the configuration does not know. ``once``: it is gone after one request."""

    caller: Caller
    end: TimerCall
    once: bool


def no_tokens(token: str) -> Identity:
    """For a node without issuers."""
    raise Unauthenticated(UNKNOWN)


class ApiKeyAuthenticator:
    """Finds out who sends a request. ``tried_out``: the node was started without a configuration file; ``refused``
    hears of wrong keys: the address, and why; ``identify`` finds out whose a JSON Web Token is, or raises
    ``RelayError``."""

    def __init__(
        self,
        config: Api,
        wheel: TimerWheel,
        tried_out: bool = False,
        refused: Callable[[str, str], object] = lambda address, sentence: None,
        identify: Callable[[str], Identity | Awaitable[Identity]] = no_tokens,
    ) -> None:
        self._identify = identify
        self._refused = refused
        self._wheel = wheel
        self._tried_out = tried_out
        self._waiting = 0
        self._issued: dict[bytes, TemporaryKey] = {}
        self.configure(config)

    def configure(self, config: Api) -> None:
        """Take these keys from now on. What was issued for one of them is worth what that is worth now."""
        self._config = config
        keys = [_caller(f"key {each.name}", each, each.hash.encode()) for each in config.keys]
        certificates = [
            _caller(f"certificate {each.name}", each, b"certificate " + each.name.encode())
            for each in config.certificates
        ]
        self._known = {each.source: each for each in (*keys, *certificates)}
        wanted = config.this_machine
        if wanted == "auto":
            wanted = "publish" if self._tried_out else "nobody"
        self._here: Role | None = None if wanted == "nobody" else wanted
        if self._here is not None:
            self._known[THIS_MACHINE] = Caller(
                who="a program", realm="default", permissions=PERMISSIONS[self._here], source=THIS_MACHINE
            )

    def issue(self, caller: Caller, lasts_s: float | None = None, once: bool = False) -> str:
        """A key for ``caller``, in the memory of this node alone. ``lasts_s`` None: ``api.login_s``; ``once``: for one
        request, which may be a login."""
        key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
        name = hash_of(key).encode()
        self._make_room(caller, once)
        end = self._wheel.after(self._config.login_s if lasts_s is None else lasts_s, lambda: self._issued.pop(name))
        self._issued[name] = TemporaryKey(caller, end, once)
        return key

    def _make_room(self, caller: Caller, once: bool) -> None:
        """The oldest ends, of the same kind, and the caller's own first: whoever has a token of a client gets tickets,
        and is to end no login of an operator by that."""
        if len(self._issued) < self._config.logins_max:
            return
        same = [name for name, each in self._issued.items() if each.once == once]
        while len(same) >= self._config.logins_max:
            oldest = next((name for name in same if self._issued[name].caller.who == caller.who), same[0])
            same.remove(oldest)
            self._issued.pop(oldest).end.cancel()

    def login(self, caller: Caller, request: Request) -> str:
        """What ``caller`` is to keep: a key that runs out. Who sent one has it already, and no longer than that; so has
        who sent a token."""
        _, sent = _key_in(request.get(b"authorization") or b"")
        runs_out = _name_of(sent) in self._issued or sent.count(b".") == TOKEN_DOTS
        return sent.decode("latin-1") if runs_out else self.issue(caller)

    def _issued_to(self, name: bytes, only_once: bool = False) -> Caller | None:
        issued = self._issued.get(name)
        if issued is None or (only_once and not issued.once):
            return None
        if issued.once:
            issued.end.cancel()
            del self._issued[name]
        source = issued.caller.source
        return self._known.get(source) if source else issued.caller

    def listener(self, request: Request) -> Identity | str | Awaitable[Identity | str]:
        """Who wants to hear channels: the token of a client, '' for one without; or who asks, if that may read. Raises
        ``HttpError``."""
        scheme, key = _key_in(request.get(b"authorization") or b"")
        if scheme == b"bearer" and key.count(b".") == TOKEN_DOTS:
            return key.decode("ascii", "replace")
        if scheme or TICKET in request.query:
            found = self.caller(request)
            return _heard(found) if isinstance(found, Caller) else self._heard_later(found)
        known = self._with_certificate(request) if request.client.certificate else None
        if known is None and request.caller.local:
            known = self._known.get(THIS_MACHINE)
        return _heard(known) if known is not None and "read" in known.permissions else ""

    async def _heard_later(self, found: Awaitable[Caller]) -> Identity | str:
        return _heard(await found)

    def caller(self, request: Request, client: bool = False) -> Caller | Awaitable[Caller]:
        """Who asks. ``client``: it may bring a token that is worth nothing here. Raises ``HttpError``, for a wrong key
        later."""
        before = request.known.who
        if before is not None and before[0] is self._known:
            assert isinstance(before[1], Caller)
            return before[1]
        authorization = request.get(b"authorization")
        if authorization is None:
            return self._without_key(request)
        scheme, key = _key_in(authorization)
        name = _name_of(key)
        known = self._known.get(name)
        if known is not None and scheme == b"bearer":
            return self._remember(request, known)
        known = known or self._issued_to(name)
        if known is None and key.count(b".") == TOKEN_DOTS and scheme == b"bearer":
            return self._with_token(key.decode("ascii", "replace"), request.caller.address, client)
        if known is None or scheme != b"bearer":
            return self._refuse(request.caller.address)
        address = request.caller.address
        return known if known.address == address else attrs.evolve(known, address=address)

    def of_back_end(self, request: Request) -> Caller | Awaitable[Caller]:
        """Who asks in the way of Centrifugo: by ``X-API-Key``, ``Authorization: apikey``, or ``api_key`` in the query;
        else as ``caller``."""
        scheme, key = _key_in(request.get(b"authorization") or b"")
        if scheme != b"apikey":
            key = request.get(b"x-api-key") or b""
            if not key and "api_key=" in request.query:
                key = dict(parse_qsl(request.query)).get("api_key", "").encode()
        if not key:
            return self.caller(request)
        known, address = self._known.get(_name_of(key)), request.caller.address
        return self._refuse(address) if known is None else attrs.evolve(known, address=address)

    async def _with_token(self, token: str, address: str, client: bool) -> Caller:
        """Who brings a token of a client, with a role in it."""
        try:
            found = self._identify(token)
            identity = found if isinstance(found, Identity) else await found
        except RelayError as error:
            return await self._refuse(address, str(error))
        permissions = PERMISSIONS.get(identity.role)  # type: ignore[call-overload]  # what the issuer says
        if permissions is None and client:
            permissions = frozenset()
        if permissions is None:
            sentence = "the token names no role for the API (role_claim of auth.jwt): read, publish, operate or admin"
            raise HttpError(HTTPStatus.FORBIDDEN, sentence)
        who = f"{identity.user} (token {identity.token_id or 'without jti'})"
        return Caller(
            who=who, address=address, realm=identity.realm, permissions=permissions, may=identity.permissions,
            token=token,
        )  # fmt: skip

    def _with_certificate(self, request: Request) -> Caller | None:
        """Who has a client certificate. A browser sends that for pages of other sites, too: these are refused."""
        known = self._known.get(b"certificate " + request.client.certificate.encode())
        origin, host = (request.all(each).decode("latin-1") for each in (b"origin", b"host"))
        if known is None or (origin and not same_host(origin, host)):
            return None
        return attrs.evolve(known, address=request.caller.address)

    def _without_key(self, request: Request) -> Caller | Awaitable[Caller]:
        caller = request.caller
        ticket = _TICKET.search(request.query) if TICKET in request.query else None
        if ticket is not None:
            known = self._issued_to(hash_of(ticket[1]).encode(), only_once=True)
            return self._refuse(caller.address, USED) if known is None else attrs.evolve(known, address=caller.address)
        certified = self._with_certificate(request) if request.client.certificate else None
        if certified is not None:
            return certified
        if self._here is None or not caller.local:
            sentence = "an API key is needed: Authorization: Bearer KEY; `relay key api` makes one"
            if caller.local:
                sentence += ". With api.this_machine, programs on this machine need none"
            raise HttpError(HTTPStatus.UNAUTHORIZED, sentence, CHALLENGE)
        return self._remember(request, self._known[THIS_MACHINE])

    def _remember(self, request: Request, known: Caller) -> Caller:
        """The next requests with these headers on this connection are the same caller's, until there are other keys."""
        found = attrs.evolve(known, address=request.caller.address)
        request.known.who = self._known, found
        return found

    async def _refuse(self, address: str, sentence: str = UNKNOWN) -> Caller:
        """A wrong key, in a while."""
        self._refused(address, sentence)
        if self._waiting >= WRONG_KEYS_MAX:
            raise HttpError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "too many wrong API keys at once; try again in a second",
                [(b"Retry-After", b"1")],
            )
        self._waiting += 1
        late: Deferred[None] = Deferred()
        call = self._wheel.after(WRONG_KEY_S, lambda: late.callback(None))
        try:
            await late
        finally:
            call.cancel()
            self._waiting -= 1
        raise HttpError(HTTPStatus.UNAUTHORIZED, sentence, CHALLENGE)


def traced(caller: Caller, request: Request) -> Caller:
    """``caller`` with the trace that ``request`` is a part of, if it names one."""
    if request.get(b"traceparent") is None:
        return caller
    trace = fields_of_headers(request.all(b"traceparent"), request.all(b"tracestate"))
    return attrs.evolve(caller, trace=trace)


def _heard(caller: Caller) -> Identity | str:
    """As ``ApiKeyAuthenticator.listener``."""
    if caller.token:
        return caller.token  # the core looks at it again: it may have been revoked since
    if "read" not in caller.permissions:
        sentence = f"{caller.who} may not read: /events needs a key with the role read, operate or admin"
        raise HttpError(HTTPStatus.FORBIDDEN, sentence)
    return Identity("", caller.realm or "default", caller.may, METHOD)


def _caller(who: str, config: ApiKey | ApiCertificate, source: bytes) -> Caller:
    may = Permissions(_permit(config.names))
    return Caller(who=who, realm=config.realm, permissions=PERMISSIONS[config.role], may=may, source=source)


def _key_in(authorization: bytes) -> tuple[bytes, bytes]:
    """Scheme, in lower case, and key of a header."""
    scheme, _, key = authorization.partition(b" ")
    return scheme.lower(), key.strip()


def _name_of(key: bytes) -> bytes:
    """``hash_of`` for what a request has."""
    return b"sha256$" + sha256(key).hexdigest().encode()


def _permit(names: tuple[str, ...]) -> Permit:
    """What messages of a key may do: everything, to these names."""
    if "**" in names:
        return EVERYTHING
    actions = ("publish", "push", "call", "broadcast", "subscribe", "presence", "manage")
    return Permit(**dict.fromkeys(actions, names))
