"""The bodies of the ``$tunnel.…`` calls and notifications between a client and a node."""

from __future__ import annotations

import hashlib
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from relay.wire._masked_repr import masked_repr

PREFIX: Final = "$tunnel"
_LABEL: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
NAME_PATTERN: Final = rf"^({_LABEL}(\.{_LABEL})*)?(?!\n)$"
"""Matches tunnel names and hosts: lower-case DNS names."""
PATH_PATTERN: Final = r"^(/(?!\.\.?(/|$))[A-Za-z0-9._~-]+)*/?(?!\n)$"
NETWORKS_MAX: Final = 64

Kind = Literal["tcp", "udp", "http"]
Balance = Literal["alone", "round_robin", "weighted", "sticky"]
Name = Annotated[str, Meta(max_length=200, pattern=NAME_PATTERN)]
Port = Annotated[int, Meta(ge=0, le=65_535)]
Number = Annotated[int, Meta(ge=1, lt=2**32)]
Short = Annotated[str, Meta(max_length=255)]
Networks = Annotated[tuple[Short, ...], Meta(max_length=NETWORKS_MAX)]


class TunnelRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A client's request to open a tunnel.

    Attributes:
        name: The tunnel's name, or '' to let the node choose.
        port: The public port, or 0 to let the node choose.
        host: For an HTTP tunnel, ``host`` and ``path`` select the requests that are routed to the tunnel.
        balance: The load balancing policy. With ``alone``, this client replaces any other client of the same user that
            has a tunnel with this name. With any other policy, all clients that request the same name and policy
            share the name.
        allow: The networks from which external clients may connect.
        deny: The networks from which external clients may not connect.
        target: The destination, which is shown to operators.
        announced: Whether the tunnel client tells its local service the source address of each stream. If so, the node
            must not reuse one stream for several external clients.
        host_header: The ``Host`` header that the service of an HTTP tunnel gets, or '' for the public host. A
            ``Location`` that names it is rewritten to the public host.
        rewrite_responses: Whether to rewrite the service's cookies too, and its redirects to any port of that host.
        hashed_password: The ``hash_password`` of the password that visitors of an HTTP tunnel must give, or ''.
    """

    kind: Kind
    name: Name = ""
    port: Port = 0
    host: Name = ""
    path: Annotated[str, Meta(max_length=255, pattern=PATH_PATTERN)] = ""
    balance: Balance = "alone"
    weight: Annotated[int, Meta(ge=1, le=256)] = 1
    allow: Networks = ()
    deny: Networks = ()
    bytes_per_s_max: Annotated[int, Meta(ge=0, lt=2**53)] = 0
    target: Short = ""
    announced: bool = False
    host_header: Annotated[str, Meta(max_length=255, pattern=r"^[A-Za-z0-9._:\[\]-]*\Z")] = ""
    rewrite_responses: bool = False
    # Traces mask a field whose name ends in "password".
    hashed_password: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?(?!\n)$")] = ""

    def __repr__(self) -> str:
        return masked_repr(self, "hashed_password")


def hash_password(password: bytes) -> str:
    """Return the form in which nodes get and compare a tunnel's password.

    The hash is fast because every request is checked, and has no salt because the clients that share a name must agree
    on it. It must therefore be kept secret too.
    """
    return hashlib.sha256(b"relay tunnel:" + password).hexdigest()


class TunnelGrant(msgspec.Struct, frozen=True, omit_defaults=True):
    """The node's reply for an opened tunnel.

    Attributes:
        url: The public URL. If it has no host, use the host by which the client reaches the node.
        secret: The secret of the direct UDP path.
    """

    name: str
    url: str
    port: int = 0
    secret: bytes = b""

    def __repr__(self) -> str:
        return masked_repr(self, "secret")


class FlowWindows(msgspec.Struct, frozen=True):
    """Flow control limits for a multiplexed connection.

    A stream's window can grow to ``stream_bytes_max``, while the total growth of all streams is limited to
    ``carrier_bytes_max``.
    """

    streams_max: int = 1024
    stream_bytes_max: int = 16_777_216
    carrier_bytes_max: int = 67_108_864


class Lease(msgspec.Struct, frozen=True):
    """Describes a client's multiplexed connection (carrier).

    Attributes:
        ticket: The credential that the client presents whenever it connects.
        away_s: How long the carrier survives while disconnected.
        tunnels: The numbers of the open tunnels.
        websocket: Whether the node accepts the carrier inside a WebSocket. Always true, but clients may check it.
    """

    ticket: str
    away_s: float
    windows: FlowWindows
    tunnels: tuple[int, ...] = ()
    websocket: bool = False

    def __repr__(self) -> str:
        return masked_repr(self, "ticket")


class OpenTunnelCommand(msgspec.Struct, frozen=True):
    """An operator's request that a client open a tunnel to ``target``."""

    wanted: TunnelRequest
    target: Short


class TunnelClosedNotice(msgspec.Struct, frozen=True):
    """Notifies a client that the node closed one of its tunnels. Open streams may continue."""

    number: int
    why: str
