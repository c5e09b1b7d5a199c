"""The WAMP opening handshake: selects the realm and authentication method, and builds the login for the core.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.dialects.challenge_auth import (
    CHALLENGE_PLACEHOLDER,
    CRYPTOSIGN,
    SCRAM,
    WAMPCRA,
    AuthChallenge,
    configured_method,
    is_token,
)
from relay.dialects.wamp import crossbar, errors
from relay.dialects.wamp.broker import ANONYMOUS
from relay.dialects.wamp.features import roles
from relay.dialects.wamp.messages import Authenticate, Hello, HelloDetails
from relay.dialects.wamp.uris import wamp_id_of
from relay.wire.audience import authid_of
from relay.wire.handshake import Login, Resume, WampHello, Welcome

if TYPE_CHECKING:
    from relay.config import Listener

TICKET: Final = "ticket"
COOKIE: Final = "cookie"
SIGNED: Final = (WAMPCRA, CRYPTOSIGN, SCRAM)
METHODS: Final = (ANONYMOUS, TICKET, *SIGNED)
TUTORIAL_REALM: Final = "realm1"
"""The realm that every WAMP tutorial uses."""
PROVIDER: Final = "relay"
PASSED_THROUGH: Final = "payload_passthru_mode"
ENCRYPTED: Final = "payload_transparency"
PROGRESSIVE_CALLS_AGENT: Final = "Wampy.js"
"""The agent name of a client library that can receive a call in several parts, but does not announce that feature.

WAMP calls the feature ``progressive_call_invocations``.
"""


class HandshakeAborted(Exception):
    """The handshake must be aborted, with ``uri`` as the reason."""

    def __init__(self, uri: str, text: str) -> None:
        super().__init__(text)
        self.uri = uri


class ClientFeatures(msgspec.Struct, frozen=True):
    """The optional features that a client supports, and whether the client is Autobahn.

    Autobahn is a WAMP client library. It sends no agent name, so it is recognized by the features that it announces.
    """

    interruptible: bool = False
    revocable: bool = False
    revocable_topics: bool = False
    progressive_calls: bool = False
    passthru_schemes: frozenset[str] = frozenset()
    autobahn_js: bool = False
    autobahn_python: bool = False


def features_of(details: HelloDetails) -> ClientFeatures:
    """Derive a client's features from its HELLO."""
    callee = _announced_features(details, "callee")
    caller = _announced_features(details, "caller")
    subscriber = _announced_features(details, "subscriber")
    agent = details.agent or ""

    interruptible = "call_canceling" in callee
    announces_progressive_calls = interruptible and "progressive_call_invocations" in callee
    is_autobahn_python = not agent and ENCRYPTED in callee
    return ClientFeatures(
        interruptible=interruptible,
        revocable="registration_revocation" in callee,
        revocable_topics="subscription_revocation" in subscriber,
        progressive_calls=announces_progressive_calls or agent.startswith(PROGRESSIVE_CALLS_AGENT),
        passthru_schemes=(callee | subscriber | caller) & {PASSED_THROUGH, ENCRYPTED},
        autobahn_js=not (agent or is_autobahn_python or interruptible),
        autobahn_python=is_autobahn_python,
    )


def _announced_features(details: HelloDetails, role: str) -> frozenset[str]:
    """Return the features that the client announced for ``role``."""
    announced = details.roles.get(role)
    features = announced.get("features") if isinstance(announced, dict) else None
    if not isinstance(features, dict):
        return frozenset()
    return frozenset(name for name, is_supported in features.items() if is_supported is True)


