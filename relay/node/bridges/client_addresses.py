"""Lists the addresses at which clients reach this node, for its entry in a service registry."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from relay.config import Listener
from relay.config.addresses import format_host_port
from relay.dialects.registry import ADMIN, RELAY, on_streams, on_websocket
from relay.node.endpoints import parse_endpoint
from relay.util.addresses import is_loopback

ALL_INTERFACES: Final = ("", "0.0.0.0", "::")


def client_addresses(
    listeners: Iterable[tuple[Listener, int]], host: str, *, is_host_configured: bool, announced: Sequence[str] = ()
) -> dict[str, tuple[str, ...]]:
    """Return the URLs of the listeners, by protocol.

    Args:
        listeners: Each listener with its bound port, or with 0 if it is not open.
        host: The address under which the node registers.
        is_host_configured: Whether ``host`` also replaces a listener's own address, as it must behind a NAT.
        announced: The setting ``addresses``, which replaces the URLs of relay's protocol.
    """
    is_host_local = host == "localhost" or is_loopback(host)
    urls: dict[str, tuple[str, ...]] = {}
    for listener, bound_port in listeners:
        endpoint = parse_endpoint(listener.address)
        port = bound_port or int(endpoint.options.get("port", 0))
        if not port or listener.transport == "stun" or (endpoint.is_local and not is_host_local):
            continue

        uses_host = endpoint.interface in ALL_INTERFACES or (is_host_configured and not endpoint.is_local)
        address = format_host_port(host if uses_host else endpoint.interface, port)
        for protocol in listener.protocols:
            if protocol != ADMIN:
                urls[protocol] = (*urls.get(protocol, ()), url_for(listener, protocol, address))

    if announced:
        urls[RELAY] = tuple(announced)
    return urls


def url_for(listener: Listener, protocol: str, address: str) -> str:
    """Return the URL at which ``listener``, reached at ``address``, serves ``protocol``."""
    has_tls = listener.tls is not None
    if listener.transport != "stream":
        return f"{listener.transport}://{address}"
    if protocol in ("http", "grpc", "proxy"):
        return f"{'https' if has_tls else 'http'}://{address}"
    is_direct = on_streams([protocol]) and not listener.websocket.required
    if is_direct or "websocket" not in listener.protocols:
        return f"{'tls' if has_tls else 'tcp'}://{address}"
    return websocket_url_for(listener, protocol, address)


def websocket_url_for(listener: Listener, protocol: str, address: str) -> str:
    """Return the URL at which ``listener``, reached at ``address``, serves ``protocol`` over WebSocket."""
    own_paths = (spec.path for spec in on_websocket([protocol]) if spec.protocol == protocol and spec.path)
    return f"{'ws' if listener.tls is None else 'wss'}://{address}{next(own_paths, listener.websocket.path)}"
