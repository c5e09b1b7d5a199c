"""Builds the details of sessions and logins for listeners with ``wamp.conventions: crossbar-exact``.

They have every key that Crossbar.io sends, so that no application fails for a missing one. A value that relay does not
know, or does not reveal, is null.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from relay.dialects.wamp.crossbar import authextra_of, authprovider_of, format_peer
from relay.dialects.wamp.uris import wamp_id_of
from relay.wire.audience import authid_of

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer
    from relay.util.header_filter import ForwardedHeaders
    from relay.wire.handshake import WampHello

_TRANSPORT_KEYS: Final = (
    *("channel_type", "channel_framing", "channel_serializer", "own", "peer", "is_server", "own_pid", "own_tid"),
    *("own_fd", "is_secure", "channel_id", "peer_cert", "websocket_protocol", "websocket_extensions_in_use"),
    *("http_headers_received", "http_headers_sent", "http_cbtid"),
)
_SERIALIZER_NUMBERS: Final = {"json": 1, "msgpack": 2, "cbor": 3}
_BRIDGE_TRANSPORT: Final = {"channel_type": "function", "channel_framing": "native", "channel_serializer": "null"}


def expects_crossbar_messages(session: Session, identity: Identity | None = None) -> bool:
    """Return whether a session has logged in on a listener with Crossbar's exact conventions."""
    if session.is_in_process:  # A component's listener is not in the configuration.
        machine = None if session.peer is None else session.peer.machine
        return machine is not None and machine.setting.listener.wamp.is_crossbar_exact
    label = (identity or session.identity).wamp_listener
    config = session.hub.config
    listeners = (*config.listeners, *config.standby_listeners)
    return any(listener.wamp.is_crossbar_exact and listener.label == label for listener in listeners)


def transport_details(peer: IPeer | None, headers: ForwardedHeaders = ()) -> dict[str, Any]:
    """Describe a client's connection. Of its request's headers, only ``headers`` are revealed."""
    details: dict[str, Any] = dict.fromkeys(_TRANSPORT_KEYS)
    if peer is None:
        return details

    is_secure = peer.transport in ("tls", "wss")
    details["channel_type"] = "tls" if is_secure else "tcp"
    details |= {"peer": format_peer(peer.address), "is_server": True, "is_secure": is_secure, "channel_id": {}}
    protocol, *variant = peer.dialect.split(".")
    if protocol != "wamp":
        return details

    # Crossbar names the serializer only for RawSocket, and a subprotocol even there.
    if variant[0] == "raw":
        variant = variant[1:]
        details |= {"channel_framing": "rawsocket", "channel_serializer": variant[0]}
    else:
        received = {name.decode(): value.decode("latin-1") for name, value in headers}
        details |= {"channel_framing": "websocket", "http_headers_received": received, "http_headers_sent": {}}
    details["websocket_protocol"] = ".".join(["wamp.2", *variant])
    return details


def authorizer_details(session: Session, identity: Identity, headers: ForwardedHeaders = ()) -> dict[str, Any]:
    """Return the ``session`` argument of an authorizer."""
    details: dict[str, Any] = dict.fromkeys(("authid", "authmethod", "authprovider", "authextra"))
    details |= {"session": wamp_id_of(session.id), "authrole": identity.known_as}
    details["transport"] = transport_details(session.peer, headers)
    if not session.id:  # It serves an HTTP bridge, which does not log in.
        details["transport"] |= _BRIDGE_TRANSPORT
        return details

    # An auth webhook's data is meant for that client alone.
    assigned = None if identity.source_kind == "http" else identity.extra
    address = None if session.peer is None else session.peer.address
    return details | {
        "authid": authid_of(identity.acting_user, session.id),
        "authmethod": identity.wamp_method or identity.method,
        "authprovider": authprovider_of(identity),
        "authextra": authextra_of(assigned, identity.claimed_extra, address),
    }


def monitor_details(session: Session) -> dict[str, Any]:
    """Return the details for ``wamp.session.get`` and ``on_join``. They never include headers, which hold secrets."""
    details = authorizer_details(session, session.identity)
    return details | {
        "realm": session.realm.name,
        "authid": authid_of(session.user, session.id),
        "serializer": _SERIALIZER_NUMBERS.get(details["transport"]["channel_serializer"]),
        "resumed": False,
        "resumable": False,
        "resume_token": None,
    }


def authenticator_details(wamp: WampHello, method: str, peer: IPeer, headers: ForwardedHeaders) -> dict[str, Any]:
    """Return the ``details`` argument of an authenticator, apart from a ticket."""
    details = {
        "session": wamp_id_of(wamp.session_id),
        "authmethod": method,
        "authextra": wamp.authextra,
        "transport": transport_details(peer, headers) | {"client_cert": None},
    }
    if method in ("wampcra", "cryptosign"):
        details |= {"authid": wamp.authid or None, "authrole": wamp.authrole or None}
    return details
