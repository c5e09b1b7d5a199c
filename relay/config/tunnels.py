"""Settings for tunnels, including their ports and per-user quotas: the ``tunnels`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Count, Name, Positive, PositiveSeconds, Seconds, Section, Text
from relay.wire.tunnels.frames import WINDOW_BYTES
from relay.wire.tunnels.messages import NAME_PATTERN

Ports = Annotated[int, Meta(ge=1, le=65_535)] | Annotated[str, Meta(pattern=r"^[0-9]{1,5}(-[0-9]{1,5})?\Z")]


def port_range(ports: int | str) -> range:
    """Convert a port such as ``2222``, or a range such as ``"20000-20999"``, to a ``range``."""
    first, _, last = str(ports).partition("-")
    return range(int(first), int(last or first) + 1)


class Quota(Section, frozen=True, kw_only=True):
    """Limits on the combined usage of all the tunnels of one user."""

    ports: Annotated[tuple[Ports, ...], Meta(description="ports for TCP and UDP: `2222`, `20000-20999`")] = (
        "20000-20999",
    )
    hosts: Annotated[
        tuple[Text, ...],
        Meta(description="HTTP hosts allowed in addition to those under `domain`: `example.org`, `*.example.org`"),
    ] = ()
    clients_max: Annotated[Positive, Meta(description="concurrent clients, including disconnected ones")] = 64
    tunnels_max: Annotated[Count, Meta(description="concurrent tunnels")] = 16
    streams_max: Annotated[Positive, Meta(description="concurrent connections")] = 2048
    bytes_per_s_max: Annotated[Count, Meta(description="bytes per second in each direction; 0: no limit")] = 0
    bytes_per_day_max: Annotated[
        Count, Meta(description="bytes in both directions per day (UTC), counted since the node started; 0: no limit")
    ] = 0


class OwnQuota(Quota, frozen=True, kw_only=True):
    """A quota for specific users or tokens. Its ports and hosts are reserved for them."""

    ports: Annotated[tuple[Ports, ...], Meta(description="reserved ports; empty: those of `tunnels.quota`")] = ()
    users: Annotated[tuple[Name, ...], Meta(description="users or patterns; each has a quota of its own")] = ()
    tokens: Annotated[tuple[Name, ...], Meta(description="ids of tokens (`jti`); each has a quota of its own")] = ()
    realm: Annotated[Name, Meta(description="realm of these users or tokens")] = "default"


class Tunnels(Section, frozen=True, kw_only=True):
    """Lets clients with the `expose` permission publish their services through this node. See
    docs/guides/tunnels.md."""

    interface: Annotated[
        Text, Meta(description="IP address on which the ports of tunnels listen; `0.0.0.0` or `::`: all")
    ] = "127.0.0.1"
    host: Annotated[
        str, Meta(description="public host name of these ports; empty: the name that the client uses for the node")
    ] = ""
    domain: Annotated[
        str, Meta(min_length=1, pattern=NAME_PATTERN, description="an HTTP tunnel `demo` is `demo.DOMAIN`")
    ] = "localhost"
    proxy_protocol: Annotated[
        bool, Meta(description="expect a PROXY protocol header from each connection to a TCP port of a tunnel")
    ] = False
    quota: Quota = Quota()
    quotas: Annotated[
        tuple[OwnQuota, ...], Meta(description="quotas that override `quota`; the first match applies")
    ] = ()
    away_s: Annotated[
        PositiveSeconds, Meta(description="how long a client keeps its tunnels and streams without a connection")
    ] = 45.0
    drain_s: Annotated[Seconds, Meta(description="a stopping node waits this long for open streams to end")] = 30.0
    reopen_s: Annotated[
        Seconds,
        Meta(
            description="for this long after the node starts, or another one with tunnels stops or is lost, a host "
            "whose tunnel may reopen gets 503 instead of 404; 0: always 404"
        ),
    ] = 15.0
    clients_max: Annotated[Positive, Meta(description="clients with tunnels, on the node")] = 1000
    streams_max: Annotated[Positive, Meta(description="connections at once through one client")] = 1024
    streams_per_address_max: Annotated[
        Positive, Meta(description="connections from one address to one TCP port; loopback has no limit")
    ] = 256
    window_bytes_max: Annotated[
        int,
        Meta(ge=WINDOW_BYTES, le=2**30, description="largest flow-control window: bytes in flight on one stream"),
        ADVANCED,
    ] = 16_777_216
    windows_bytes_max: Annotated[
        Count, Meta(description="total amount by which the windows of one client's streams may grow"), ADVANCED
    ] = 67_108_864
    body_bytes_max: Annotated[Positive, Meta(description="largest body of a request to an HTTP tunnel")] = 1_073_741_824
    answer_s: Annotated[
        PositiveSeconds, Meta(description="HTTP tunnels: time limit from the end of a request to the response headers")
    ] = 60.0
    silence_s: Annotated[
        PositiveSeconds, Meta(description="HTTP tunnels: a response or WebSocket may be silent for this long")
    ] = 600.0
    flows_max: Annotated[Positive, Meta(description="source addresses tracked for one UDP port"), ADVANCED] = 1024
    flow_idle_s: Annotated[
        PositiveSeconds, Meta(description="a UDP source address expires after it has sent nothing for this long")
    ] = 60.0
