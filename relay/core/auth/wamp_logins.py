"""Applies a listener's ``wamp.methods`` and ``wamp.realms`` to the identity that a login has produced.

The handshake knows only the method that the client claims. A client that offers a ticket and then sends an empty one is
a guest, which shows only once the authenticators have answered. How the client really logged in is therefore recorded
in its identity, and checked whenever that is revalidated: before its session starts, after a reload, on a resume, and
when a cookie repeats the login.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs
import msgspec

from relay.core.auth.wamp import NAME as CONFIGURED_USER
from relay.core.auth.wamp import TICKET, wamp_hello_of
from relay.errors import Unauthenticated

if TYPE_CHECKING:
    from relay.config import Config, Listener
    from relay.core.identity import Identity
    from relay.interfaces import IPeer
    from relay.wire.handshake import Hello, WampHello

ANONYMOUS: Final = "anonymous"
APPROVED_GUEST: Final = "anonymous-approved"
"""The kind of source for the anonymous clients that an authenticator procedure has approved."""
CLAIMED_BYTES_MAX: Final = 4096
"""The largest ``authextra`` that a session keeps. A guest can send it, and a login cookie outlives the session."""
_WAMP_AND_CARRIERS: Final = frozenset(("wamp", "websocket", "http", "grpc", "admin", "proxy"))
"""The entries of a listener's ``protocols`` that do not invite the sessions of another protocol."""


def record_wamp_login(identity: Identity, hello: Hello, peer: IPeer) -> Identity:
    """Return ``identity`` with the method and listener of a WAMP login. Other logins are returned unchanged."""
    wamp = wamp_hello_of(hello)
    if wamp is None or identity.wamp_method or identity.is_from_cookie:
        return identity  # A cookie keeps the record of the login that it repeats.

    has_empty_ticket = wamp.method == TICKET and not (hello.password or hello.token)
    is_guest = (
        wamp.method == ANONYMOUS
        or identity.source_kind in (ANONYMOUS, APPROVED_GUEST)
        or (has_empty_ticket and not identity.user)
    )
    # A procedure, webhook or plugin may put a guest into any realm. The client may not.
    has_requested_realm = bool(wamp.realm) and identity.realm == (hello.realm or wamp.listener_realm)
    return attrs.evolve(
        identity,
        wamp_method=ANONYMOUS if is_guest else wamp.method,
        wamp_listener=peer.listener,
        has_guest_realm=is_guest and (identity.source_kind == ANONYMOUS or has_requested_realm),
        claimed_extra=_claimed_extra(identity, wamp),
    )


def _claimed_extra(identity: Identity, wamp: WampHello) -> str:
    """Return the client's ``authextra`` as JSON, for the two logins after which Crossbar passes it on.

    Wherever an application has decided about the login, its authorizer may rely on ``authextra`` being that decision.
    """
    is_static = (identity.source_kind, wamp.method) in ((ANONYMOUS, ANONYMOUS), (CONFIGURED_USER, TICKET))
    if not (wamp.is_crossbar_exact and is_static and wamp.authextra):
        return ""
    try:
        claimed = msgspec.json.encode(wamp.authextra)
    except TypeError, ValueError, RecursionError:
        raise Unauthenticated("authextra: use only values that JSON can represent") from None
    if len(claimed) > CLAIMED_BYTES_MAX:
        raise Unauthenticated(f"authextra has {len(claimed)} bytes; at most {CLAIMED_BYTES_MAX} are allowed")
    return claimed.decode()


def check_wamp_login(config: Config, identity: Identity) -> None:
    """Raise ``Unauthenticated`` if the listener of a WAMP login does not accept its method or realm."""
    if not identity.wamp_method:
        _check_guest_of_another_protocol(config, identity)
        return
    listener = wamp_listener_of(config, identity)
    if listener is None:
        return
    methods = listener.wamp.methods
    if methods and identity.wamp_method not in methods:
        raise Unauthenticated(
            f"logins by {identity.wamp_method} are not accepted (wamp.methods); there are {', '.join(methods)}"
        )
    if identity.has_guest_realm:
        _check_guest_realm(listener, identity)


def _check_guest_of_another_protocol(config: Config, identity: Identity) -> None:
    """Apply ``auth.anonymous.any_realm``, and hold the other guests of a Crossbar listener to its ``wamp.realms`` too.

    Every WebSocket also speaks relay's own protocol, and after an import nothing else keeps its guests out of a realm.
    A listener that lists another protocol, which no import does, is meant to serve those clients in its own realm.
    """
    if identity.source_kind != ANONYMOUS:
        return
    label = identity.source.split(":", 2)[-1]  # The source names the locality, and then the listener.
    listener = _find_listener(config, label)
    if listener is None:
        return
    if not (listener.wamp.follows_crossbar and listener.wamp.realms):
        if not config.auth.anonymous.any_realm and identity.realm != listener.realm:
            raise Unauthenticated(
                f"guests may join only the listener's realm, not {identity.realm!r}; log in, "
                "or set auth.anonymous.any_realm"
            )
        return
    invites_other_protocols = not _WAMP_AND_CARRIERS.issuperset(listener.protocols)
    if invites_other_protocols and identity.realm == listener.realm:
        return
    _check_guest_realm(listener, identity)


def _check_guest_realm(listener: Listener, identity: Identity) -> None:
    realms = listener.wamp.realms or (listener.realm,)
    if identity.realm not in realms:
        raise Unauthenticated(
            f"guests may not join the realm {identity.realm!r} (wamp.realms); there are {', '.join(realms)}"
        )


def wamp_listener_of(config: Config, identity: Identity) -> Listener | None:
    """Return the listener on which a WAMP client logged in, or None if it is none of this node's."""
    return _find_listener(config, identity.wamp_listener) if identity.wamp_method else None


def _find_listener(config: Config, label: str) -> Listener | None:
    listeners = (*config.listeners, *config.standby_listeners)
    return next((listener for listener in listeners if listener.label == label), None)
