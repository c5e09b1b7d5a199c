"""The sections ``fabrica`` and ``janus`` of a listener."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.due import Codec
from relay.config.types import Name, Positive, PositiveSeconds, Secret, Section

Module = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]


class FabricaModule(Section, frozen=True, kw_only=True):
    """A module whose objects are no players."""

    mod: Annotated[Module, Meta(description="its number")]
    type: Annotated[Name, Meta(description="what its objects are; the calls for one have the key `TYPE:OBJECT`")]


class Packs(Section, frozen=True, kw_only=True):
    """What both have."""

    pack_bytes_max: Annotated[
        Positive, Meta(description="largest pack, in both directions; the library's clients take no larger one")
    ] = 16_384
    idle_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a client that sends nothing for this long is closed")
    ] = 60.0


class Fabrica(Packs, frozen=True, kw_only=True):
    """Clients of Fabrica Net: docs/fabrica.md."""

    packets: Annotated[
        Literal["json", "raw"],
        Meta(
            description="`json`: packs are objects with `mod`, `seq`, `obj` and `data`, as in the library's examples; "
            "`raw`: the first one calls `fabrica.auth`, all others `fabrica.pack`"
        ),
    ] = "json"
    codec: Annotated[Codec, Meta(description="what data are for handlers and other clients")] = "raw"
    modules: Annotated[tuple[FabricaModule, ...], Meta(description="the objects of all others are a `player`")] = ()


class Janus(Packs, frozen=True, kw_only=True):
    """Clients of the gateway Janus: docs/fabrica.md. Their tokens are for `auth.janus`."""

    encrypted: Annotated[bool, Meta(description="false: no keys are exchanged, and packs are plain")] = True
    client_key: Annotated[
        Secret | None,
        Meta(description="Ed25519 key that clients sign with: its certificate or public key in PEM, or 64 hex digits"),
    ] = None
    server_key: Annotated[
        Secret | None, Meta(description="private Ed25519 key that relay signs with: in PEM, or 64 hex digits")
    ] = None
    clock_skew_s_max: Annotated[
        PositiveSeconds, Meta(description="how far the time in a handshake may be from the node's")
    ] = 5.0
    codec: Annotated[Codec, Meta(description="what data are for handlers and other clients")] = "protobuf"
    modules: Annotated[tuple[FabricaModule, ...], Meta(description="the objects of all others are a `player`")] = (
        FabricaModule(mod=6, type="room"),
    )
