"""Builds the STUN and TURN URLs of the node's listeners (RFC 7064 and RFC 7065)."""

from __future__ import annotations

from collections.abc import Iterable

from relay.config import Listener
from relay.config.direct import Direct
from relay.nat.ice.address_policy import scope_of
from relay.node.endpoints import parse_endpoint
from relay.protocols.datagram.sockets import datagram_address


def stun_urls(config: Direct, listeners: Iterable[Listener]) -> tuple[str, ...]:
    """Return one URL for each UDP port that answers binding requests."""
    urls_by_port: dict[int, str] = {}
    for listener in listeners:
        if listener.address.startswith("udp:") and listener.transport in ("udp", "stun"):
            _, port = datagram_address(listener.address)
            if port:
                urls_by_port.setdefault(port, f"stun:{_advertised_host(config, listener)}:{port}")
    return tuple(urls_by_port.values())


def turn_urls(config: Direct, listeners: Iterable[Listener]) -> tuple[str, ...]:
    """Return one URL for each port and transport that serves TURN."""
    urls: dict[tuple[str, str], str] = {}
    for listener in listeners:
        address = parse_endpoint(listener.address)
        if listener.transport == "stun" and "port" in address.options:
            scheme = "turn" if listener.tls is None else "turns"
            host = _advertised_host(config, listener)
            port = address.options["port"]
            transport = "udp" if address.kind == "udp" else "tcp"
            urls.setdefault((port, transport), f"{scheme}:{host}:{port}?transport={transport}")
    return tuple(urls.values())


def _advertised_host(config: Direct, listener: Listener) -> str:
    """Return the host at which clients reach ``listener``, or "" if they must insert the host of their own URL."""
    if config.public_host:
        return config.public_host
    if config.turn is None or listener.tls is not None:  # A certificate is rarely valid for an IP address.
        return ""

    # The TURN address would not do for a listener that has another address, or that also serves IPv6.
    relay_host = next((host for host in config.turn.addresses if ":" not in host), "")
    if _bound_host(listener) not in ("0.0.0.0", relay_host):
        return ""
    if config.turn.public_address:
        return config.turn.public_address
    return relay_host if scope_of(relay_host) == "public" else ""


def _bound_host(listener: Listener) -> str:
    address = parse_endpoint(listener.address)
    if address.kind == "udp":
        return datagram_address(listener.address)[0]
    return address.options.get("interface") or ("::" if address.kind == "tcp6" else "0.0.0.0")
