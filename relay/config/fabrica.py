"""Settings for Fabrica Net and Janus clients: a listener's ``fabrica`` and ``janus`` sections."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.due import Codec
from relay.config.types import Name, Positive, PositiveSeconds, Secret, Section

Module = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]


class FabricaModule(Section, frozen=True, kw_only=True):
    """Sets the object type for one Fabrica module. It is needed for modules whose objects are not players."""

    mod: Annotated[Module, Meta(description="module number")]
    type: Annotated[
        Name, Meta(description="type of the module's objects; calls to an object use the routing key `TYPE:OBJECT`")
    ]


class Packs(Section, frozen=True, kw_only=True):
    """Settings shared by the Fabrica and Janus protocols."""

    pack_bytes_max: Annotated[
        Positive, Meta(description="largest pack in either direction; the library's clients reject larger ones")
    ] = 16_384
    idle_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a client that sends nothing for this long is closed")
    ] = 60.0


class Fabrica(Packs, frozen=True, kw_only=True):
    """Options for Fabrica Net clients. See docs/integrations/fabrica.md."""

    packets: Annotated[
        Literal["json", "raw"],
        Meta(
            description="`json`: packs are objects with `mod`, `seq`, `obj` and `data`, as in the library's examples; "
            "`raw`: the first one calls `fabrica.auth`, all others `fabrica.pack`"
        ),
    ] = "json"
    codec: Annotated[Codec, Meta(description="payload encoding, as reported to handlers and other clients")] = "raw"
    modules: Annotated[
        tuple[FabricaModule, ...], Meta(description="object types by module; unlisted modules use `player`")
    ] = ()


class Janus(Packs, frozen=True, kw_only=True):
    """Options for clients of the Janus gateway, whose tokens `auth.janus` verifies. See
    docs/integrations/fabrica.md."""

    encrypted: Annotated[bool, Meta(description="false: skip the key exchange and send packs unencrypted")] = True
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
    codec: Annotated[Codec, Meta(description="payload encoding, as reported to handlers and other clients")] = (
        "protobuf"
    )
    modules: Annotated[
        tuple[FabricaModule, ...], Meta(description="object types by module; unlisted modules use `player`")
    ] = (FabricaModule(mod=6, type="room"),)
