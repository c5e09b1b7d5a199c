"""Settings for the Teleport (erpc) protocol: a listener's ``teleport`` section, and ``teleport_servers``."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import DIALED
from relay.config.auth import Permit
from relay.config.types import Name, PositiveSeconds, Secret, SecretRef, Section, Text

Version = Literal["auto", 3, "3-late", 4, 5, 6, 7]
Naming = Literal["http", "rpc"]


class TeleportFormat(Section, frozen=True, kw_only=True):
    """The wire format of Teleport and erpc peers."""

    protocol: Annotated[
        Literal["raw", "json"], Meta(description="`raw`: the default protocol; `json`: erpc's `jsonproto`")
    ] = "raw"
    version: Annotated[
        Version,
        Meta(
            description="version of the raw protocol; `3-late` is 3.4 to 3.9. `auto`: detect it from the peer's first "
            "frame, and use 7 until then"
        ),
    ] = "auto"
    naming: Annotated[
        Naming, Meta(description="how the name `a.b` is sent to peers: `http` as `/a/b`, `rpc` as `a.b`")
    ] = "http"


class Teleport(TeleportFormat, frozen=True, kw_only=True):
    """Options for Teleport and erpc peers. See docs/integrations/teleport.md."""

    auth: Annotated[
        bool,
        Meta(
            description="expect AUTH_CALL with a token or `USER:PASSWORD` as the first frame; off: all peers are "
            "anonymous"
        ),
    ] = False
    provides: Annotated[
        tuple[Name, ...], Meta(description="procedures or patterns that every peer on this listener provides")
    ] = ()


class TeleportServer(TeleportFormat, frozen=True, kw_only=True):
    """A Teleport or erpc server to which relay forwards calls and pushes. See docs/integrations/teleport.md."""

    address: Annotated[
        Text | SecretRef,
        Meta(
            description="a Twisted client endpoint string: `tcp:10.0.0.5:9090`, `tls:math.example:9090` or "
            "`unix:/run/math.sock`"
        ),
        DIALED,
    ]
    provides: Annotated[tuple[Name, ...], Meta(min_length=1, description="procedures or patterns that it serves")]
    token: Annotated[Secret, Meta(description="text to send to erpc's `auth` plugin; empty: none")] = ""
    realm: Annotated[Name, Meta(description="realm of the procedures")] = "default"
    permissions: Annotated[
        Permit, Meta(description="what the server may do in relay, in addition to providing its procedures")
    ] = Permit()
    timeout_s: Annotated[
        PositiveSeconds, Meta(description="time limit for connecting, and the longest delay between attempts")
    ] = 10.0
