"""Configures a ``NodeProcess`` with a listener for each transport, for the campaigns that use them all.

- tcp: relay's stream protocol. ``ws`` uses the node's HTTP listener.
- secure: a stream inside the secure channel.
- udp: one frame per datagram.
- udps: UDP inside the secure channel.
- kcp: KCP with AES-GCM and the ``game`` profile.
- quic: QUIC with a test certificate.
"""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any, Final

import attrs

from relay.bench.certificates import make_certificate
from relay.client.options import ClientOptions, KcpSettings, TlsFiles
from relay.client.protocol.reconnect import FIRST_USE
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

KCP: Final = KcpSettings(key="campaign", profile="game")
DATAGRAMS: Final = frozenset({"udp", "udps", "kcp", "quic"})


@attrs.frozen
class Way:
    """One transport of a node, with the template of its URL and the largest body that it can carry."""

    name: str
    port: int
    form: str
    body_bytes_max: int = 1_000_000

    def url(self, port: int = 0) -> str:
        """Return the URL for clients, optionally with a proxy's ``port``."""
        return self.form.format(port or self.port)

    @property
    def datagrams(self) -> bool:
        """Whether the transport uses datagrams, and so needs a datagram proxy."""
        return self.name in DATAGRAMS


def client_options(node: NodeProcess, **more: Any) -> ClientOptions:
    """Return client options that work for every transport of ``node``."""
    return ClientOptions(kcp=KCP, tls=TlsFiles(ca=str(node.folder / "certificate.pem")), **more)


def plain_ways(node: NodeProcess) -> list[Way]:
    """Return the TCP and WebSocket transports, which every node has."""
    return [Way("tcp", node.stream, "tcp://127.0.0.1:{}"), Way("ws", node.web, "ws://127.0.0.1:{}/ws")]


def add_wss(node: NodeProcess, certificate: str, key: str) -> Way:
    """Add a listener for WebSocket over TLS to ``node``, which has not started."""
    port = free_port()
    listener = {"name": "wss", "address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["websocket"]}
    node.config["listeners"].append(listener | {"tls": {"certificate": certificate, "key": key}})
    return Way("wss", port, "wss://127.0.0.1:{}/ws")


def every_transport(node: NodeProcess, **limits: Any) -> dict[str, Way]:
    """Add a listener for each transport to ``node``, which has not started, and return the transports by name."""
    secure = free_port()
    udp, udps, kcp, quic = (free_port() for _ in range(4))
    certificate, key = make_certificate(str(node.folder))
    node.config["listeners"] += [
        {"name": "secure", "address": f"tcp:{secure}:interface=127.0.0.1", "protocols": ["relay"], "secure": {}},
        {"name": "udp", "address": f"udp:127.0.0.1:{udp}", "transport": "udp"},
        {"name": "udps", "address": f"udp:127.0.0.1:{udps}", "transport": "udp", "secure": {}},
        {
            "name": "kcp",
            "address": f"udp:127.0.0.1:{kcp}",
            "transport": "kcp",
            "kcp": {"key": KCP.key, "profile": KCP.profile, **limits},
        },
        {
            "name": "quic",
            "address": f"udp:127.0.0.1:{quic}",
            "transport": "quic",
            "tls": {"certificate": certificate, "key": key},
        },
    ]
    ways = (
        *plain_ways(node),
        Way("secure", secure, f"tcp://127.0.0.1:{{}}?key={FIRST_USE}"),
        Way("udp", udp, "udp://127.0.0.1:{}", 1000),
        Way("udps", udps, f"udp://127.0.0.1:{{}}?key={FIRST_USE}", 1000),
        Way("kcp", kcp, "kcp://127.0.0.1:{}"),
        Way("quic", quic, "quic://127.0.0.1:{}"),
    )
    return {way.name: way for way in ways}


def chosen(names: str, node: NodeProcess, parser: ArgumentParser) -> list[Way]:
    """Add all listeners to ``node``, and return the transports in ``names``, a comma-separated list or ``all``."""
    available = every_transport(node)
    selected = list(available) if names == "all" else names.split(",")
    if unknown := [name for name in selected if name not in available]:
        parser.error(f"no transport {unknown[0]}; there are {', '.join(available)}")
    return [available[name] for name in selected]
