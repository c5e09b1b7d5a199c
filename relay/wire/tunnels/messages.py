"""What a client and a node say about tunnels, as the bodies of ``$tunnel.…``."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

PREFIX: Final = "$tunnel"
_LABEL: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
NAME_PATTERN: Final = rf"^({_LABEL}(\.{_LABEL})*)?(?!\n)$"
"""Of names and hosts: what DNS allows, in small letters."""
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
    """A tunnel as its client asks for it.

    ``name``, ``port``: empty and 0 let the node choose. ``host``, ``path``: of HTTP. ``balance``: ``alone`` takes the
    name from the same user's other clients, the rest share it with those that say the same. ``allow``, ``deny``:
    networks of visitors. ``target``: where it leads, for operators to see. ``announced``: the client tells its
    service who visits, so each visitor needs streams of its own.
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


class TunnelGrant(msgspec.Struct, frozen=True, omit_defaults=True):
    """An open tunnel. ``url``: where visitors go; without a host, it is the one by which the client knows the node.
    ``secret``: of the shortcut for datagrams."""

    name: str
    url: str
    port: int = 0
    secret: bytes = b""


class FlowWindows(msgspec.Struct, frozen=True):
    """How much may be under way. A stream's window grows up to ``stream_bytes_max``, as long as those of the carrier
    have not grown by ``carrier_bytes_max`` together."""

    streams_max: int = 1024
    stream_bytes_max: int = 16_777_216
    carrier_bytes_max: int = 67_108_864


class Lease(msgspec.Struct, frozen=True):
    """A carrier: the ``ticket`` with which its connections greet the node, and how long it may be without one.
    ``tunnels``: the numbers of those that are open."""

    ticket: str
    away_s: float
    windows: FlowWindows
    tunnels: tuple[int, ...] = ()


class OpenTunnelCommand(msgspec.Struct, frozen=True):
    """An operator asks a client to open a tunnel to ``target``."""

    wanted: TunnelRequest
    target: Short


class TunnelClosedNotice(msgspec.Struct, frozen=True):
    """The node has closed a tunnel of the client; its open streams may go on."""

    number: int
    why: str