class Handshake:
    """The state of one client's handshake. ``realm`` is the realm that the client requested."""

    __slots__ = ("_listener", "_offers_cookie", "challenge", "client", "hello", "method", "realm")

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._offers_cookie = False
        self.hello: Hello | None = None
        self.client = ClientFeatures()
        self.challenge: AuthChallenge | None = None
        self.method = ""
        self.realm = ""

    def begin(self, hello: Hello) -> Login | None:
        """Handle HELLO. Return the login, or None if a ticket must be requested first. Raises ``HandshakeAborted``."""
        if not hello.details.roles:
            raise HandshakeAborted(errors.PROTOCOL_VIOLATION, "HELLO needs at least one role")
        offered = hello.details.authmethods or [ANONYMOUS]
        accepted = self._listener.wamp.methods or METHODS
        self.method = next((method for method in offered if configured_method(method) in accepted), "")
        self._offers_cookie = COOKIE in offered and self._listener.wamp.cookie is not None
        if not self.method and self._offers_cookie:
            self.method = COOKIE
        if not self.method:
            raise HandshakeAborted(
                errors.NO_AUTH_METHOD, f"none of the methods {', '.join(offered)}; there are {', '.join(accepted)}"
            )

        self.hello = hello
        self.client = features_of(hello.details)
        self.realm = self._check_realm(hello.realm or "")
        if self.method == TICKET and not self._offers_cookie:
            return None

        details = hello.details
        if configured_method(self.method) not in SIGNED:
            return self._build_login()
        info = {"wamp": {"method": self.method, "extra": details.authextra or {}}}
        return self._build_login(details.authid or "", CHALLENGE_PLACEHOLDER, info=info)

    def answer(self, message: Authenticate) -> Login:
        """Build the login from the ticket in AUTHENTICATE."""
        assert self.hello is not None
        ticket = message.signature
        if is_token(ticket):
            return self._build_login(token=ticket)
        return self._build_login(self.hello.details.authid or "", ticket)

    def details(self, welcome: Welcome, identity: Any, address: str = "") -> dict[str, Any]:
        """Build the details of WELCOME for a client at ``address``."""
        is_exact = self._listener.wamp.is_crossbar_exact
        extra = identity.extra if isinstance(identity.extra, dict) else {}
        if is_exact:
            extra = crossbar.authextra_of(extra, identity.claimed_extra, address)
        if self.challenge is not None:
            extra = extra | self.challenge.welcome

        by_cookie = self._offers_cookie and identity.is_from_cookie
        details: dict[str, Any] = {}
        if extra or self.challenge is not None:
            details["authextra"] = extra
        details |= {
            "realm": self.realm if self._is_alias(self.realm, welcome.realm) else welcome.realm,
            "authid": authid_of(welcome.user, welcome.session),
            "authrole": identity.known_as,
            "authmethod": COOKIE if by_cookie else self.method,
            "authprovider": COOKIE if by_cookie else PROVIDER,
            "roles": roles(),
        }
        if is_exact or (welcome.resumed and not by_cookie):
            # Autobahn expects the name that it has sent, which for cryptosign2 is not the identity's.
            is_same_method = identity.wamp_method in ("", configured_method(self.method))
            details["authmethod"] = self.method if is_same_method else identity.wamp_method
        if is_exact:
            details["authprovider"] = crossbar.authprovider_of(identity)
            details |= crossbar.router_extra(address)
        return details

    def _check_realm(self, requested: str) -> str:
        """Return the requested realm. Raises ``HandshakeAborted`` if an anonymous client requests an unknown one.

        If the requested realm is empty, the realm comes from the listener or from the client's credentials.
        """
        realms = self._listener.wamp.realms or (self._listener.realm, TUTORIAL_REALM)
        is_checked = bool(requested) or self._listener.wamp.follows_crossbar
        if is_checked and requested not in realms and self.method == ANONYMOUS:
            raise HandshakeAborted(
                errors.NO_SUCH_REALM, f"there is no realm {requested!r}; there are {', '.join(realms)}"
            )
        return requested

    def _is_alias(self, name: str, realm: str) -> bool:
        """Return whether ``name`` is WAMP's other name for ``realm``."""
        return name == TUTORIAL_REALM and realm == self._listener.realm and not self._listener.wamp.realms

    def _build_login(self, user: str = "", password: str = "", token: str = "", info: object = None) -> Login:
        listener = self._listener
        assert self.hello is not None
        details = self.hello.details
        resume = None
        if details.resume_token:
            session, _, secret = details.resume_token.partition(":")
            if wamp_id_of(session) == details.resume_session:
                resume = Resume(session, secret)

        is_default_alias = self._is_alias(self.realm, listener.realm)
        wamp = WampHello(
            method=configured_method(self.method),
            realm=self.realm,
            realm_alias=TUTORIAL_REALM if self._is_alias(TUTORIAL_REALM, listener.realm) else "",
            listener_realm=listener.realm,
            authid=details.authid or "",
            authrole=details.authrole or "",
            authextra=details.authextra,
            offers_cookie=self._offers_cookie,
            is_crossbar_exact=listener.wamp.is_crossbar_exact,
        )
        return Login(
            realm="" if is_default_alias or self.realm == listener.realm else self.realm,
            user=user,
            password=password,
            token=token,
            info=info,
            client=details.agent or "WAMP",
            features=("resume",) if details.resumable else (),
            resume=resume,
            wamp=wamp,
        )
