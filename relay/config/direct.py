"""Settings for peer-to-peer connections between clients, and for TURN: the ``direct`` section."""

from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Count, Positive, PositiveSeconds, Secret, Section, Text

Port = Annotated[int, Meta(ge=1024, le=65_535)]
_HOST_PATTERN = r"([A-Za-z0-9.-]+|\[[0-9A-Fa-f:]+\])"
_TurnUrl = Annotated[str, Meta(pattern=rf"^turns?:{_HOST_PATTERN}(:[0-9]{{1,5}})?(\?transport=(udp|tcp))?\Z")]


class Turn(Section, frozen=True, kw_only=True):
    """A TURN server on all listeners with `transport: stun`, for browsers that cannot reach each other directly."""

    addresses: Annotated[
        tuple[Text, ...],
        Meta(min_length=1, max_length=2, description="this machine's addresses to relay from: IPv4, IPv6 or both"),
    ]
    public_address: Annotated[
        str, Meta(description="IPv4 address at which peers reach the relayed ports, if the node is behind a NAT")
    ] = ""
    port_min: Annotated[Port, Meta(description="lowest UDP port to relay from")] = 49_152
    port_max: Annotated[Port, Meta(description="highest UDP port to relay from")] = 65_535
    secret: Annotated[
        Secret, Meta(description="signs credentials, so that other programs can issue them; empty: the nodes' own keys")
    ] = ""
    credentials_s: Annotated[
        PositiveSeconds, Meta(description="how long credentials remain valid for new allocations"), ADVANCED
    ] = 3600.0
    allocation_s_max: Annotated[
        PositiveSeconds, Meta(description="longest life of an allocation that is refreshed")
    ] = 86_400.0
    allocations_max: Annotated[
        Positive, Meta(description="allocations on this node; each takes a port. Half of `ulimit -n` at most")
    ] = 10_000
    allocations_per_realm_max: Annotated[Positive, Meta(description="allocations of all users of a realm")] = 10_000
    allocations_per_user_max: Annotated[Positive, Meta(description="allocations of one user")] = 32
    bytes_per_s_per_realm_max: Annotated[
        Count, Meta(description="bytes per second relayed for a realm, in both directions together; 0: no limit")
    ] = 0
    bytes_per_s_per_user_max: Annotated[
        Count, Meta(description="bytes per second relayed for one user, in both directions together; 0: no limit")
    ] = 4_000_000
    peers_max: Annotated[
        Positive, Meta(description="TURN permissions per allocation, and separately channels"), ADVANCED
    ] = 64
    allow: Annotated[
        tuple[Text, ...], Meta(description="loopback, link-local or private networks (CIDR) that are allowed as peers")
    ] = ()
    deny: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that are not allowed as peers")] = ()


class ExternalTurnServer(Section, frozen=True, kw_only=True):
    """A TURN server other than relay's own. Set either `secret`, or `username` and `password`."""

    urls: Annotated[
        tuple[_TurnUrl, ...],
        Meta(min_length=1, max_length=8, description="its URLs, such as `turns:turn.example.org:443?transport=tcp`"),
    ]
    secret: Annotated[
        Secret, Meta(description="secret with which the node issues temporary credentials (`static-auth-secret`)")
    ] = ""
    credentials_s: Annotated[PositiveSeconds, Meta(description="how long temporary credentials are valid")] = 3600.0
    username: Annotated[str, Meta(description="fixed username")] = ""
    password: Annotated[Secret, Meta(description="fixed password, which clients get to see")] = ""


class Direct(Section, frozen=True, kw_only=True):
    """Peer-to-peer connections between clients, which bypass the node. Clients need the `direct` permission."""

    ice_servers: Annotated[
        tuple[Text, ...], Meta(description="additional STUN servers for clients, as `stun:HOST:PORT`")
    ] = ()
    turn_servers: Annotated[
        tuple[ExternalTurnServer, ...], Meta(max_length=4, description="external TURN servers for clients")
    ] = ()
    public_host: Annotated[
        str,
        Meta(
            pattern=rf"^{_HOST_PATTERN}?\Z",
            description="name or address at which clients reach this node's STUN and TURN listeners, without a port; "
            "empty: the public IPv4 address in `turn`, or else the host of the client's own URL",
        ),
    ] = ""
    guess_ports: Annotated[
        bool, Meta(description="let clients probe unannounced ports of each other's NAT, up to 1024 per attempt")
    ] = True
    ring_s: Annotated[PositiveSeconds, Meta(description="time within which the other side must accept a call")] = 30.0
    calls_max: Annotated[
        Positive, Meta(description="concurrent calls on this node, including unanswered invitations")
    ] = 10_000
    calls_per_session_max: Annotated[
        Positive, Meta(description="concurrent calls per session, including unanswered invitations"), ADVANCED
    ] = 16
    turn: Annotated[Turn | None, Meta(description="TURN; without this section, the node relays no datagrams")] = None


def turn_problems(turn: Turn) -> Iterator[str]:
    """Yield an error message for each problem in the ``direct.turn`` section."""
    try:
        addresses = [ip_address(address) for address in turn.addresses]
        if len({address.version for address in addresses}) < len(addresses) or any(
            address.is_unspecified for address in addresses
        ):
            yield "direct.turn.addresses: expected one of IPv4, one of IPv6, or both, and neither 0.0.0.0 nor ::"
    except ValueError as error:
        yield f"direct.turn.addresses: {error}"
    network = partial(ip_network, strict=False)
    named: list[tuple[str, str, Callable[[str], object]]] = [
        *(("public_address", entry, IPv4Address) for entry in (turn.public_address,) if entry),
        *((name, entry, network) for name in ("allow", "deny") for entry in getattr(turn, name)),
    ]
    for name, text, read in named:
        try:
            read(text)
        except ValueError:
            expected = "an address of IPv4" if name == "public_address" else "a network such as 10.0.0.0/8"
            yield f"direct.turn.{name}: expected {expected}, got {text!r}"
    if turn.port_min > turn.port_max:
        yield "direct.turn.port_min: is above port_max"
