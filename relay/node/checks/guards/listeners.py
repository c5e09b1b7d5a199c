"""Finds restrictions on connections and API callers that cannot take effect."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.http.origin import DEFAULT_PORTS
from relay.node.checks.common import FailsOpen

_ORIGIN: Final = re.compile(r"null|\*[^/]*|[^/]+://[^/]*")


def listener_findings(config: Config) -> Iterator[str]:
    """Yield a message for each network, origin, certificate or API key setting that has no effect."""
    for name, listeners in (("listeners", config.listeners), ("standby_listeners", config.standby_listeners)):
        for index, listener in enumerate(listeners):
            setting = f"{name}[{index}]"
            yield from _bypass_findings(listener, setting)
            yield from _network_findings(listener.allow, listener.deny, setting)
            yield from _origin_warnings(listener.websocket.origins, f"{setting}.websocket.origins")
            for integration in BUILTIN_INTEGRATIONS:
                yield from integration.guard_warnings(listener, setting)

    for index, route in enumerate(config.proxy.routes):
        yield from _network_findings(route.allow, route.deny, f"proxy.routes[{index}]")
    if config.direct.turn is not None:
        yield from _network_findings(config.direct.turn.allow, config.direct.turn.deny, "direct.turn")
    yield from _api_warnings(config)


def _bypass_findings(listener: Listener, setting: str) -> Iterator[str]:
    """Find restrictions that another of the listener's settings lets clients avoid."""
    if listener.tls is not None and listener.tls.client_required and listener.tls.plain:
        yield FailsOpen(
            f"{setting}.tls.client_required: clients can avoid it by connecting without TLS; remove tls.plain"
        )
    if listener.wamp.realms and "wamp" not in listener.protocols:
        yield f"{setting}.wamp.realms: restricts only WAMP clients; add wamp to the protocols, or remove it"
    if not (listener.allow or listener.deny):
        return

    if listener.address.startswith("unix:") and not (listener.proxy_protocol or listener.proxies.trusted):
        yield FailsOpen(
            f"{setting}: `allow` and `deny` have no effect, because clients of a Unix socket have no address; "
            "restrict the socket's mode, or behind a proxy set proxies.trusted or proxy_protocol"
        )
    if any(network.endswith("/0") for network in listener.proxies.trusted):
        yield (
            f"{setting}.proxies.trusted: includes every address, so a client behind a proxy can avoid `allow` and "
            "`deny` by forging a header; list only your proxies"
        )


def _network_findings(allow: Sequence[str], deny: Sequence[str], setting: str) -> Iterator[str]:
    try:
        allowed = [ip_network(network, strict=False) for network in allow]
        denied = [ip_network(network, strict=False) for network in deny]
    except ValueError as error:  # A standby listener is not validated until it is started.
        yield f"{setting}: {error}; correct `allow` or `deny`"
        return

    for network in (*allowed, *denied):
        if isinstance(network, IPv6Network) and network.network_address.ipv4_mapped is not None:
            ipv4 = ip_network(f"{network.network_address.ipv4_mapped}/{network.prefixlen - 96}")
            text = f"{setting}: {network} matches nobody, because such addresses are compared as IPv4; write {ipv4}"
            # Denying the whole mapped range is a usual way to prevent disguised addresses, which relay does anyway.
            is_left_open = network in denied and ipv4.prefixlen > 0 and not _is_within(ipv4, denied)
            yield FailsOpen(text) if is_left_open else text
    for network in allowed:
        if _is_within(network, denied):
            yield f"{setting}.allow: {network} has no effect, because `deny` includes it and wins; narrow `deny`"


def _is_within(network: IPv4Network | IPv6Network, others: Sequence[IPv4Network | IPv6Network]) -> bool:
    return any(network.network_address in other and network.broadcast_address in other for other in others)


def is_possible_origin(pattern: str) -> bool:
    """Return whether an entry of ``websocket.origins`` can match the Origin header of a browser."""
    default_port = DEFAULT_PORTS.get(pattern.partition("://")[0])
    if default_port and pattern.endswith(default_port):
        return False
    return _ORIGIN.fullmatch(pattern) is not None


def _origin_warnings(origins: Sequence[str], setting: str) -> Iterator[str]:
    for origin in origins:
        if not is_possible_origin(origin):
            yield (
                f"{setting}: no browser sends the origin `{origin}`; write it like `https://app.example.org`, with a "
                "scheme, and without a path or the default port"
            )


def _api_warnings(config: Config) -> Iterator[str]:
    api = config.api
    listeners = (*config.listeners, *config.standby_listeners)
    labels = dict.fromkeys(listener.label for listener in listeners)
    for index, key in enumerate(api.keys):
        for label in key.session_listeners:
            if label not in labels:
                yield (
                    f"api.keys[{index}].session_listeners: there is no listener {label!r}; use one of "
                    f"{', '.join(labels)}"
                )

    yield from _duplicate_warnings("api.keys", "hash", [key.hash for key in api.keys])
    yield from _duplicate_warnings("api.certificates", "name", [certificate.name for certificate in api.certificates])
    if api.certificates and not any(listener.tls is not None and listener.tls.client_ca for listener in listeners):
        yield "api.certificates: no listener asks for client certificates; set tls.client_ca on the API's listener"


def _duplicate_warnings(setting: str, field: str, values: Sequence[str]) -> Iterator[str]:
    last_index = {value: index for index, value in enumerate(values)}
    for index, value in enumerate(values):
        if last_index[value] != index:
            yield (
                f"{setting}[{index}]: its role, realm and names are ignored, because {setting}[{last_index[value]}] "
                f"has the same {field}; remove one of them"
            )
