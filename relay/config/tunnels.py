"""The configuration of tunnels: where their ports are, and how much each user may have."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Count, Name, Positive, PositiveSeconds, Seconds, Section, Text
from relay.wire.tunnels.frames import WINDOW_BYTES
from relay.wire.tunnels.messages import NAME_PATTERN

Ports = Annotated[int, Meta(ge=1, le=65_535)] | Annotated[str, Meta(pattern=r"^[0-9]{1,5}(-[0-9]{1,5})?\Z")]


def port_range(ports: int | str) -> range:
    """The ports that ``2222`` or ``"20000-20999"`` stands for."""
    first, _, last = str(ports).partition("-")
    return range(int(first), int(last or first) + 1)


class Quota(Section, frozen=True, kw_only=True):
    """What the tunnels of one user may use together."""

    ports: Annotated[tuple[Ports, ...], Meta(description="ports for TCP and UDP: `2222`, `20000-20999`")] = (
        "20000-20999",
    )
    hosts: Annotated[
        tuple[Text, ...],
        Meta(description="hosts for HTTP beside those below `domain`: `example.org`, `*.example.org`"),
    ] = ()
    clients_max: Annotated[Positive, Meta(description="clients at once, also those that are away")] = 64
    tunnels_max: Annotated[Count, Meta(description="tunnels at once")] = 16
    streams_max: Annotated[Positive, Meta(description="connections at once")] = 2048
    bytes_per_s_max: Annotated[Count, Meta(description="bytes per second in each direction; 0: no limit")] = 0
    bytes_per_day_max: Annotated[
        Count, Meta(description="bytes in both directions per day (UTC), counted since the node started; 0: no limit")
    ] = 0


class OwnQuota(Quota, frozen=True, kw_only=True):
    """The quota of certain users or tokens. The ports and hosts that it names are theirs alone."""

    ports: Annotated[tuple[Ports, ...], Meta(description="their ports; empty: those of `tunnels.quota`")] = ()
    users: Annotated[tuple[Name, ...], Meta(description="users or patterns; each has a quota of its own")] = ()
    tokens: Annotated[tuple[Name, ...], Meta(description="ids of tokens (`jti`); each has a quota of its own")] = ()
    realm: Annotated[Name, Meta(description="their realm")] = "default"


class Tunnels(Section, frozen=True, kw_only=True):
    """Clients with the permission `expose` make their services reachable through this node: docs/tunnels.md."""

    interface: Annotated[
        Text, Meta(description="IP address on which the ports of tunnels listen; `0.0.0.0` or `::`: all")
    ] = "127.0.0.1"
    host: Annotated[
        str, Meta(description="name under which visitors reach these ports; empty: as the client knows the node")
    ] = ""
    domain: Annotated[
        str, Meta(min_length=1, pattern=NAME_PATTERN, description="an HTTP tunnel `demo` is `demo.DOMAIN`")
    ] = "localhost"
    proxy_protocol: Annotated[
        bool, Meta(description="expect a PROXY protocol header from each connection to a TCP port of a tunnel")
    ] = False
    quota: Quota = Quota()
    quotas: Annotated[tuple[OwnQuota, ...], Meta(description="replace `quota`; the first that fits counts")] = ()
    away_s: Annotated[
        PositiveSeconds, Meta(description="how long a client keeps its tunnels and streams without a connection")
    ] = 45.0
    drain_s: Annotated[Seconds, Meta(description="a stopping node waits this long for open streams to end")] = 30.0
    clients_max: Annotated[Positive, Meta(description="clients with tunnels, on the node")] = 1000
    streams_max: Annotated[Positive, Meta(description="connections at once through one client")] = 1024
    streams_per_address_max: Annotated[
        Positive, Meta(description="connections from one address to one TCP port; loopback has no limit")
    ] = 256
    window_bytes_max: Annotated[
        int, Meta(ge=WINDOW_BYTES, le=2**30, description="largest window: bytes of one stream that are under way")
    ] = 16_777_216
    windows_bytes_max: Annotated[
        Count, Meta(description="by how much the windows of one client's streams may grow together")
    ] = 67_108_864
    flows_max: Annotated[Positive, Meta(description="addresses that send to one UDP port")] = 1024
    flow_idle_s: Annotated[PositiveSeconds, Meta(description="such an address is forgotten after this silence")] = 60.0
